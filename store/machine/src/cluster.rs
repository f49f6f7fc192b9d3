//! What the cluster has agreed on besides keys: alarms, members, versions.
//!
//! Owns: the alarms and their rows; members and versions have files of their own. Must not know:
//! who raises an alarm and why. A newcomer's trap: activating an alarm that is on already answers
//! with it, deactivating one that is off answers with nothing; neither is an error. An alarm that a
//! member took back by itself is off, but is listed for a while, so that operators' scripts, which
//! wait until they have disarmed it, come to their end.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use kijabi_proto::etcdserverpb::alarm_request::AlarmAction;
use kijabi_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
use prost::Message as _;

use crate::members::Members;
use crate::state::{StateBatch, StateError, StateReader, Table};
use crate::version::Versions;

pub(crate) const ALARM_PREFIX: &[u8] = b"alarm/";
/// The byte after `/`: ends a prefix.
const PREFIX_END: &[u8] = b"0";

/// For how long an alarm that a member took back is still listed, unless somebody disarms it.
const LISTED_MS: u64 = 5 * 60 * 1000;

/// Alarms, members and versions.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// By type, then by member.
    alarms: BTreeSet<(i32, u64)>,
    /// Those that a member took back, and until when they are listed. Only in memory: they refuse
    /// nothing.
    taken_back: BTreeMap<(i32, u64), u64>,
    /// Whether a member raised an active alarm, or a client. Only in memory, because the rows are
    /// part of the digest that members of all versions compare.
    pub(crate) raised_by_member: BTreeMap<(i32, u64), bool>,
    pub(crate) members: Members,
    pub(crate) versions: Versions,
}

impl Cluster {
    /// Reads it all back.
    pub(crate) fn open(state: &dyn StateReader) -> Result<Self, StateError> {
        let alarms = records::<AlarmMember>(state, ALARM_PREFIX)?;
        Ok(Self {
            alarms: alarms.into_iter().map(|record| (record.alarm, record.member_id)).collect(),
            taken_back: BTreeMap::new(),
            raised_by_member: BTreeMap::new(),
            members: Members::open(state)?,
            versions: Versions::open(state)?,
        })
    }

    /// Whether some member has this alarm.
    pub(crate) fn has_alarm(&self, alarm: AlarmType) -> bool {
        self.alarms.range((alarm.into(), 0)..=(alarm.into(), u64::MAX)).next().is_some()
    }

    /// The alarms of one type, or all of them for `None`.
    pub(crate) fn alarms(&self, alarm: AlarmType) -> Vec<AlarmMember> {
        let all = self.alarms.iter().map(|&(alarm, member_id)| AlarmMember { member_id, alarm });
        all.filter(|one| alarm == AlarmType::None || one.alarm() == alarm).collect()
    }

    /// Carries out an alarm request, of a member itself or of a client; the answer lists the alarms
    /// it is about.
    pub(crate) fn alarm(
        &mut self,
        now_ms: u64,
        by_member: bool,
        request: &AlarmRequest,
        batch: &mut StateBatch,
    ) -> Vec<AlarmMember> {
        let one = AlarmMember { member_id: request.member_id, alarm: request.alarm };
        let row = (request.alarm, request.member_id);
        self.taken_back.retain(|_, until| *until > now_ms);
        match request.action() {
            AlarmAction::Get => return self.listed(request.alarm()),
            AlarmAction::Activate => {
                if request.alarm == i32::from(AlarmType::None) {
                    return Vec::new();
                }
                self.alarms.insert(row);
                *self.raised_by_member.entry(row).or_insert(true) &= by_member;
                self.taken_back.remove(&row);
                batch.put(Table::Cluster, alarm_key(&one), one.encode_to_vec());
            }
            AlarmAction::Deactivate => {
                let was_listed = self.taken_back.remove(&row).is_some();
                if self.alarms.remove(&row) {
                    self.raised_by_member.remove(&row);
                    batch.delete(Table::Cluster, alarm_key(&one));
                    if by_member {
                        self.taken_back.insert(row, now_ms.saturating_add(LISTED_MS));
                    }
                } else if !was_listed {
                    return Vec::new();
                }
            }
        }
        vec![one]
    }

    /// The alarms that are on, and those that a member took back a short time ago.
    fn listed(&self, alarm: AlarmType) -> Vec<AlarmMember> {
        let taken_back = self
            .taken_back
            .keys()
            .filter(|(kind, _)| alarm == AlarmType::None || *kind == i32::from(alarm));
        let taken_back = taken_back.map(|&(alarm, member_id)| AlarmMember { member_id, alarm });
        self.alarms(alarm).into_iter().chain(taken_back).collect()
    }
}

pub(crate) fn alarm_key(alarm: &AlarmMember) -> Vec<u8> {
    [ALARM_PREFIX, &alarm.alarm.to_be_bytes(), &alarm.member_id.to_be_bytes()].concat()
}

/// All records whose keys begin with `prefix`.
pub(crate) fn records<M: prost::Message + Default>(
    state: &dyn StateReader,
    prefix: &[u8],
) -> Result<Vec<M>, StateError> {
    let end = [&prefix[..prefix.len() - 1], PREFIX_END].concat();
    let mut records = Vec::new();
    let mut failed = None;
    state.scan(Table::Cluster, prefix, Some(&end), &mut |key, value| match M::decode(value) {
        Ok(record) => {
            records.push(record);
            ControlFlow::Continue(())
        }
        Err(error) => {
            failed = Some(StateError(format!("{}: {error}", String::from_utf8_lossy(key))));
            ControlFlow::Break(())
        }
    })?;
    failed.map_or(Ok(records), Err)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::MemoryState;

    #[test]
    fn an_alarm_that_a_member_took_back_can_still_be_disarmed_for_a_while() {
        let mut cluster = Cluster::open(&MemoryState::default()).unwrap();
        let mut ask = |now_ms, by_member, action: AlarmAction| {
            let (action, alarm) = (action.into(), AlarmType::Nospace.into());
            let request = AlarmRequest { action, member_id: 7, alarm };
            let answer = cluster.alarm(now_ms, by_member, &request, &mut StateBatch::default());
            (answer.len(), cluster.has_alarm(AlarmType::Nospace))
        };
        use AlarmAction::{Activate, Deactivate, Get};
        assert_eq!(ask(0, true, Activate), (1, true));
        assert_eq!(ask(1, true, Deactivate), (1, false));
        // Whoever runs `alarm disarm` now lists it, disarms it, and is told so; once.
        assert_eq!(ask(2, false, Get), (1, false));
        assert_eq!(ask(3, false, Deactivate), (1, false));
        assert_eq!(ask(4, false, Get), (0, false));
        assert_eq!(ask(5, false, Deactivate), (0, false));
        // One that is on again is listed once, and after a client has disarmed it not at all.
        ask(6, true, Activate);
        ask(7, true, Deactivate);
        assert_eq!(ask(8, true, Activate), (1, true));
        assert_eq!(ask(9, false, Get), (1, true));
        assert_eq!(ask(10, false, Deactivate), (1, false));
        assert_eq!(ask(11, false, Get), (0, false));
        // If nobody cares, it is forgotten.
        ask(12, true, Activate);
        ask(13, true, Deactivate);
        assert_eq!(ask(12 + LISTED_MS, false, Get), (1, false));
        assert_eq!(ask(13 + LISTED_MS, false, Get), (0, false));
    }
}
