//! Permission checks for each request type.
//!
//! A transaction needs permission for every operation in both branches, at every depth, regardless
//! of which branch will run.

use kijabi_proto::command::AuthLogin;
use kijabi_proto::command::auth_change::Change;
use kijabi_proto::command::command::Request;
use kijabi_proto::etcdserverpb::request_op::Request as Op;
use kijabi_proto::etcdserverpb::{
    AlarmRequest, DeleteRangeRequest, PutRequest, TxnRequest, alarm_request::AlarmAction,
};

use super::{Account, Auth, Caller};
use crate::auth_error::AuthError;
use crate::id::LeaseId;
use crate::lease::Leases;
use crate::mvcc::KeyRange;

/// The access that a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

/// The permissions that a check runs against.
enum Subject<'a> {
    /// A member or a user with the root role.
    Unrestricted,
    Account(&'a Account),
}

type AuthResult = Result<(), AuthError>;

impl Auth {
    /// Requires an authenticated caller.
    pub fn permit_login(&self, caller: &Caller) -> AuthResult {
        match caller {
            Caller::Anonymous if self.enabled => Err(AuthError::UserEmpty),
            _ => Ok(()),
        }
    }

    /// Requires the root role. As in etcd, this checks the user's current roles and ignores the
    /// auth revision.
    pub fn permit_admin(&self, caller: &Caller) -> AuthResult {
        if !self.enabled {
            return Ok(());
        }
        match caller {
            Caller::Member => Ok(()),
            Caller::Anonymous => Err(AuthError::UserEmpty),
            Caller::User { name, .. } => match self.users.get(&**name) {
                None => Err(AuthError::UserNotFound),
                Some(account) if account.root => Ok(()),
                Some(_) => Err(AuthError::PermissionDenied),
            },
        }
    }

    /// Users may get themselves; the root role may get any user.
    pub fn permit_user_get(&self, caller: &Caller, user: &str) -> AuthResult {
        match (self.permit_admin(caller), caller) {
            (Err(_), Caller::User { name, .. }) if &**name == user => Ok(()),
            (Err(_), Caller::Anonymous) if user.is_empty() => Ok(()),
            (result, _) => result,
        }
    }

    /// Users may get their own roles; the root role may get any role.
    pub fn permit_role_get(&self, caller: &Caller, role: &str) -> AuthResult {
        match (self.permit_admin(caller), caller) {
            (Err(_), Caller::User { name, .. }) if self.has_role(name, role) => Ok(()),
            (result, _) => result,
        }
    }

    fn has_role(&self, user: &str, role: &str) -> bool {
        let account = self.users.get(user);
        account.is_some_and(|account| account.user.roles.iter().any(|granted| granted == role))
    }

    /// Requires read permission on the range, exactly as it was sent.
    pub fn permit_range(&self, caller: &Caller, key: &[u8], range_end: &[u8]) -> AuthResult {
        if !self.enabled {
            return Ok(());
        }
        self.subject(caller)?.permit(KeyRange::of(key, range_end), Access::Read)
    }

