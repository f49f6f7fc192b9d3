//! Self-repair of a member whose files are damaged.
//!
//! A member that can run keeps running until the cluster can spare it (`schedule.rs`). Once
//! stopped, it changes nothing until its files have failed verification and other voters have shown
//! that they have its data (`peer_probe.rs`). It then quarantines its files, restarts empty under
//! its old id, and catches up from the leader like a new member.
// Differs from etcd: there an operator removes such a member and adds a new one.

mod peer_probe;
mod peers_file;
mod schedule;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::clock;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_disk::fault::{Fault, Kind};
use kijabi_disk::vfs::RealVfs;
use kijabi_disk::wal::{Inspection, WalOptions};

use peer_probe::{PeerProbe, Removed};
pub(crate) use peers_file::PeersFile;
pub(crate) use schedule::schedule;

use crate::base::identity;
use crate::base::storage_health::IO_ERROR_TIMEOUTS;
use crate::base::task_group::BackgroundGroup;
use crate::cluster::join;
use crate::cluster::rpc::MembershipRpc;
use crate::config::{Config, ETCD_VERSION};
use crate::replication::peer::connect::{Dial, PeerTimeouts};
use crate::replication::peer::{PeerActivity, Peers, report};
use crate::serve::listener_set::Listeners;
use crate::serve::unready::Unready;
use crate::store::files::{FilesError, HardStateFloor, MemberFiles};
use crate::telemetry::metrics::Metrics;

/// Election timeouts for which peers are probed before the files are verified again.
const PROBE_TIMEOUTS: u32 = 10;

/// A failed start or run that damaged files may have caused.
#[derive(Debug)]
pub(crate) struct StorageFailure {
    pub(crate) fault: Fault,
    pub(crate) detection: Detection,
    /// Its vote and last log id when it stopped, whatever its WAL says now.
    pub(crate) floor: Option<HardStateFloor>,
}

/// How the fault was detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Detection {
    FailedStart,
    FailedRun,
    /// The running member's scrub confirmed it.
    Scrub,
    /// Verifying the files cannot disprove it, as with data that diverges from the majority's.
    Conclusive,
}

/// The result of a recovery attempt.
pub(crate) enum Recovery {
    /// The next start quarantines the data and catches up.
    RepairStarted,
    /// All files can be read.
    Intact,
    /// The peers cannot repair it now, and may need it as it is.
    Deferred,
    /// The peers report that this member was removed.
    Removed,
    /// Shutdown was requested.
    Stopped,
}

/// The peers to repair from; `None` for a single voter, and with `--force-new-cluster`.
pub(crate) fn repair_peers(config: &Config) -> Option<PeersFile> {
    let files = MemberFiles::from_config(config);
    let saved = PeersFile::load(&files).or_else(|| {
        let urls = join::other_peer_urls(&config.initial_members(), &config.name);
        let identity = identity::load(&files.member).ok()??;
        Some(PeersFile { identity, urls, release: String::new() })
    });
    saved.filter(|saved| !saved.urls.is_empty() && !config.force_new_cluster)
}

/// Waits until the member can restart, with its files or empty. The caller has locked the
/// directory.
pub(crate) async fn recover(
    config: &Config,
    failure: &StorageFailure,
    listeners: Listeners,
    dial: Dial,
    stop: &Shutdown,
) -> Result<Recovery, FilesError> {
    let (saved, timeouts) = (repair_peers(config), PeerTimeouts::from_config(config));
    let member_id = saved.as_ref().map(|it| it.identity.member_id).unwrap_or_default();
    let metrics = Arc::new(Metrics::from_config(member_id, ETCD_VERSION, config, &[]));
    metrics.health.damaged.set(1);
    let (task_group, activity) =
        (BackgroundGroup::start("repair"), PeerActivity::new(Arc::clone(&metrics)));
    let probe = saved.map(|saved| {
        let identity = saved.identity;
        let dial = report::fence(dial, identity.history);
        let remote = MembershipRpc::new(identity.cluster_id, Arc::clone(&dial), timeouts)
            .within(identity.history);
        let peers = Peers::new(identity, dial, timeouts, activity, task_group.spawner().clone());
        PeerProbe::new(saved, remote, peers, config.election_timeout)
    });
    let done = Shutdown::new();
    let deciding = async {
        let outcome = tokio::select! {
            biased;
            () = stop.wait() => Ok(Recovery::Stopped),
            outcome = decide(config, failure, probe, stop) => outcome,
        };
        done.trigger();
        outcome
    };
    let serving = listeners.serve_fallback(config, Arc::new(Unready(Some(metrics))), &done);
    tokio::join!(deciding, serving).0
}

