//! The backend quota, and raising and disarming the NOSPACE alarm.
//!
//! The quota counts the bytes of uncompacted revisions, not file sizes. So compaction alone frees
//! space, without defragmentation.
// Differs from etcd: it counts the file's size, and an alarm stays until an operator disarms it.

use std::time::Duration;

use kijabi_machine::{Error as MachineError, quota_cost};
use kijabi_proto::command::command::Request;
use kijabi_proto::etcdserverpb::alarm_request::AlarmAction;
use kijabi_proto::{EtcdError, etcdserverpb as pb};

use crate::base::error::Error;
use crate::base::ids::MemberId;
use crate::store::Store;
use crate::telemetry::logging::lines;

/// Hysteresis: this fraction of the quota must be free before the alarm is disarmed automatically.
const HEADROOM_DIVISOR: u64 = 16;
/// Interval at which the leader checks for stale alarms.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(5);

/// Rejects a request for which the disks have no room. Also one that would exceed the quota, for
/// which it raises the cluster-wide alarm.
pub(crate) async fn check(store: &Store, request: &Request) -> Result<(), Error> {
    let cost = quota_cost(request);
    if cost > 0 && store.space().refuses_writes() {
        return Err(Error::Machine(MachineError::NoSpace));
    }
    if cost == 0 || fits(store, cost) {
        return Ok(());
    }
    Box::pin(confirm_full(store, cost)).await
}

fn fits(store: &Store, bytes: u64) -> bool {
    let quota = store.config().quota_bytes;
    quota == 0 || store.node().machine.live_bytes() + bytes < quota
}

/// A member that lags, or is still compacting, overestimates the size. So the request waits for it
/// to catch up, and only a current size raises the alarm.
async fn confirm_full(store: &Store, cost: u64) -> Result<(), Error> {
    let no_space = Err(Error::Machine(MachineError::NoSpace));
    if !alarms(store).is_empty() {
        return no_space;
    }
    let pending = || {
        let machine = store.serializable().read();
        Some(machine.compacted_revision()).filter(|it| *it > machine.compaction_finished().max(0))
    };
    store.read_barrier().await?;
    let catching_up = async {
        while let Some(revision) = pending().filter(|_| !fits(store, cost)) {
            store.wait_for_compaction(revision).await?;
        }
        Ok::<_, Error>(())
    };
    let caught_up = tokio::time::timeout(store.config().request_timeout(), catching_up).await;
    if fits(store, cost) {
        return Ok(());
    }
    if matches!(caught_up, Ok(Ok(()))) && alarms(store).is_empty() {
        lines::no_space(store.config().quota_bytes, EtcdError::NoSpace.text());
        raise(store, store.member_id()).await?;
    }
    no_space
}

/// Raises the alarm in the name of `member_id`, unless one is active.
pub(crate) async fn raise(store: &Store, member_id: MemberId) -> Result<(), Error> {
    if alarms(store).is_empty() {
        store.propose_internal(alarm(AlarmAction::Activate, member_id)).await?;
    }
    Ok(())
}

/// The active NOSPACE alarms.
pub(crate) fn alarms(store: &Store) -> Vec<pb::AlarmMember> {
    let mut alarms = store.serializable().read().alarms();
    alarms.retain(|active| active.alarm() == pb::AlarmType::Nospace);
    alarms
}

/// On the leader, the alarms whose cause has gone. One known to be raised by a client stays.
fn stale_alarms(store: &Store) -> Vec<pb::AlarmMember> {
    let has_room = fits(store, store.config().quota_bytes / HEADROOM_DIVISOR)
        && !store.space().refuses_writes();
    let mut stale = if store.is_leader() && has_room { alarms(store) } else { Vec::new() };
    stale.retain(|it| store.serializable().read().is_raised_by_member(it) != Some(false));
    stale
}

/// Disarms the alarms after a compaction has freed space. The leader does it for all members.
pub(crate) async fn disarm_if_free(store: &Store) {
    for stale in stale_alarms(store).iter().filter(|_| store.config().quota_bytes > 0) {
        disarm(store, stale).await;
    }
}

/// Disarms alarms that were stale at two checks in a row. This covers missed events: a leader
/// change during a compaction, a lost proposal, a raised quota.
pub(crate) async fn reconcile(store: Store) {
    let mut before = Vec::new();
    loop {
        tokio::time::sleep(RECONCILE_INTERVAL).await;
        let now = stale_alarms(&store);
        for stale in now.iter().filter(|it| before.contains(*it)) {
            disarm(&store, stale).await;
        }
        before = now;
    }
}

async fn disarm(store: &Store, stale: &pb::AlarmMember) {
    let quota = store.config().quota_bytes;
    match store.propose_internal(alarm(AlarmAction::Deactivate, MemberId(stale.member_id))).await {
        Ok(_) => tracing::info!(quota, "the database is below its quota; NOSPACE alarm disarmed"),
        Err(error) => tracing::warn!(%error, "cannot disarm the NOSPACE alarm"),
    }
}

fn alarm(action: AlarmAction, member_id: MemberId) -> Request {
    let (action, alarm) = (action.into(), pb::AlarmType::Nospace.into());
    Request::Alarm(pb::AlarmRequest { action, member_id: member_id.0, alarm })
}
