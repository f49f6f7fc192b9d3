//! Digests by which two etcd members' databases are compared. bbolt has no checksums of data.
//!
//! The databases are rarely at the same entry, so a digest covers a [`Span`]: what both must have in
//! common, however far each has applied and compacted.

use std::collections::{BTreeSet, HashMap};
use std::ops::ControlFlow;

use kijabi_machine::exchange::{Bucket, Taking, row_crc};
use kijabi_machine::{Row, Version};
use kijabi_proto::authpb::{Role, User};
use kijabi_proto::etcdserverpb::alarm_request::AlarmAction;
use kijabi_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
use kijabi_proto::etcdstorage::entry::Type;
use kijabi_proto::etcdstorage::{InternalRequest, Lease};
use prost::Message as _;
use serde::{Deserialize, Serialize};

use super::{BackupError, Source, replay_auth};
use crate::base::history_id::{differ, digest};
use crate::base::ids::{LogIndex, MemberId};

/// Each member raises short TTLs to a minimum that follows from its own election timeout.
const COMPARED_TTL_SECONDS_MIN: i64 = 8;

/// What one database holds, or what two have in common.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Span {
    pub(crate) applied: LogIndex,
    pub(crate) compacted: i64,
    pub(crate) revision: i64,
}

impl Span {
    pub(crate) fn common(self, other: Self) -> Self {
        Self {
            applied: self.applied.min(other.applied),
            compacted: self.compacted.max(other.compacted),
            revision: self.revision.min(other.revision),
        }
    }
}

/// A part is `None` if the database cannot compute it for this span.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Digest {
    pub(crate) span: Span,
    pub(crate) keys: Option<u64>,
    /// Digest of the ids of leases that the log grants or revokes after the span.
    pub(crate) changed_leases: Option<u64>,
    /// Digest of all other leases.
    pub(crate) leases: Option<u64>,
    pub(crate) users: Option<u64>,
}

/// What a member reports to its peers about its database.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct DatabaseSummary {
    pub(crate) span: Span,
    /// The members with a CORRUPT alarm.
    pub(crate) corrupt: BTreeSet<MemberId>,
    pub(crate) digests: Vec<Digest>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    Equal,
    /// Names the part that differs.
    Different(&'static str),
    /// A digest is still being computed.
    Pending,
    /// They have no revision in common.
    Impossible,
}

impl DatabaseSummary {
    pub(crate) fn digest(&self, span: Span) -> Option<&Digest> {
        self.digests.iter().find(|it| it.span == span)
    }

    pub(crate) fn compare(&self, other: &Self) -> Comparison {
        let missed_a_write = |a: Span, b: Span| a.applied >= b.applied && a.revision < b.revision;
        if missed_a_write(self.span, other.span) || missed_a_write(other.span, self.span) {
            return Comparison::Different("revisions");
        }
        let span = self.span.common(other.span);
        let Some((ours, remote)) = self.digest(span).zip(other.digest(span)) else {
            return Comparison::Pending;
        };
        if differ(ours.keys, remote.keys) {
            Comparison::Different("keys")
        } else if differ(ours.users, remote.users) {
            Comparison::Different("users or roles")
        } else if ours.changed_leases == remote.changed_leases && differ(ours.leases, remote.leases)
        {
            Comparison::Different("leases")
        } else {
            ours.keys.map_or(Comparison::Impossible, |_| Comparison::Equal)
        }
    }
}

/// Decodes only the key of a `KeyValue`.
#[derive(prost::Message)]
struct RecordKey {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

/// What the log does after some entry, besides writing keys.
#[derive(Default)]
struct LogTail {
    leases: BTreeSet<i64>,
    changes_users: bool,
    alarms: Vec<AlarmRequest>,
}

impl Source {
    /// Summarizes the database, without digests yet.
    pub(super) fn summary(&self, importer: &Taking) -> Result<DatabaseSummary, BackupError> {
        let (applied, mut compacted) = (importer.consistent_index, 0);
        for name in ["scheduledCompactRev", "finishedCompactRev"] {
            let row = Row::parse(&self.value(Bucket::Meta, name)?);
            compacted = compacted.max(row.map_or(0, |it| it.main));
        }
        let mut corrupt = self.members_with_alarm(AlarmType::Corrupt)?;
        for alarm in
            self.log_tail(applied)?.alarms.iter().filter(|it| it.alarm() == AlarmType::Corrupt)
        {
            match alarm.action() {
                AlarmAction::Activate => _ = corrupt.insert(MemberId(alarm.member_id)),
                AlarmAction::Deactivate => _ = corrupt.remove(&MemberId(alarm.member_id)),
                AlarmAction::Get => {}
            }
        }
        let span = Span { applied, compacted, revision: importer.revision() };
        Ok(DatabaseSummary { span, corrupt, digests: Vec::new() })
    }