async fn decide(
    config: &Config,
    failure: &StorageFailure,
    mut probe: Option<PeerProbe>,
    stop: &Shutdown,
) -> Result<Recovery, FilesError> {
    let (files, since, timeout) =
        (MemberFiles::from_config(config), clock::now(), config.election_timeout);
    let (cause, detection) = (&failure.fault, failure.detection);
    let grace_period =
        if detection == Detection::Scrub { Duration::ZERO } else { timeout * IO_ERROR_TIMEOUTS };
    tracing::warn!(why = %cause, "verifying this member's files");
    loop {
        let started = clock::now();
        let fault = match detection {
            Detection::Conclusive => Some(cause.clone()),
            _ => verify(config, stop).await?,
        };
        let Some(fault) = fault else {
            tracing::warn!("this member's data can be read again; it needs no repair");
            tokio::time::sleep(timeout.saturating_sub(since.elapsed())).await;
            return Ok(Recovery::Intact);
        };
        if fault.kind() == Kind::Io && since.elapsed() < grace_period {
            tokio::time::sleep(timeout).await;
            continue;
        }
        // After a transient I/O error, a start may succeed despite the remaining damage.
        let may_run = match detection {
            Detection::FailedStart => cause.kind() == Kind::Io && fault.kind() != Kind::Io,
            Detection::FailedRun | Detection::Scrub => true,
            Detection::Conclusive => false,
        };
        let Some(probe) = &mut probe else { return Err(FilesError::Damaged(cause.clone())) };
        let limit = timeout.max(if may_run { timeout } else { started.elapsed() }) * PROBE_TIMEOUTS;
        let local = files
            .check_not_repairing()
            .ok()
            .and_then(|()| failure.floor.or_else(|| local_floor(&files, config)));
        match probe.run(&fault, local, limit).await {
            Ok(Some(floor)) => {
                return Ok(files.begin_repair(floor).map(|()| Recovery::RepairStarted)?);
            }
            Ok(None) if may_run => return Ok(Recovery::Deferred),
            Ok(None) => {}
            Err(Removed) => return Ok(Recovery::Removed),
        }
    }
}

/// Returns the first fault in the files.
async fn verify(config: &Config, stop: &Shutdown) -> Result<Option<Fault>, FilesError> {
    let (files, options, stop) =
        (MemberFiles::from_config(config), wal_options(config), stop.clone());
    match tasks::blocking(move || files.verify(options, &stop)).await.map_err(io::Error::from)? {
        Err(FilesError::Damaged(fault)) => Ok(Some(fault)),
        verified => verified.map(|()| None),
    }
}

fn wal_options(config: &Config) -> WalOptions {
    WalOptions { segment_bytes: config.wal_file_bytes, ..WalOptions::default() }
}

/// The floor from the member's own WAL, if that is known to be intact.
fn local_floor(files: &MemberFiles, config: &Config) -> Option<HardStateFloor> {
    let log = Inspection::of(Arc::new(RealVfs), &files.wal, wal_options(config)).ok()?;
    HardStateFloor::from_log(log.vote(), log.last())
        .filter(|_| log.check_end(&files.sync_marker()).unwrap_or(false))
}
