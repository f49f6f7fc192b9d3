//! The space quota: what is refused, and the alarm that says so to the whole cluster.
//!
//! Owns: when the NOSPACE alarm goes on and when it goes off. Must not know: how large a request
//! is (`kijabi_machine::quota_cost`). A newcomer's trap: what counts is the bytes of all revisions
//! that have not been compacted away, not those of files; so a compaction alone makes room, and
//! needs no defragmentation.
// Differs from etcd: it counts the file, and an alarm stays on until somebody disarms it.

use std::time::Duration;

use kijabi_machine::{Error as MachineError, quota_cost};
use kijabi_proto::command::command::Request;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::alarm_request::AlarmAction;

use crate::error::Error;
use crate::logging::lines;
use crate::status::EtcdError;
use crate::store::Store;

/// This part of the quota must be free before the alarm goes off by itself, so that it does not go
/// on again at once.
const FREE_PART: u64 = 16;
/// Between two looks of the leader at the alarms.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(5);

/// Refuses what would make the database larger than its quota, and raises the alarm for all
/// members if none has it.
pub(crate) async fn check(store: &Store, request: &Request) -> Result<(), Error> {
    let cost = quota_cost(request);
    if cost == 0 || fits(store, cost) {
        return Ok(());
    }
    Box::pin(confirm_full(store, cost)).await
}

fn fits(store: &Store, bytes: u64) -> bool {
    let quota = store.config().quota_bytes;
    quota == 0 || store.machine().read().live_bytes() + bytes < quota
}

/// A member that lags, or has yet to finish a compaction, is larger than the cluster's data. The
/// request waits for that, and only a size that is current raises the alarm.
async fn confirm_full(store: &Store, cost: u64) -> Result<(), Error> {
    let refused = Err(Error::Machine(MachineError::NoSpace));
    if !alarms(store).is_empty() {
        return refused;
    }
    let pending = || {
        let machine = store.machine().read();
        Some(machine.compacted_revision()).filter(|it| *it > machine.compaction_finished().max(0))
    };
    store.read_barrier().await?;
    let catching_up = async {
        while let Some(revision) = pending().filter(|_| !fits(store, cost)) {
            store.compaction_finished(revision).await?;
        }
        Ok::<_, Error>(())
    };
    let caught_up = tokio::time::timeout(store.config().request_timeout(), catching_up).await;
    if fits(store, cost) {
        return Ok(());
    }
    if matches!(caught_up, Ok(Ok(()))) && alarms(store).is_empty() {
        lines::no_space(store.config().quota_bytes, EtcdError::NoSpace.text());
        store.propose_own(alarm(AlarmAction::Activate, store.member_id())).await?;
    }
    refused
}

/// The active NOSPACE alarms.
pub(crate) fn alarms(store: &Store) -> Vec<pb::AlarmMember> {
    let mut alarms = store.machine().read().alarms();
    alarms.retain(|active| active.alarm() == pb::AlarmType::Nospace);
    alarms
}

/// The alarms that this member, as the leader, sees no cause for.
fn stale_alarms(store: &Store) -> Vec<pb::AlarmMember> {
    let has_room = fits(store, store.config().quota_bytes / FREE_PART);
    if store.is_leader() && has_room { alarms(store) } else { Vec::new() }
}

/// Takes the alarm back after a compaction has made room. The leader does it for all members.
pub(crate) async fn disarm_if_free(store: &Store) {
    for stale in stale_alarms(store).iter().filter(|_| store.config().quota_bytes > 0) {
        disarm(store, stale).await;
    }
}

/// Disarms what has had no cause at two looks in a row, whichever event was missed: a change of
/// leader during a compaction, a lost proposal, a larger quota. An alarm that this member has seen
/// a client raise stays.
pub(crate) async fn reconcile(store: Store) {
    let mut before = Vec::new();
    loop {
        tokio::time::sleep(RECONCILE_INTERVAL).await;
        let mut now = stale_alarms(&store);
        now.retain(|it| store.machine().read().is_raised_by_member(it) != Some(false));
        for stale in now.iter().filter(|it| before.contains(*it)) {
            disarm(&store, stale).await;
        }
        before = now;
    }
}

async fn disarm(store: &Store, stale: &pb::AlarmMember) {
    let quota = store.config().quota_bytes;
    match store.propose_own(alarm(AlarmAction::Deactivate, stale.member_id)).await {
        Ok(_) => tracing::info!(quota, "the database is below its quota; NOSPACE alarm disarmed"),
        Err(error) => tracing::warn!(%error, "cannot disarm the NOSPACE alarm"),
    }
}

fn alarm(action: AlarmAction, member_id: u64) -> Request {
    let (action, alarm) = (action.into(), pb::AlarmType::Nospace.into());
    Request::Alarm(pb::AlarmRequest { action, member_id, alarm })
}
