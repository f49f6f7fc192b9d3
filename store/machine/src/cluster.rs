//! Replicated cluster metadata: the alarm store, along with the membership and the cluster version.
//!
//! Repeating an alarm request is not an error: activating an active alarm returns it, and
//! deactivating an inactive one returns nothing. An alarm that a member clears automatically stays
//! listed for a while, so that scripts that loop until `alarm disarm` reports it still terminate.

use std::collections::{BTreeMap, BTreeSet};

use kijabi_proto::etcdserverpb::alarm_request::AlarmAction;
use kijabi_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
use prost::Message as _;

use crate::members::Members;
use crate::state::{StateBatch, StateError, StateReader, Table, records};
use crate::version::Versions;

pub(crate) const ALARM_PREFIX: &[u8] = b"alarm/";

/// How long an automatically cleared alarm stays listed, unless a client disarms it.
const AUTO_CLEARED_TTL_MS: u64 = 5 * 60 * 1000;

/// Alarms, members and versions.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// Active alarms as (type, member id).
    alarms: BTreeSet<(i32, u64)>,
    /// Alarms that a member cleared, with the time until which they are listed. Not persisted,
    /// because they block no requests.
    auto_cleared: BTreeMap<(i32, u64), u64>,
    /// Whether each active alarm was raised by a member rather than a client. Not persisted,
    /// because rows are part of the digest that members of all versions compare.
    pub(crate) raised_by_member: BTreeMap<(i32, u64), bool>,
    pub(crate) members: Members,
    pub(crate) versions: Versions,
}

impl Cluster {
    /// Loads alarms, members and versions from the backend.
    pub(crate) fn open(state: &dyn StateReader) -> Result<Self, StateError> {
        let alarms = records::<AlarmMember>(state, ALARM_PREFIX)?;
        Ok(Self {
            alarms: alarms.into_iter().map(|record| (record.alarm, record.member_id)).collect(),
            auto_cleared: BTreeMap::new(),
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
        all.filter(|entry| alarm == AlarmType::None || entry.alarm() == alarm).collect()
    }

    /// Applies an alarm request from a member or a client. Returns the affected alarms.
    pub(crate) fn alarm(
        &mut self,
        now_ms: u64,
        by_member: bool,
        request: &AlarmRequest,
        batch: &mut StateBatch,
    ) -> Vec<AlarmMember> {
        let entry = AlarmMember { member_id: request.member_id, alarm: request.alarm };
        let row = (request.alarm, request.member_id);
        self.auto_cleared.retain(|_, until| *until > now_ms);
        match request.action() {
            AlarmAction::Get => return self.listed(request.alarm()),
            AlarmAction::Activate => {
                if request.alarm == i32::from(AlarmType::None) {
                    return Vec::new();
                }
                self.alarms.insert(row);
                *self.raised_by_member.entry(row).or_insert(true) &= by_member;
                self.auto_cleared.remove(&row);
                batch.put(Table::Cluster, alarm_key(&entry), entry.encode_to_vec());
            }
            AlarmAction::Deactivate => {
                let was_listed = self.auto_cleared.remove(&row).is_some();
                if self.alarms.remove(&row) {
                    self.raised_by_member.remove(&row);
                    batch.delete(Table::Cluster, alarm_key(&entry));
                    if by_member {
                        self.auto_cleared.insert(row, now_ms.saturating_add(AUTO_CLEARED_TTL_MS));
                    }
                } else if !was_listed {
                    return Vec::new();
                }
            }
        }
        vec![entry]
    }

    /// The active alarms and those that were recently cleared automatically.
    fn listed(&self, alarm: AlarmType) -> Vec<AlarmMember> {
        let auto_cleared = self
            .auto_cleared
            .keys()
            .filter(|(kind, _)| alarm == AlarmType::None || *kind == i32::from(alarm));
        let auto_cleared = auto_cleared.map(|&(alarm, member_id)| AlarmMember { member_id, alarm });
        self.alarms(alarm).into_iter().chain(auto_cleared).collect()
    }
}

pub(crate) fn alarm_key(alarm: &AlarmMember) -> Vec<u8> {
    [ALARM_PREFIX, &alarm.alarm.to_be_bytes(), &alarm.member_id.to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::MemoryState;

    #[test]
    fn auto_cleared_alarm_can_still_be_disarmed_for_a_while() {
        let mut cluster = Cluster::open(&MemoryState::default()).unwrap();
        let mut apply = |now_ms, by_member, action: AlarmAction| {
            let (action, alarm) = (action.into(), AlarmType::Nospace.into());
            let request = AlarmRequest { action, member_id: 7, alarm };
            let alarms = cluster.alarm(now_ms, by_member, &request, &mut StateBatch::default());
            (alarms.len(), cluster.has_alarm(AlarmType::Nospace))
        };
        use AlarmAction::{Activate, Deactivate, Get};
        assert_eq!(apply(0, true, Activate), (1, true));
        assert_eq!(apply(1, true, Deactivate), (1, false));
        // `alarm disarm` lists the alarm and reports disarming it, exactly once.
        assert_eq!(apply(2, false, Get), (1, false));
        assert_eq!(apply(3, false, Deactivate), (1, false));
        assert_eq!(apply(4, false, Get), (0, false));
        assert_eq!(apply(5, false, Deactivate), (0, false));
        // A reactivated alarm is listed once, and disappears when a client disarms it.
        apply(6, true, Activate);
        apply(7, true, Deactivate);
        assert_eq!(apply(8, true, Activate), (1, true));
        assert_eq!(apply(9, false, Get), (1, true));
        assert_eq!(apply(10, false, Deactivate), (1, false));
        assert_eq!(apply(11, false, Get), (0, false));
        // Otherwise the listing expires.
        apply(12, true, Activate);
        apply(13, true, Deactivate);
        assert_eq!(apply(12 + AUTO_CLEARED_TTL_MS, false, Get), (1, false));
        assert_eq!(apply(13 + AUTO_CLEARED_TTL_MS, false, Get), (0, false));
    }
}
