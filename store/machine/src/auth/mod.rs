//! The auth store: etcd's users, roles and permissions (RBAC). The server handles plaintext
//! passwords, tokens and certificates.
//!
//! The authoritative permission check runs at apply time, with the caller's auth revision (AUTH-1).
//! Checks in the RPC layer only reject early.

mod authorize;
mod caller;
mod change;
mod interval_set;
pub(crate) mod rows;

pub use caller::Caller;

use std::collections::BTreeMap;

use bytes::Bytes;
use kijabi_proto::authpb::permission::Type;
use kijabi_proto::authpb::{Permission, Role, User};

use crate::auth_error::AuthError;
use crate::mvcc::KeyRange;
use crate::outcome::AuthEvent;
use crate::state::{StateError, StateReader};
use interval_set::IntervalSet;

/// The user that must exist while auth is enabled.
const ROOT_USER: &str = "root";
/// The role that has all permissions.
const ROOT_ROLE: &str = "root";

/// The auth store.
#[derive(Debug)]
pub struct Auth {
    enabled: bool,
    /// Incremented by each change to users or roles.
    revision: u64,
    users: BTreeMap<String, Account>,
    roles: BTreeMap<String, Role>,
}

/// A user with the merged permissions of its roles, like etcd's range permission cache.
#[derive(Debug)]
struct Account {
    user: User,
    root: bool,
    read: IntervalSet,
    write: IntervalSet,
}

/// The stored credential that `Authenticate` verifies.
#[derive(Clone, PartialEq, Eq)]
pub struct PasswordHash {
    /// The hash.
    pub hash: Bytes,
    /// The auth revision at which it was read.
    pub auth_revision: u64,
}

impl std::fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PasswordHash")
            .field("auth_revision", &self.auth_revision)
            .finish_non_exhaustive()
    }
}

impl Auth {
    /// Restores the auth store. Must run before the first entry is applied (etcd#14571).
    pub(crate) fn open(state: &dyn StateReader) -> Result<Self, StateError> {
        let stored = rows::read(state)?;
        let name = |bytes: &Bytes| {
            String::from_utf8(bytes.to_vec())
                .map_err(|_| StateError("the name of a user or a role is not UTF-8".into()))
        };
        let mut auth = Self {
            enabled: stored.enabled,
            revision: stored.revision,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
        };
        for role in stored.roles {
            auth.roles.insert(name(&role.name)?, role);
        }
        for user in stored.users {
            let account = auth.account(user);
            auth.users.insert(name(&account.user.name)?, account);
        }
        Ok(auth)
    }

    /// Whether auth is enabled.
    pub fn enabled(&self) -> bool {
        self.enabled
    }

    /// The auth revision.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The names of all users, in order.
    pub fn user_names(&self) -> Vec<String> {
        self.users.keys().cloned().collect()
    }

    /// The names of all roles, in order.
    pub fn role_names(&self) -> Vec<String> {
        self.roles.keys().cloned().collect()
    }

    /// The roles of a user.
    pub fn user_roles(&self, name: &str) -> Result<Vec<String>, AuthError> {
        let account = self.users.get(name).ok_or(AuthError::UserNotFound)?;
        Ok(account.user.roles.clone())
    }

    /// The permissions of a role.
    pub fn role_permissions(&self, name: &str) -> Result<Vec<Permission>, AuthError> {
        let role = self.roles.get(name).ok_or(AuthError::RoleNotFound)?;
        if name == ROOT_ROLE {
            // The root role covers all keys, regardless of its grants.
            let all = Bytes::from_static(&[0]);
            let perm_type = Type::Readwrite.into();
            return Ok(vec![Permission { perm_type, key: Bytes::new(), range_end: all }]);
        }
        Ok(role.key_permission.clone())
    }

    /// A user's password hash; `Failed` if there is no such user.
    pub fn password_hash(&self, name: &str) -> Result<PasswordHash, AuthError> {
        if !self.enabled {
            return Err(AuthError::NotEnabled);
        }
        let account = self.users.get(name).ok_or(AuthError::Failed)?;
        if account.has_no_password() {
            return Err(AuthError::NoPasswordUser);
        }
        Ok(PasswordHash { hash: account.user.password.clone(), auth_revision: self.revision })
    }

    /// What the tokens must learn when `new` replaces this store without the changes in between. A
    /// user that was deleted and added again has another salt.
    pub fn events_until(&self, new: &Self) -> Vec<AuthEvent> {
        let is_changed = |(name, old): &(&String, &Account)| {
            new.users.get(*name).is_none_or(|it| it.user.password != old.user.password)
        };
        let changed = self.users.iter().filter(is_changed);
        let switch = if new.enabled { AuthEvent::Enabled } else { AuthEvent::Disabled };
        changed.map(|(name, _)| AuthEvent::LoggedOut(name.clone())).chain([switch]).collect()
    }

    /// Merges the current permissions of the user's roles.
    fn account(&self, user: User) -> Account {
        let permissions =
            user.roles.iter().filter_map(|role| self.roles.get(role)).flat_map(|role| {
                role.key_permission.iter().map(|perm| {
                    (perm.perm_type(), perm.perm_type, KeyRange::of(&perm.key, &perm.range_end))
                })
            });
        let (mut read, mut write) = (Vec::new(), Vec::new());
        for (kind, raw_kind, range) in permissions {
            // An unknown permission type grants nothing.
            if Type::try_from(raw_kind).is_err() {
                continue;
            }
            if matches!(kind, Type::Read | Type::Readwrite) {
                read.push(range);
            }
            if matches!(kind, Type::Write | Type::Readwrite) {
                write.push(range);
            }
        }
        let (read, write) = (IntervalSet::union(read), IntervalSet::union(write));
        let root = user.roles.iter().any(|role| role == ROOT_ROLE);
        Account { user, root, read, write }
    }
}

impl Account {
    fn has_no_password(&self) -> bool {
        self.user.options.is_some_and(|options| options.no_password)
    }
}
