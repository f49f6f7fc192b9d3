//! Converts the auth requests in etcd's WAL into auth changes.
//!
//! Since 3.5 the WAL holds a password's hash in base64. Earlier it held the password, which each
//! member hashed at apply time.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kijabi_proto::command::auth_change::Change;
use kijabi_proto::command::{AuthUserCreate, AuthUserPassword};
use kijabi_proto::etcdstorage::InternalRequest;
use ring::digest::{SHA256, digest};

use super::BackupError;

/// Whether a request changes users or roles.
pub(super) fn is_change(request: &InternalRequest) -> bool {
    request.auth_user_add.is_some()
        || request.auth_user_change_password.is_some()
        || without_password(request).is_some()
}

fn without_password(request: &InternalRequest) -> Option<Change> {
    None.or(request.auth_enable.map(Change::Enable))
        .or(request.auth_disable.map(Change::Disable))
        .or(request.auth_user_delete.clone().map(Change::UserDelete))
        .or(request.auth_user_grant_role.clone().map(Change::UserGrantRole))
        .or(request.auth_user_revoke_role.clone().map(Change::UserRevokeRole))
        .or(request.auth_role_add.clone().map(Change::RoleAdd))
        .or(request.auth_role_delete.clone().map(Change::RoleDelete))
        .or(request.auth_role_grant_permission.clone().map(Change::RoleGrantPermission))
        .or(request.auth_role_revoke_permission.clone().map(Change::RoleRevokePermission))
}

/// The change that a request asks for, if it is one.
pub(super) fn change(
    request: &mut InternalRequest,
    index: u64,
) -> Result<Option<Change>, BackupError> {
    if let Some(user) = request.auth_user_add.take() {
        let no_password = user.options.is_some_and(|options| options.no_password);
        let password_hash = if no_password {
            Bytes::new()
        } else {
            derive_hash(&user.name, &user.password, &user.hashed_password, index)?
        };
        return Ok(Some(Change::UserCreate(AuthUserCreate {
            name: user.name,
            password_hash,
            no_password,
        })));
    }
    if let Some(user) = request.auth_user_change_password.take() {
        let password_hash = derive_hash(&user.name, &user.password, &user.hashed_password, index)?;
        return Ok(Some(Change::UserPassword(AuthUserPassword { name: user.name, password_hash })));
    }
    Ok(without_password(request))
}

fn derive_hash(user: &str, password: &str, hashed: &str, index: u64) -> Result<Bytes, BackupError> {
    let to_error = |error: &dyn std::fmt::Display| {
        BackupError::Settings(format!("the password of user {user:?}: {error}"))
    };
    if !hashed.is_empty() {
        return STANDARD.decode(hashed).map(Bytes::from).map_err(|error| to_error(&error));
    }
    // A deterministic salt, so that all members compute the same hash. It need only differ between
    // users and between changes.
    let sum = digest(&SHA256, &[&index.to_le_bytes()[..], user.as_bytes()].concat());
    let mut salt = [0; 16];
    salt.copy_from_slice(&sum.as_ref()[..16]);
    let parts = bcrypt::hash_with_salt(password, COST, salt).map_err(|error| to_error(&error))?;
    Ok(parts.to_string().into())
}

/// etcd's default.
const COST: u32 = 10;
