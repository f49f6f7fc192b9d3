//! The state machine's interface for the apply loop and the RPC services.
//!
//! Readers must never see a revision whose rows are not yet in the backend. So the caller either
//! holds one lock across `apply` and the write of its batch, or uses `apply_unpublished`.

use std::sync::Arc;

use kijabi_proto::command::MemberAttributes;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::standby::{Notes, Record};
use prost::Message as _;

use crate::auth::{Auth, Caller};
use crate::cluster::Cluster;
use crate::digest::Digests;
use crate::error::Error;
use crate::id::LeaseId;
use crate::lease::Leases;
use crate::meta;
use crate::mvcc::{KeyRange, KeySize, Mvcc, PreviousPlan, RangePlan, Row};
use crate::outcome::{CompactStep, CompactionBegun, RevisionEvents};
use crate::state::{StateBatch, StateError, StateReader, Table};
use crate::txn::TxnPlan;
use crate::version::Version;

/// The state machine's configuration. Must be identical on every member.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The smallest lease TTL that is granted.
    pub lease_ttl_seconds_min: i64,
}

impl Default for Settings {
    fn default() -> Self {
        Self { lease_ttl_seconds_min: kijabi_store_base::limits::LEASE_TTL_SECONDS_MIN }
    }
}

/// The state machine of one member. Wrap it in a read-write lock.
pub struct Machine {
    pub(crate) mvcc: Mvcc,
    pub(crate) leases: Leases,
    pub(crate) cluster: Cluster,
    pub(crate) auth: Auth,
    /// `None` in a store that never was a standby or fenced.
    pub(crate) standby: Option<Arc<Record>>,
    pub(crate) source_notes: Option<Arc<Notes>>,
    pub(crate) applied_index: u64,
    pub(crate) applied_term: u64,
    /// The revision and applied index that readers see while a later entry is unpublished.
    pub(crate) published: Option<(i64, u64)>,
    pub(crate) digests: Digests,
    /// A fatal error, after which memory may be ahead of the backend. Apply, compaction and reads
    /// then fail.
    pub(crate) poisoned: Option<StateError>,
}

impl Machine {
    /// Restores the key index, leases, alarms and members from the backend. To install a snapshot,
    /// open its state and replace the old machine.
    pub fn open(state: Arc<dyn StateReader>, settings: Settings) -> Result<Self, StateError> {
        let mut leases = Leases::open(&*state, settings.lease_ttl_seconds_min)?;
        let cluster = Cluster::open(&*state)?;
        let auth = Auth::open(&*state)?;
        let standby = state.get(Table::Cluster, meta::STANDBY)?.map(Record::decode).transpose();
        let standby = standby.map_err(|error| StateError(format!("the store's role: {error}")))?;
        let notes = state.get(Table::Cluster, meta::STANDBY_NOTES)?.map(Notes::decode).transpose();
        let notes = notes.map_err(|error| StateError(format!("the standby's notes: {error}")))?;
        let applied = |key| meta::read_i64(&*state, key).map(|n| n.unwrap_or(0).cast_unsigned());
        let applied_index = applied(meta::APPLIED_INDEX)?;
        let applied_term = applied(meta::APPLIED_TERM)?;
        let digests = Digests::open(&*state, applied_index)?;
        let mvcc = Mvcc::open(state, |key, lease| leases.attach(key, LeaseId(lease)))?;
        Ok(Self {
            mvcc,
            leases,
            cluster,
            auth,
            standby: standby.map(Arc::new),
            source_notes: notes.map(Arc::new),
            applied_index,
            applied_term,
            published: None,
            digests,
            poisoned: None,
        })
    }

    /// Poisons the machine after its last batch failed to be written. Call it under the same lock.
    pub fn write_failed(&mut self, error: &StateError) {
        self.poisoned.get_or_insert_with(|| error.clone());
    }

    fn check_usable(&self) -> Result<(), StateError> {
        self.poisoned.clone().map_or(Ok(()), Err)
    }

    /// The index of the last applied log entry; 0 for none.
    pub fn applied_index(&self) -> u64 {
        self.published.map_or(self.applied_index, |(_, index)| index)
    }

    /// The term of the last applied log entry; 0 for none.
    pub fn applied_term(&self) -> u64 {
        self.applied_term
    }

    /// The digest after the entry at `index`, if that entry is recent. Members that have applied
    /// the same entries have the same digest.
    pub fn digest_at(&self, index: u64) -> Option<u64> {
        self.digests.at(index)
    }

    /// The current revision; 1 for an empty store.
    pub fn revision(&self) -> i64 {
        self.published.map_or(self.mvcc.revision(), |(revision, _)| revision)
    }

    /// The scheduled compact revision, which is itself still readable; -1 for none.
    pub fn compacted_revision(&self) -> i64 {
        self.mvcc.compacted_revision()
    }

