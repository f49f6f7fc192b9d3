//! Authentication and authorization errors.
//!
//! An unknown user is `UserNotFound` in admin RPCs but `Failed` in `Authenticate`, which prevents
//! user enumeration.

/// An auth error. Each variant corresponds to one of etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// Auth cannot be enabled without the user root.
    #[error("root user does not exist")]
    RootUserNotExist,
    /// Auth cannot be enabled while the user root lacks the role root.
    #[error("root user does not have root role")]
    RootRoleNotExist,
    /// The user already exists.
    #[error("user name already exists")]
    UserAlreadyExists,
    /// The user name is empty, or the caller is unauthenticated.
    #[error("user name is empty")]
    UserEmpty,
    /// No such user.
    #[error("user name not found")]
    UserNotFound,
    /// The role already exists.
    #[error("role name already exists")]
    RoleAlreadyExists,
    /// No such role.
    #[error("role name not found")]
    RoleNotFound,
    /// The role name is empty.
    #[error("role name is empty")]
    RoleEmpty,
    /// Unknown user or wrong password.
    #[error("authentication failed, invalid user ID or password")]
    Failed,
    /// The user was created without a password.
    #[error("authentication failed, password was given for no password user")]
    NoPasswordUser,
    /// A grant without a permission.
    #[error("permission not given")]
    PermissionNotGiven,
    /// The caller lacks the permission.
    #[error("permission denied")]
    PermissionDenied,
    /// The user does not have that role.
    #[error("role is not granted to the user")]
    RoleNotGranted,
    /// The role does not have that permission.
    #[error("permission is not granted to the role")]
    PermissionNotGranted,
    /// `Authenticate` was called while auth is disabled.
    #[error("authentication is not enabled")]
    NotEnabled,
    /// The change would lock out root, or the permission has an empty key range.
    #[error("invalid auth management")]
    InvalidManagement,
    /// Users or roles have changed since the caller was authenticated.
    #[error("revision of auth store is old")]
    OldRevision,
}
