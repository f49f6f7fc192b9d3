//! Copies the source's leases, which its watch does not tell. Only ids and granted TTLs matter: a
//! standby expires no lease, and a promotion restarts them all.

use std::collections::BTreeMap;

use kijabi_machine::standby::UNKNOWN_TTL_SECONDS;
use kijabi_proto::standby::command::Change;
use kijabi_proto::standby::{Lease, Leases};
use kijabi_store_client::Connection;

use crate::error::Error;
use crate::leader::Leader;

const ENTRY_LEASES_MAX: usize = 4_096;

/// The leases whose TTL is asked for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Those that came with a key. The source's list is not read.
    Unknown,
    /// Also those that are new in the list.
    New,
    /// All, because a client may have revoked a lease and granted its id again.
    All,
}

fn own(leader: &Leader) -> BTreeMap<i64, i64> {
    leader.replica.read(|machine| machine.lease_ttls().map(|it| (it.id, it.ttl)).collect())
}

pub(crate) async fn copy(leader: &Leader, link: &Connection, scope: Scope) -> Result<(), Error> {
    let mut own = own(leader);
    let listed: Vec<i64> = match scope {
        Scope::Unknown => {
            own.retain(|_, ttl| *ttl == UNKNOWN_TTL_SECONDS);
            own.keys().copied().collect()
        }
        Scope::New | Scope::All => link.lease_ids().await?,
    };
    let is_known = |id: &i64| {
        scope != Scope::All && own.get(id).is_some_and(|ttl| *ttl != UNKNOWN_TTL_SECONDS)
    };
    let (known, asked): (Vec<i64>, Vec<i64>) = listed.into_iter().partition(is_known);
    let mut theirs = link.granted(asked).await?;
    theirs.extend(known.into_iter().map(|id| Lease { id, ttl: own[&id] }));
    propose_difference(leader, own, theirs).await
}

/// Makes the copy's leases those of a source that has told them all.
pub(crate) async fn set(leader: &Leader, theirs: Vec<Lease>) -> Result<(), Error> {
    propose_difference(leader, own(leader), theirs).await
}

async fn propose_difference(
    leader: &Leader,
    mut own: BTreeMap<i64, i64>,
    mut granted: Vec<Lease>,
) -> Result<(), Error> {
    granted.retain(|lease| own.remove(&lease.id) != Some(lease.ttl));
    let gone: Vec<i64> = own.into_keys().collect();
    for granted in granted.chunks(ENTRY_LEASES_MAX) {
        leader
            .propose(Change::Leases(Leases { granted: granted.to_vec(), gone: Vec::new() }))
            .await?;
    }
    for gone in gone.chunks(ENTRY_LEASES_MAX) {
        leader.propose(Change::Leases(Leases { granted: Vec::new(), gone: gone.to_vec() })).await?;
    }
    Ok(())
}