    /// Number of keys in the index, including deleted keys that still have history.
    pub fn key_count(&self) -> usize {
        self.mvcc.key_count()
    }

    /// About how many bytes of tombstones a deletion of all keys would write.
    pub fn deletion_bytes(&self) -> u64 {
        self.mvcc.deletion_bytes()
    }

    /// The stored size of a live key with its value.
    pub fn record_bytes(&self, key: &[u8]) -> Option<u64> {
        self.mvcc.record_bytes(key)
    }

    /// Number of live keys.
    pub fn live_key_count(&self) -> usize {
        self.mvcc.live_key_count()
    }

    /// Visits the rows of the keys live at `revision`, starting at `from`. Scans at most `keys_max`
    /// keys, to bound how long the lock is held. Returns the key to resume from, or `None` at the
    /// end.
    pub fn visit_part_at(
        &self,
        revision: i64,
        from: &[u8],
        keys_max: usize,
        visit: impl FnMut(Row),
    ) -> Option<Box<[u8]>> {
        self.mvcc.visit_part_at(revision, from, keys_max, visit)
    }

    /// The size that the quota counts: all revisions that compaction has not yet deleted.
    pub fn live_bytes(&self) -> u64 {
        self.mvcc.live_bytes()
    }

    /// The backend, which holds the values.
    pub fn state(&self) -> Arc<dyn StateReader> {
        self.mvcc.state()
    }

    /// A job that evicts the cached records that were not used since the last one. It needs no lock.
    pub fn cache_eviction(&self) -> impl FnOnce() + use<> {
        self.mvcc.cache_eviction()
    }

    /// Visits the keys from `from` on in their order, deleted ones too, until `visit` breaks.
    pub fn visit_sizes(
        &self,
        from: &[u8],
        visit: impl FnMut(&[u8], KeySize) -> std::ops::ControlFlow<()>,
    ) {
        self.mvcc.visit_sizes(from, |key| self.leases.of_key(key).0, visit);
    }

    /// Plans a range read at the current or the requested revision.
    pub fn range(&self, request: &pb::RangeRequest) -> Result<RangePlan, Error> {
        self.check_usable()?;
        self.mvcc.plan_read(&self.leases, request, self.revision(), 1)
    }

    /// An upper bound on the rows in this range's plan. Does not validate the request.
    pub fn range_count(&self, request: &pb::RangeRequest) -> usize {
        self.mvcc.range_count(request, self.revision())
    }

    /// Evaluates and plans a read-only transaction (see [`crate::is_read_only`]).
    pub fn txn_read(&self, request: &pb::TxnRequest) -> Result<TxnPlan, Error> {
        self.check_usable()?;
        TxnPlan::of(&self.mvcc, &self.leases, request, self.revision())
    }

    /// The auth store.
    pub fn auth(&self) -> &Auth {
        &self.auth
    }

    /// Authorizes both branches of a transaction.
    pub fn permit_txn(&self, caller: &Caller, request: &pb::TxnRequest) -> Result<(), Error> {
        Ok(self.auth.permit_txn(&self.leases, caller, request)?)
    }

    /// Authorizes a keepalive, which needs write permission on all of the lease's keys.
    pub fn permit_lease_renew(&self, caller: &Caller, id: LeaseId) -> Result<(), Error> {
        Ok(self.auth.permit_lease(&self.leases, caller, id)?)
    }

    /// Authorizes listing leases, which needs read permission on the keys of all leases.
    pub fn permit_lease_ids(&self, caller: &Caller) -> Result<(), Error> {
        Ok(self.auth.permit_all_leases(&self.leases, caller)?)
    }

    /// Sets whether any watcher wants `prev_kv`. If none does, an overwrite need not read the old
    /// value. Call it between entries.
    pub fn tell_previous(&mut self, enabled: bool) {
        self.mvcc.tell_previous(enabled);
    }

