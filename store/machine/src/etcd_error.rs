//! Maps the state machine's errors to etcd's.

use kijabi_proto::EtcdError;

use crate::{AuthError, Error as MachineError};

impl From<&MachineError> for EtcdError {
    fn from(error: &MachineError) -> Self {
        match error {
            MachineError::EmptyKey => Self::EmptyKey,
            MachineError::KeyNotFound => Self::KeyNotFound,
            MachineError::ValueProvided => Self::ValueProvided,
            MachineError::LeaseProvided => Self::LeaseProvided,
            MachineError::TooManyOps => Self::TooManyOps,
            MachineError::DuplicateKey => Self::DuplicateKey,
            MachineError::InvalidSortOption => Self::InvalidSortOption,
            MachineError::Compacted => Self::Compacted,
            MachineError::FutureRevision => Self::FutureRev,
            MachineError::NoSpace => Self::NoSpace,
            MachineError::Corrupt => Self::Corrupt,
            MachineError::LeaseNotFound => Self::LeaseNotFound,
            MachineError::LeaseExists => Self::LeaseExist,
            MachineError::LeaseTtlTooLarge => Self::LeaseTtlTooLarge,
            MachineError::NotPrimaryLessor => Self::NotPrimaryLessor,
            MachineError::AnswerTooLarge => Self::RequestTooLarge,
            MachineError::Auth(error) => error.into(),
            MachineError::UnknownCommand => Self::NotCapable,
            // The member is about to stop, so the client must try another.
            MachineError::State(_) => Self::Stopped,
        }
    }
}

impl From<&AuthError> for EtcdError {
    fn from(error: &AuthError) -> Self {
        match error {
            AuthError::RootUserNotExist => Self::RootUserNotExist,
            AuthError::RootRoleNotExist => Self::RootRoleNotExist,
            AuthError::UserAlreadyExists => Self::UserAlreadyExist,
            AuthError::UserEmpty => Self::UserEmpty,
            AuthError::UserNotFound => Self::UserNotFound,
            AuthError::RoleAlreadyExists => Self::RoleAlreadyExist,
            AuthError::RoleNotFound => Self::RoleNotFound,
            AuthError::RoleEmpty => Self::RoleEmpty,
            AuthError::Failed => Self::AuthFailed,
            AuthError::NoPasswordUser => Self::NoPasswordUser,
            AuthError::PermissionNotGiven => Self::PermissionNotGiven,
            AuthError::PermissionDenied => Self::PermissionDenied,
            AuthError::RoleNotGranted => Self::RoleNotGranted,
            AuthError::PermissionNotGranted => Self::PermissionNotGranted,
            AuthError::NotEnabled => Self::AuthNotEnabled,
            AuthError::InvalidManagement => Self::InvalidAuthMgmt,
            AuthError::OldRevision => Self::AuthOldRevision,
        }
    }
}
