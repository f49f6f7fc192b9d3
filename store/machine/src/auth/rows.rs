//! The auth store's schema in the backend.
//!
//! A user's row contains the password hash, which is secret. [`User`]'s `Debug` output omits it.

use kijabi_proto::authpb::{Role, User};
use prost::Message as _;

use crate::state::{StateBatch, StateError, StateReader, Table, records};

pub(crate) const ENABLED: &[u8] = b"auth/enabled";
pub(crate) const REVISION: &[u8] = b"auth/revision";
pub(crate) const USERS: &[u8] = b"user/";
pub(crate) const ROLES: &[u8] = b"role/";

/// The auth revision of a new store.
pub(super) const FIRST_REVISION: u64 = 1;

/// The persisted auth state.
#[derive(Debug)]
pub(super) struct StoredAuth {
    pub(super) enabled: bool,
    pub(super) revision: u64,
    pub(super) users: Vec<User>,
    pub(super) roles: Vec<Role>,
}

/// Loads the auth state from the backend.
pub(super) fn read(state: &dyn StateReader) -> Result<StoredAuth, StateError> {
    let enabled = state.get(Table::Cluster, ENABLED)?.is_some_and(|value| value[..] == [1]);
    let revision = match state.get(Table::Cluster, REVISION)? {
        Some(value) => <[u8; 8]>::try_from(&value[..])
            .map(u64::from_be_bytes)
            .map_err(|_| StateError("auth revision: not a number".into()))?,
        None => FIRST_REVISION,
    };
    let users = records(state, USERS)?;
    let roles = records(state, ROLES)?;
    Ok(StoredAuth { enabled, revision, users, roles })
}

pub(super) fn put_enabled(batch: &mut StateBatch, enabled: bool) {
    batch.put(Table::Cluster, ENABLED, vec![u8::from(enabled)]);
}

pub(super) fn put_revision(batch: &mut StateBatch, revision: u64) {
    batch.put(Table::Cluster, REVISION, revision.to_be_bytes().to_vec());
}

pub(super) fn put_user(batch: &mut StateBatch, user: &User) {
    batch.put(Table::Cluster, [USERS, &user.name].concat(), user.encode_to_vec());
}

pub(super) fn delete_user(batch: &mut StateBatch, name: &str) {
    batch.delete(Table::Cluster, [USERS, name.as_bytes()].concat());
}

pub(super) fn put_role(batch: &mut StateBatch, role: &Role) {
    batch.put(Table::Cluster, [ROLES, &role.name].concat(), role.encode_to_vec());
}

pub(super) fn delete_role(batch: &mut StateBatch, name: &str) {
    batch.delete(Table::Cluster, [ROLES, name.as_bytes()].concat());
}