    /// The revisions of the first `max` changes in `ranges` at or after revision `from`, in order
    /// and one per change. `None` if too many keys have changed for an index lookup.
    pub fn changed_revisions<'a>(
        &self,
        ranges: impl Iterator<Item = KeyRange<'a>>,
        from: i64,
        max: usize,
    ) -> Option<Vec<i64>> {
        self.mvcc.changed_revisions(ranges, from, max)
    }

    /// Plans the `prev_kv` reads for events from [`crate::read_history`].
    pub fn plan_previous(&self, revisions: &[RevisionEvents]) -> PreviousPlan {
        self.mvcc.plan_previous(revisions)
    }

    /// The finished compact revision. It is below [`Self::compacted_revision`] while steps remain,
    /// also after a restart.
    pub fn compaction_finished(&self) -> i64 {
        self.mvcc.compaction_finished()
    }

    /// Starts the scheduled compaction, unless one is running. Nothing is deleted before the first
    /// step.
    pub fn begin_compaction(&mut self) -> Option<CompactionBegun> {
        self.check_usable().ok()?;
        self.mvcc.begin_compaction()
    }

    /// Runs one step of the scheduled compaction, which removes at most `rows_max` rows; `None` if
    /// none is due. Write its state under the same lock, pause, and call again until `done`.
    pub fn compact_step(&mut self, rows_max: usize) -> Option<CompactStep> {
        self.check_usable().ok()?;
        self.mvcc.compact_step(rows_max.max(1))
    }

    /// Promotes the lessor on becoming leader. Leases not renewed since get `extend_ms` more
    /// (LEASE-1).
    pub fn leases_promote(&mut self, now_ms: u64, extend_ms: u64) {
        self.leases.promote(now_ms, extend_ms);
    }

    /// Demotes the lessor on losing leadership: this member no longer expires leases.
    pub fn leases_demote(&mut self) {
        self.leases.demote();
    }

    /// Whether this member is the primary lessor.
    pub fn leases_primary(&self) -> bool {
        self.leases.primary()
    }

    /// The time on the lease clock, with which the leader stamps its lease proposals.
    pub fn lease_time_ms(&self, now_ms: u64) -> i64 {
        self.leases.time_ms(now_ms)
    }

    /// Whether the leader should propose a `LeaseRenewMany`, even an empty one, as a lease
    /// checkpoint: it replicates the lease clock.
    pub fn is_lease_stamp_due(&self, now_ms: u64) -> bool {
        self.leases.is_stamp_due(now_ms)
    }

    /// Whether the leader may propose to renew a lease. Leader-local.
    pub fn may_renew_lease(&self, now_ms: u64, id: LeaseId) -> Result<(), Error> {
        self.leases.may_renew(now_ms, id)
    }

    /// A lease's remaining and granted TTL, and optionally its keys. Leader-local.
    pub fn lease_time_to_live(
        &self,
        now_ms: u64,
        request: &pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Error> {
        self.check_usable()?;
        self.leases.time_to_live(now_ms, request)
    }

    /// All lease ids, sorted by expiry and then by id.
    pub fn lease_ids(&self) -> Vec<LeaseId> {
        self.leases.ids()
    }

    /// Whether the leader should call [`Self::leases_reindex`] before it looks for expired leases.
    pub fn is_lease_reindex_due(&self, now_ms: u64) -> bool {
        self.leases.is_reindex_due(now_ms)
    }

    /// Takes at most `max` renewed leases out of the way of [`Self::leases_expired`], which is
    /// otherwise slow. It changes no deadline and no replicated state.
    pub fn leases_reindex(&mut self, now_ms: u64, max: usize) {
        self.leases.reindex(now_ms, max);
    }

    /// At most `max` leases that have expired: propose them as one `LeaseRevokeMany`. They are
    /// listed again until they are revoked.
    pub fn leases_expired(&self, now_ms: u64, max: usize) -> Vec<LeaseId> {
        self.leases.expired(now_ms, max)
    }

    /// The active alarms.
    pub fn alarms(&self) -> Vec<pb::AlarmMember> {
        self.cluster.alarms(pb::AlarmType::None)
    }

    /// Whether a member rather than a client raised an active alarm; `None` if it was raised before
    /// [`Machine::open`].
    pub fn is_raised_by_member(&self, alarm: &pb::AlarmMember) -> Option<bool> {
        self.cluster.raised_by_member.get(&(alarm.alarm, alarm.member_id)).copied()
    }

    /// The members, sorted by id.
    pub fn members(&self) -> Vec<MemberAttributes> {
        self.cluster.members.all()
    }

    /// The member with this id.
    pub fn member(&self, id: u64) -> Option<&MemberAttributes> {
        self.cluster.members.get(id)
    }

    /// Whether the member with this id was removed.
    pub fn is_member_removed(&self, id: u64) -> bool {
        self.cluster.members.is_removed(id)
    }

    /// The ids of all removed members. They are never reused.
    pub fn members_removed(&self) -> Vec<u64> {
        self.cluster.members.removed()
    }

    /// Applies a membership entry. The writes go to `state`, that entry's batch.
    pub fn set_members(&mut self, members: &[MemberAttributes], state: &mut StateBatch) {
        self.cluster.members.replace(members, state);
    }

    /// The cluster version.
    pub fn cluster_version(&self) -> Version {
        self.cluster.versions.cluster
    }

    /// The target version of the downgrade in progress, if any.
    pub fn downgrade_target(&self) -> Option<Version> {
        self.cluster.versions.downgrade
    }
}

impl std::fmt::Debug for Machine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Machine")
            .field("revision", &self.revision())
            .field("applied_index", &self.applied_index)
            .finish_non_exhaustive()
    }
}