    /// Resolves the caller's permissions.
    ///
    /// Invariant (AUTH-1): a caller that was authenticated before the last change to users or roles
    /// is rejected, and must retry at the current auth revision.
    fn subject(&self, caller: &Caller) -> Result<Subject<'_>, AuthError> {
        match caller {
            Caller::Member => Ok(Subject::Unrestricted),
            Caller::Anonymous | Caller::User { auth_revision: 0, .. } => Err(AuthError::UserEmpty),
            Caller::User { auth_revision, .. } if *auth_revision < self.revision => {
                Err(AuthError::OldRevision)
            }
            Caller::User { name, .. } => match self.users.get(&**name) {
                None => Err(AuthError::PermissionDenied),
                Some(account) if account.root => Ok(Subject::Unrestricted),
                Some(account) => Ok(Subject::Account(account)),
            },
        }
    }

    /// Authorizes a transaction.
    pub(crate) fn permit_txn(
        &self,
        leases: &Leases,
        caller: &Caller,
        txn: &TxnRequest,
    ) -> AuthResult {
        if !self.enabled {
            return Ok(());
        }
        match self.subject(caller) {
            Ok(subject) => subject.permit_txn(leases, txn),
            // As in etcd, a transaction without keys needs no authentication.
            Err(_) if touches_no_keys(txn) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Requires write permission on every key attached to the lease.
    pub(crate) fn permit_lease(&self, leases: &Leases, caller: &Caller, id: LeaseId) -> AuthResult {
        self.permit_login(caller)?;
        if self.permit_admin(caller).is_ok() || leases.keys(id).is_none_or(|keys| keys.is_empty()) {
            return Ok(());
        }
        self.subject(caller)?.permit_lease(leases, id)
    }

    /// Requires read permission on all of `keys`.
    pub fn permit_keys<'a>(
        &self,
        caller: &Caller,
        keys: impl IntoIterator<Item = &'a [u8]>,
    ) -> AuthResult {
        let mut keys = keys.into_iter().peekable();
        if keys.peek().is_none() || self.permit_admin(caller).is_ok() {
            return Ok(());
        }
        let subject = self.subject(caller)?;
        keys.try_for_each(|key| subject.permit(KeyRange::One(key), Access::Read))
    }

    /// Requires read permission on every key attached to any lease.
    pub(crate) fn permit_all_leases(&self, leases: &Leases, caller: &Caller) -> AuthResult {
        self.permit_login(caller)?;
        if self.permit_admin(caller).is_ok() {
            return Ok(());
        }
        let mut all = leases.all_keys().filter(|keys| !keys.is_empty()).peekable();
        if all.peek().is_none() {
            return Ok(());
        }
        match self.subject(caller)? {
            Subject::Unrestricted => Ok(()),
            Subject::Account(account) => all
                .all(|keys| account.read.covers_all(keys))
                .then_some(())
                .ok_or(AuthError::PermissionDenied),
        }
    }

    /// Authorizes a committed command (AUTH-1). Unlisted request types need the root role.
    pub(crate) fn permit_command(
        &self,
        leases: &Leases,
        caller: &Caller,
        request: &Request,
    ) -> AuthResult {
        if !self.enabled || *caller == Caller::Member {
            return Ok(());
        }
        match request {
            Request::Put(put) => self.subject(caller)?.permit_put(leases, put),
            Request::DeleteRange(delete) => self.subject(caller)?.permit_delete(delete),
            Request::Txn(txn) => self.permit_txn(leases, caller, txn),
            Request::LeaseGrant(_) => self.permit_login(caller),
            Request::LeaseRevoke(revoke) => self.permit_lease(leases, caller, LeaseId(revoke.id)),
            Request::Alarm(AlarmRequest { action, .. }) if *action == AlarmAction::Get as i32 => {
                self.permit_login(caller)
            }
            Request::Auth(change) => match &change.change {
                Some(Change::Login(_)) => Ok(()),
                _ => self.permit_admin(caller),
            },
            _ => self.permit_admin(caller),
        }
    }

    /// Authorizes issuing a token, if the password was verified at the current auth revision.
    pub(crate) fn permit_token(&self, login: &AuthLogin) -> AuthResult {
        if !self.enabled {
            return Err(AuthError::NotEnabled);
        }
        if login.auth_revision != self.revision {
            return Err(AuthError::OldRevision);
        }
        match self.users.get(&login.name) {
            Some(account) if !account.has_no_password() => Ok(()),
            _ => Err(AuthError::Failed),
        }
    }
}

impl Subject<'_> {
    fn permit(&self, range: KeyRange<'_>, access: Access) -> AuthResult {
        let covered = match self {
            Self::Unrestricted => true,
            Self::Account(account) => match access {
                Access::Read => account.read.covers(range),
                Access::Write => account.write.covers(range),
            },
        };
        covered.then_some(()).ok_or(AuthError::PermissionDenied)
    }

    fn permit_put(&self, leases: &Leases, put: &PutRequest) -> AuthResult {
        let key = KeyRange::One(&put.key);
        self.permit(key, Access::Write)?;
        // Using a lease affects when its other keys expire, so they must be writable too.
        self.permit_lease(leases, LeaseId(put.lease))?;
        if put.prev_kv { self.permit(key, Access::Read) } else { Ok(()) }
    }

    fn permit_lease(&self, leases: &Leases, id: LeaseId) -> AuthResult {
        let (Self::Account(account), Some(keys)) = (self, leases.keys(id)) else { return Ok(()) };
        account.write.covers_all(keys).then_some(()).ok_or(AuthError::PermissionDenied)
    }

    fn permit_delete(&self, delete: &DeleteRangeRequest) -> AuthResult {
        let range = KeyRange::of(&delete.key, &delete.range_end);
        self.permit(range, Access::Write)?;
        if delete.prev_kv { self.permit(range, Access::Read) } else { Ok(()) }
    }

    /// The recursion depth is bounded by the protobuf decoder.
    fn permit_txn(&self, leases: &Leases, txn: &TxnRequest) -> AuthResult {
        for compare in &txn.compare {
            self.permit(KeyRange::of(&compare.key, &compare.range_end), Access::Read)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Op::RequestRange(range)) => {
                    self.permit(KeyRange::of(&range.key, &range.range_end), Access::Read)?;
                }
                Some(Op::RequestPut(put)) => self.permit_put(leases, put)?,
                Some(Op::RequestDeleteRange(delete)) => self.permit_delete(delete)?,
                Some(Op::RequestTxn(nested)) => self.permit_txn(leases, nested)?,
                None => {}
            }
        }
        Ok(())
    }
}

fn touches_no_keys(txn: &TxnRequest) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure);
    txn.compare.is_empty()
        && ops.all(|op| match &op.request {
            Some(Op::RequestTxn(nested)) => touches_no_keys(nested),
            Some(_) => false,
            None => true,
        })
}