    /// The members that an alarm in the database names.
    pub(crate) fn members_with_alarm(
        &self,
        kind: AlarmType,
    ) -> Result<BTreeSet<MemberId>, BackupError> {
        let mut members = BTreeSet::new();
        self.scan(Bucket::Alarm, &mut |key, _| {
            let alarm = AlarmMember::decode(key).ok().filter(|it| it.alarm() == kind);
            members.extend(alarm.map(|it| MemberId(it.member_id)));
            ControlFlow::Continue(())
        })?;
        Ok(members)
    }

    /// The minor version of the cluster's oldest etcd; 0 if it is not on record.
    pub(crate) fn minor_version(&self) -> Result<u64, BackupError> {
        let text = self.value(Bucket::Cluster, "clusterVersion")?;
        Ok(Version::parse(&String::from_utf8_lossy(&text)).map_or(0, |it| it.minor))
    }

    pub(crate) fn is_auth_enabled(&self) -> Result<bool, BackupError> {
        Ok(self.value(Bucket::Auth, "authEnabled")? == [1])
    }

    pub(crate) fn digest(&self, span: Span) -> Result<Digest, BackupError> {
        let keys = (span.compacted <= span.revision).then(|| self.keys_digest(span)).transpose()?;
        // The log may not reach back that far.
        let Ok(tail) = self.log_tail(span.applied) else {
            return Ok(Digest { span, keys, ..Digest::default() });
        };
        let leases = self.sum(Bucket::Lease, |_, value| {
            let Lease { id, ttl, .. } = Lease::decode(value).unwrap_or_default();
            let row = [id, ttl.max(COMPARED_TTL_SECONDS_MIN)].map(i64::to_be_bytes).concat();
            if tail.leases.contains(&id) { 0 } else { digest(&row) }
        })?;
        let changed: Vec<u8> = tail.leases.iter().flat_map(|id| id.to_be_bytes()).collect();
        let users = (!tail.changes_users).then(|| self.users_digest()).transpose()?;
        Ok(Digest {
            span,
            keys,
            changed_leases: Some(digest(&changed)),
            leases: Some(leases),
            users,
        })
    }

    /// Digests the rows up to the span's revision that survive its compaction.
    fn keys_digest(&self, span: Span) -> Result<u64, BackupError> {
        let mut live = HashMap::new();
        let later = self.sum(Bucket::Key, |key, value| {
            let Some(row) = Row::parse(key).filter(|it| it.main <= span.revision) else { return 0 };
            // A restore with `--bump-revision` writes an empty row.
            let crc = if value.is_empty() { 0 } else { row_crc(0, key, value) };
            if row.main > span.compacted {
                return crc.into();
            }
            let name = digest(&RecordKey::decode(value).unwrap_or_default().key);
            live.insert(name, if row.tombstone { 0 } else { crc });
            0
        })?;
        Ok(live.into_values().map(u64::from).fold(later, u64::wrapping_add))
    }

    /// Omits passwords, which each etcd 3.4 member salts differently.
    fn users_digest(&self) -> Result<u64, BackupError> {
        let users = self.sum(Bucket::AuthUsers, |_, value| {
            let User { name, roles, .. } = User::decode(value).unwrap_or_default();
            digest(&User { name, roles, ..User::default() }.encode_to_vec())
        })?;
        let roles = self.sum(Bucket::AuthRoles, |_, value| {
            let mut role = Role::decode(value).unwrap_or_default();
            role.key_permission.sort_by_cached_key(prost::Message::encode_to_vec);
            digest(&role.encode_to_vec())
        })?;
        Ok(users.wrapping_add(roles).wrapping_add(self.is_auth_enabled()?.into()))
    }

    fn log_tail(&self, after: u64) -> Result<LogTail, BackupError> {
        let (wal, mut tail) = (self.entries_after(after)?, LogTail::default());
        for entry in wal.entries() {
            let entry = entry?;
            if entry.r#type() == Type::Normal
                && let Ok(request) = InternalRequest::decode(entry.data)
            {
                tail.changes_users |= replay_auth::is_change(&request);
                tail.leases.extend(request.lease_grant.map(|it| it.id));
                tail.leases.extend(request.lease_revoke.map(|it| it.id));
                tail.alarms.extend(request.alarm.filter(|it| it.action() != AlarmAction::Get));
            }
        }
        Ok(tail)
    }

    fn sum(
        &self,
        bucket: Bucket,
        mut hash_row: impl FnMut(&[u8], &[u8]) -> u64,
    ) -> Result<u64, BackupError> {
        let mut sum = 0_u64;
        self.scan(bucket, &mut |key, value| {
            sum = sum.wrapping_add(hash_row(key, value));
            ControlFlow::Continue(())
        })?;
        Ok(sum)
    }

    /// Empty if the bucket has no such row.
    fn value(&self, bucket: Bucket, name: &str) -> Result<Vec<u8>, BackupError> {
        let mut result = Vec::new();
        self.scan(bucket, &mut |key, value| {
            if key == name.as_bytes() {
                result = value.to_vec();
            }
            ControlFlow::Continue(())
        })?;
        Ok(result)
    }
}
