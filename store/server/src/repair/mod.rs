//! Self-repair of a member whose files are damaged.
//!
//! A member that can run stays until the others can do without it (`schedule.rs`). Out of Raft, it
//! changes nothing until its files have failed verification and other voters have shown that they
//! have its data (`survey.rs`). Then it sets its files aside (`files/`), starts empty under its old
//! id, and is caught up by the leader like a new member.
// Differs from etcd: there an operator removes such a member and adds a new one.

mod contacts;
mod schedule;
mod survey;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kijabi_base::clock;
use kijabi_base::tasks::{self, Shutdown};
use kijabi_disk::fault::{Fault, Kind};
use kijabi_disk::vfs::RealVfs;
use kijabi_disk::wal::{Inspection, WalOptions};

pub(crate) use contacts::Contacts;
pub(crate) use schedule::schedule;
use survey::{Removed, Survey};

use crate::cluster::join;
use crate::cluster::remote::Remote;
use crate::condition::IO_ERROR_TIMEOUTS;
use crate::config::{Config, ETCD_VERSION};
use crate::crew::RunningCrew;
use crate::files::{Files, FilesError, Floor};
use crate::identity;
use crate::metrics::Metrics;
use crate::ports::Ports;
use crate::replication::peer::connect::{Dial, Patience};
use crate::replication::peer::{Activity, Peers, report};
use crate::serve::unready::Unready;

/// Election timeouts for which the others are asked before the files are verified again.
const SURVEY_TIMEOUTS: u32 = 10;

/// Why a member has stopped or has not started, where its files may be the cause.
#[derive(Debug)]
pub(crate) struct Incident {
    pub(crate) fault: Fault,
    pub(crate) evidence: Evidence,
    /// What it had promised when it stopped, whatever its log says now.
    pub(crate) floor: Option<Floor>,
}

/// How the fault showed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    FailedStart,
    FailedRun,
    /// The running member has verified it.
    Scrub,
    /// Readable files would not disprove it, as with data that differs from the majority's.
    Conclusive,
}

/// How a recovery ended.
pub(crate) enum Outcome {
    /// The next start sets the data aside and catches up.
    Begun,
    /// All files can be read.
    Intact,
    /// The others cannot help now, and may need this member as it is.
    PutOff,
    /// They say that this is no member any more.
    Removed,
    /// The member was told to stop.
    Stopped,
}

/// Whom a damaged member can ask; `None` if it is, or is to be, the only voter.
pub(crate) fn contacts(config: &Config) -> Option<Contacts> {
    let files = Files::of(config);
    let contacts = Contacts::load(&files).or_else(|| {
        let urls = join::others(&config.initial_members(), &config.name);
        Some(Contacts { identity: identity::load(&files.member).ok()??, urls })
    });
    contacts.filter(|contacts| !contacts.urls.is_empty() && !config.force_new_cluster)
}

/// Waits until the member can start again, with its files or anew. The caller has locked the directory.
pub(crate) async fn recover(
    config: &Config,
    incident: &Incident,
    ports: Ports,
    dial: Dial,
    stop: &Shutdown,
) -> Result<Outcome, FilesError> {
    let (contacts, patience) = (contacts(config), Patience::of(config));
    let member_id = contacts.as_ref().map_or(0, |it| it.identity.member_id);
    let metrics = Arc::new(Metrics::of(member_id, ETCD_VERSION, config, &[]));
    metrics.condition.damaged.set(1);
    let (crew, activity) = (RunningCrew::start("repair"), Activity::new(Arc::clone(&metrics)));
    let survey = contacts.map(|contacts| {
        let identity = contacts.identity;
        let dial = report::fence(dial, identity.history);
        let remote = Remote::new(identity.cluster_id, Arc::clone(&dial), patience);
        let peers = Peers::new(identity, dial, patience, activity, crew.spawner().clone());
        Survey::new(contacts, remote, peers, config.election_timeout)
    });
    let done = Shutdown::new();
    let deciding = async {
        let outcome = tokio::select! {
            biased;
            () = stop.wait() => Ok(Outcome::Stopped),
            outcome = decide(config, incident, survey, stop) => outcome,
        };
        done.trigger();
        outcome
    };
    let serving = ports.serve_instead(config, Arc::new(Unready(Some(metrics))), &done);
    tokio::join!(deciding, serving).0
}

async fn decide(
    config: &Config,
    incident: &Incident,
    mut survey: Option<Survey>,
    stop: &Shutdown,
) -> Result<Outcome, FilesError> {
    let (files, since, timeout) = (Files::of(config), clock::now(), config.election_timeout);
    let (why, evidence) = (&incident.fault, incident.evidence);
    let patience =
        if evidence == Evidence::Scrub { Duration::ZERO } else { timeout * IO_ERROR_TIMEOUTS };
    tracing::warn!(%why, "verifying this member's files");
    loop {
        let begun = clock::now();
        let fault = match evidence {
            Evidence::Conclusive => Some(why.clone()),
            _ => verify(config, stop).await?,
        };
        let Some(fault) = fault else {
            tracing::warn!("this member's data can be read again; it needs no repair");
            tokio::time::sleep(timeout.saturating_sub(since.elapsed())).await;
            return Ok(Outcome::Intact);
        };
        if fault.kind() == Kind::Io && since.elapsed() < patience {
            tokio::time::sleep(timeout).await;
            continue;
        }
        // After an I/O error that has passed, a start may get past the damage that is left.
        let may_run = match evidence {
            Evidence::FailedStart => why.kind() == Kind::Io && fault.kind() != Kind::Io,
            Evidence::FailedRun | Evidence::Scrub => true,
            Evidence::Conclusive => false,
        };
        let Some(survey) = &mut survey else { return Err(FilesError::Damaged(why.clone())) };
        let limit = timeout.max(if may_run { timeout } else { begun.elapsed() }) * SURVEY_TIMEOUTS;
        let own = files
            .check_complete()
            .ok()
            .and_then(|()| incident.floor.or_else(|| own_floor(&files, config)));
        match survey.run(&fault, own, limit).await {
            Ok(Some(floor)) => return Ok(files.begin_repair(floor).map(|()| Outcome::Begun)?),
            Ok(None) if may_run => return Ok(Outcome::PutOff),
            Ok(None) => {}
            Err(Removed) => return Ok(Outcome::Removed),
        }
    }
}

/// The first damage in the files.
async fn verify(config: &Config, stop: &Shutdown) -> Result<Option<Fault>, FilesError> {
    let (files, options, stop) = (Files::of(config), wal_options(config), stop.clone());
    match tasks::blocking(move || files.verify(options, &stop)).await.map_err(io::Error::from)? {
        Err(FilesError::Damaged(fault)) => Ok(Some(fault)),
        verified => verified.map(|()| None),
    }
}

fn wal_options(config: &Config) -> WalOptions {
    WalOptions { segment_bytes: config.wal_file_bytes, ..WalOptions::default() }
}

/// What the member's own log says, if that is known to be intact.
fn own_floor(files: &Files, config: &Config) -> Option<Floor> {
    let log = Inspection::of(Arc::new(RealVfs), &files.wal, wal_options(config)).ok()?;
    Floor::of(log.vote(), log.last()).filter(|_| log.check_end(&files.mark()).unwrap_or(false))
}
