//! Replaces all users and roles by those of the source's snapshot.

use kijabi_proto::standby::Part;

use super::{REFUSED, seed};
use crate::auth::Auth;
use crate::auth::rows::{ENABLED, REVISION, ROLES, USERS};
use crate::error::Error;
use crate::exchange::Taking;
use crate::machine::Machine;
use crate::outcome::Applied;
use crate::state::{MemoryState, StateBatch, StateOp, Table};

/// Whether a key of [`Table::Cluster`] belongs to the auth store.
pub(super) fn is_row(key: &[u8]) -> bool {
    [ENABLED, REVISION].contains(&key) || key.starts_with(USERS) || key.starts_with(ROLES)
}

fn is_auth(op: &StateOp) -> bool {
    matches!(op, StateOp::Put { table: Table::Cluster, key, .. } if is_row(key))
}

/// The auth store that the auth rows among `rows` make.
pub(super) fn open(rows: &StateBatch) -> Result<Auth, Error> {
    let state = MemoryState::default();
    state.write(&StateBatch { ops: rows.ops.iter().filter(|op| is_auth(op)).cloned().collect() });
    Auth::open(&state).map_err(|_| REFUSED)
}

pub(super) fn replace(
    machine: &mut Machine,
    part: &Part,
    applied: &mut Applied,
) -> Result<(), Error> {
    let rows = seed::import(&mut Taking::default(), &part.rows).map_err(|_| REFUSED)?;
    let new = open(&rows)?;
    // A member of the source that lags has sent it.
    if new.revision() < machine.auth.revision() {
        return Err(REFUSED);
    }
    let old = std::mem::replace(&mut machine.auth, new);
    applied.auth.extend(old.events_until(&machine.auth));
    for name in old.user_names() {
        applied.state.delete(Table::Cluster, [USERS, name.as_bytes()].concat());
    }
    for name in old.role_names() {
        applied.state.delete(Table::Cluster, [ROLES, name.as_bytes()].concat());
    }
    applied.state.delete(Table::Cluster, ENABLED);
    applied.state.ops.extend(rows.ops.iter().filter(|op| is_auth(op)).cloned());
    Ok(())
}
