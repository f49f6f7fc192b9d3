//! Takes over an etcd cluster in place, before the member opens its files.
//!
//! The members elect the most up-to-date of their logs (`election.rs`), among those whose data
//! agrees (`agreement.rs`). The winner converts its data and generates the new history id. The
//! others start empty under their old ids, so only the winner can become the first leader, and Raft
//! sends them its snapshot.
// Differs from etcd: the peer protocols are incompatible, so all members switch at once.

mod agreement;
mod dry_run;
mod election;
mod peers;
pub(crate) mod restored;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::{clock, rng, tasks};
use kijabi_disk::lock::DataDir;
use kijabi_disk::small;
use tower::BoxError;

pub use self::dry_run::{DryRun, dry_run};
use self::election::{ElectionView, Step};
use self::peers::ReportExchange;
use crate::backup::origin::{LogReport, Vote};
use crate::backup::takeover::{ABANDONED_PREFIX, EtcdMember, swap};
use crate::base::history_id::{EntryId, HistoryId, Lineage, Origin};
use crate::config::Config;
use crate::member::repair::PeersFile;
use crate::serve::listener_set::Listeners;
use crate::store::files::MemberFiles;

const VOTE_FILE: &str = "takeover-vote";
const TICK: Duration = Duration::from_millis(20);
/// How long one reason for waiting lasts before it is logged, and before it is logged again.
const WARN_AFTER: Duration = Duration::from_secs(1);
const WARN_INTERVAL: Duration = Duration::from_secs(30);
/// For how many election timeouts a member waits for a majority while another history runs.
const CONFLICT_TIMEOUTS: u32 = 10;

/// Why etcd's data is not taken over, in one line.
#[derive(Debug, thiserror::Error)]
#[error("the data of etcd in {} cannot be taken over, and is as it was: {reason}", dir.display())]
pub(crate) struct TakeoverError {
    dir: PathBuf,
    reason: BoxError,
}

/// Converts the data directory if it is etcd's. Waits indefinitely for the other members.
pub(crate) async fn run(config: &Config, is_etcd: bool) -> Result<(), TakeoverError> {
    let done = if is_etcd { Box::pin(take_over(config)).await } else { check_force(config) };
    done.map_err(|reason| TakeoverError { dir: config.data_dir.clone(), reason })
}

/// Instructions for rejoining a machine whose data the cluster cannot use.
pub(crate) fn how_to_rejoin(config: &Config) -> String {
    let quoted = |path: &Path| format!("'{}'", path.display().to_string().replace('\'', r"'\''"));
    let backup = quoted(&config.data_dir.join(format!("{ABANDONED_PREFIX}.{}", clock::wall_ms())));
    let log = config.wal_dir.as_deref().map(quoted);
    format!(
        "To keep this data and join again, run `mv {} {backup}{}`, and start with \
         --initial-cluster-state=existing",
        quoted(&MemberFiles::from_config(config).member),
        log.map(|it| format!(" && mkdir -p {backup}/wal && mv {it}/*.wal {backup}/wal"))
            .unwrap_or_default()
    )
}

/// Rejects `--force-new-cluster` before the winner's snapshot has arrived: the cluster would be
/// empty.
fn check_force(config: &Config) -> Result<(), BoxError> {
    let files = MemberFiles::from_config(config);
    if config.force_new_cluster
        && Origin::load(&config.data_dir).is_some()
        && !PeersFile::exists(&files)
        && files.applied()?.1.is_none()
    {
        let reason = "this member has not received the data yet: put etcd's files back before \
                   --force-new-cluster";
        return Err(reason.into());
    }
    Ok(())
}

async fn open(config: &Config, allow_running: bool) -> Result<EtcdMember, BoxError> {
    let config = config.clone();
    let etcd = tasks::blocking(move || EtcdMember::open(&config, allow_running)).await??;
    if !etcd.log.members.contains_key(&etcd.log.member_id) {
        return Err("it was removed from its cluster: start afresh on an empty directory".into());
    }
    Ok(etcd)
}

async fn take_over(config: &Config) -> Result<(), BoxError> {
    // Bind first, so that a port conflict or a bad certificate changes nothing.
    match Listeners::bind(config).await.map(Listeners::without_peers) {
        Ok(listeners) => {
            listeners.with_probe_server(config, None, Box::pin(elect_and_convert(config))).await
        }
        // If etcd is still running, report that instead.
        Err(error) => open(config, false).await.and(Err(error.into())),
    }
}

async fn elect_and_convert(config: &Config) -> Result<(), BoxError> {
    let etcd = open(config, false).await?;
    let lock = DataDir::open(&config.data_dir)?;
    let (term, index) = etcd.log.last;
    let members = etcd.log.members.len();
    tracing::info!(term, index, members, "taking over the data of an etcd member");
    let exchange = ReportExchange::open(config).await?;
    let (log, etcd, vote_file) =
        (etcd.log.clone(), Arc::new(etcd), config.data_dir.join(VOTE_FILE));
    let takeover = Arc::new(Takeover {
        config: config.clone(),
        log,
        etcd: Some(Arc::clone(&etcd)),
        vote_file,
        _lock: lock,
    });
    if let Some((origin, history)) = takeover.elect(&exchange).await? {
        let (term, index) = origin.last;
        tracing::info!(term, index, "the cluster continues another member's log");
        takeover.run_blocking(move |_| Ok(etcd.stage_empty(origin, history)?)).await?;
    }
    takeover.run_blocking(|it| Ok(swap(&it.config)?)).await?;
    // A vote applies only to etcd's log, so a leftover file is harmless.
    let _ = std::fs::remove_file(&takeover.vote_file);
    exchange.close().await;
    Ok(())
}

struct Takeover {
    config: Config,
    log: LogReport,
    /// `None` after a restore: every member has the data already.
    etcd: Option<Arc<EtcdMember>>,
    vote_file: PathBuf,
    _lock: DataDir,
}

/// A vote with the log that it was given for: it is void once etcd has added to that log.
type SavedVote = (Lineage, EntryId, Option<Vote>);

impl Takeover {
    /// The directory stays locked until the work ends, even if the start is cancelled.
    async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, BoxError> + Send + 'static,
    ) -> Result<T, BoxError> {
        let this = Arc::clone(self);
        tasks::blocking(move || work(&this)).await?
    }

    /// Returns the history to join; `None` if this member has won and its data is staged.
    async fn elect(
        self: &Arc<Self>,
        exchange: &ReportExchange,
    ) -> Result<Option<(Origin, HistoryId)>, BoxError> {
        let (mut local, mut vote) = (self.log.clone(), self.load_vote()?);
        let (mut quorum, mut unconverted) = ((false, clock::now()), self.etcd.clone());
        let (mut last_warning, timeout) =
            ((String::new(), clock::now()), self.config.election_timeout);
        loop {
            exchange.publish(&local, vote);
            let mut peers = exchange.peer_states();
            if self.etcd.is_none() {
                for state in peers.values_mut() {
                    restored::translate(&local, state);
                }
            }
            let view = ElectionView { local: &local, vote, peers: &peers };
            exchange.poll(view.others());
            if view.has_quorum() != quorum.0 {
                quorum = (!quorum.0, clock::now());
            }
            if let (Some(span), Some(etcd)) = (view.missing_digest(), self.etcd.clone()) {
                let digest = self.run_blocking(move |_| Ok(etcd.source.digest(span)?)).await?;
                local.data.get_or_insert_default().digests.push(digest);
                continue;
            }
            let lacks_quorum = !quorum.0 && quorum.1.elapsed() > timeout * CONFLICT_TIMEOUTS;
            let conflict =
                view.conflict().filter(|_| lacks_quorum && vote.is_none() && self.etcd.is_some());
            match view.step(quorum.0 && quorum.1.elapsed() > timeout) {
                Step::Wait(reason) => {
                    if let Some(reason) = conflict {
                        return Err(self.abort_error(&reason));
                    }
                    self.warn_waiting(reason, &mut last_warning);
                    tokio::time::sleep(TICK).await;
                }
                // Convert before campaigning, so that no vote is bound to a member on which the
                // conversion fails.
                Step::Campaign { term } => match unconverted.take() {
                    Some(etcd) => self.run_blocking(move |_| Ok(etcd.convert(term)?)).await?,
                    None => {
                        vote =
                            Some(Vote { candidate: local.member_id, ticket: rng::positive_i64() });
                    }
                },
                Step::Vote(new) => {
                    self.run_blocking(move |it| it.save_vote(new)).await?;
                    vote = new;
                }
                Step::Win => {
                    for warning in view.warnings() {
                        tracing::warn!("{warning}");
                    }
                    return Ok(None);
                }
                Step::Follow(origin, history) => return Ok(Some((origin, history))),
                Step::Abort(reason) => return Err(self.abort_error(&reason)),
            }
        }
    }

    /// `last` is the last reason, and when it is to be logged.
    fn warn_waiting(&self, reason: String, last: &mut (String, clock::Instant)) {
        if reason != last.0 {
            *last = (reason, clock::now() + WARN_AFTER);
        } else if clock::now() > last.1 {
            let goal = if self.etcd.is_some() {
                "take over from etcd"
            } else {
                "start the restored cluster"
            };
            tracing::warn!("waiting to {goal}: {reason}");
            last.1 = clock::now() + WARN_INTERVAL;
        }
    }

    fn abort_error(&self, reason: &str) -> BoxError {
        let rejoin = how_to_rejoin(&self.config);
        match self.etcd {
            Some(_) => reason.into(),
            None => format!(
                "other members run another history, from an earlier restore of this snapshot: stop and \
                 restore them too. {rejoin}"
            )
            .into(),
        }
    }

    fn load_vote(&self) -> Result<Option<Vote>, BoxError> {
        let Some(bytes) = small::load(&self.vote_file)? else {
            return Ok(None);
        };
        let (lineage, last, vote): SavedVote = serde_json::from_slice(&bytes)?;
        Ok(vote.filter(|_| (lineage, last) == (self.log.lineage, self.log.last)))
    }

    fn save_vote(&self, vote: Option<Vote>) -> Result<(), BoxError> {
        let saved: SavedVote = (self.log.lineage, self.log.last, vote);
        Ok(small::save(&self.vote_file, &serde_json::to_vec(&saved)?)?)
    }
}
