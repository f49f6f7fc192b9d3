//! Takes etcd's place, before the member opens its files.
//!
//! The members elect the most up-to-date of their logs (`election.rs`), among those whose data
//! agrees (`agreement.rs`). The winner converts its data and draws the new history's id.
//! The others start empty under their old ids, so only the winner can become the first leader,
//! and Raft sends them its snapshot.
// Differs from etcd: members of etcd and of Kijabi do not speak to each other, so all move at once.

mod agreement;
mod dry_run;
mod election;
mod peers;
pub(crate) mod restored;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kijabi_base::{clock, rng, tasks};
use kijabi_disk::lock::DataDir;
use kijabi_disk::small;
use tower::BoxError;

pub use self::dry_run::{DryRun, dry_run};
use self::election::{Step, View};
use self::peers::Exchange;
use crate::backup::origin::{Log, Vote};
use crate::backup::takeover::{ABANDONED, EtcdMember, swap};
use crate::config::Config;
use crate::files::Files;
use crate::history::{EntryId, History, Lineage, Origin};
use crate::ports::Ports;
use crate::repair::Contacts;

const VOTE_FILE: &str = "takeover-vote";
const TICK: Duration = Duration::from_millis(20);
/// How long one reason for waiting lasts before it is logged, and before it is logged again.
const COMPLAIN_AFTER: Duration = Duration::from_secs(1);
const COMPLAIN_AGAIN: Duration = Duration::from_secs(30);
/// For how many election timeouts a member waits for a majority while another history runs.
const RIVAL_TIMEOUTS: u32 = 10;

/// Why etcd's data is not taken over, in one line.
#[derive(Debug, thiserror::Error)]
#[error("the data of etcd in {} cannot be taken over, and is as it was: {why}", dir.display())]
pub(crate) struct TakeoverError {
    dir: PathBuf,
    why: BoxError,
}

/// Makes the data directory a member's, if it `is_etcds`. Waits for the others as long as it takes.
pub(crate) async fn run(config: &Config, is_etcds: bool) -> Result<(), TakeoverError> {
    let done = if is_etcds { Box::pin(take_over(config)).await } else { check_force(config) };
    done.map_err(|why| TakeoverError { dir: config.data_dir.clone(), why })
}

/// What to type on a machine whose directory is of no use to its cluster.
pub(crate) fn how_to_rejoin(config: &Config) -> String {
    let quoted = |path: &Path| format!("'{}'", path.display().to_string().replace('\'', r"'\''"));
    let aside = quoted(&config.data_dir.join(format!("{ABANDONED}.{}", clock::wall_ms())));
    let log = config.wal_dir.as_deref().map(quoted);
    format!(
        "To keep this data and join again, run `mv {} {aside}{}`, and start with \
         --initial-cluster-state=existing",
        quoted(&Files::of(config).member),
        log.map(|it| format!(" && mkdir -p {aside}/wal && mv {it}/*.wal {aside}/wal"))
            .unwrap_or_default()
    )
}

/// A member that still waits for the winner's snapshot would found an empty cluster.
fn check_force(config: &Config) -> Result<(), BoxError> {
    let files = Files::of(config);
    if config.force_new_cluster
        && Origin::load(&config.data_dir).is_some()
        && !Contacts::exist(&files)
        && files.applied()?.1.is_none()
    {
        let why = "this member has not received the data yet: put etcd's files back before \
                   --force-new-cluster";
        return Err(why.into());
    }
    Ok(())
}

async fn open(config: &Config, may_run: bool) -> Result<EtcdMember, BoxError> {
    let config = config.clone();
    let etcd = tasks::blocking(move || EtcdMember::open(&config, may_run)).await??;
    if !etcd.log.members.contains_key(&etcd.log.member_id) {
        return Err("it was removed from its cluster: start afresh on an empty directory".into());
    }
    Ok(etcd)
}

async fn take_over(config: &Config) -> Result<(), BoxError> {
    // A port that is taken, or a certificate that cannot be read, is to change nothing.
    match Ports::bind(config).await.map(Ports::without_members) {
        Ok(ports) => {
            ports.answering_probes(config, None, Box::pin(elect_and_convert(config))).await
        }
        // That etcd still runs is the better explanation.
        Err(error) => open(config, false).await.and(Err(error.into())),
    }
}

async fn elect_and_convert(config: &Config) -> Result<(), BoxError> {
    let etcd = open(config, false).await?;
    let lock = DataDir::open(&config.data_dir)?;
    let (term, index) = etcd.log.last;
    let members = etcd.log.members.len();
    tracing::info!(term, index, members, "taking over the data of an etcd member");
    let exchange = Exchange::open(config).await?;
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
        takeover.on_disk(move |_| Ok(etcd.follow(origin, history)?)).await?;
    }
    takeover.on_disk(|it| Ok(swap(&it.config)?)).await?;
    // Only etcd's log is voted with, so a file that stays does no harm.
    let _ = std::fs::remove_file(&takeover.vote_file);
    exchange.close().await;
    Ok(())
}

struct Takeover {
    config: Config,
    log: Log,
    /// `None` after a restore: every member has the data already.
    etcd: Option<Arc<EtcdMember>>,
    vote_file: PathBuf,
    _lock: DataDir,
}

/// A vote with the log that it was given for: it is void once etcd has added to that log.
type SavedVote = (Lineage, EntryId, Option<Vote>);

impl Takeover {
    /// The directory stays locked until the work ends, even if the start is cancelled.
    async fn on_disk<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, BoxError> + Send + 'static,
    ) -> Result<T, BoxError> {
        let this = Arc::clone(self);
        tasks::blocking(move || work(&this)).await?
    }

    /// Returns what to follow; `None` if this member has won, and is staged.
    async fn elect(
        self: &Arc<Self>,
        exchange: &Exchange,
    ) -> Result<Option<(Origin, History)>, BoxError> {
        let (mut own, mut vote) = (self.log.clone(), self.load_vote()?);
        let (mut quorum, mut unconverted) = ((false, clock::now()), self.etcd.clone());
        let (mut complaint, timeout) =
            ((String::new(), clock::now()), self.config.election_timeout);
        loop {
            exchange.publish(&own, vote);
            let mut answers = exchange.answers();
            if self.etcd.is_none() {
                for answer in answers.values_mut() {
                    restored::translate(&own, answer);
                }
            }
            let view = View { own: &own, vote, answers: &answers };
            exchange.poll(view.others());
            if view.has_quorum() != quorum.0 {
                quorum = (!quorum.0, clock::now());
            }
            if let (Some(span), Some(etcd)) = (view.missing_digest(), self.etcd.clone()) {
                let digest = self.on_disk(move |_| Ok(etcd.source.digest(span)?)).await?;
                own.data.get_or_insert_default().digests.push(digest);
                continue;
            }
            let is_alone = !quorum.0 && quorum.1.elapsed() > timeout * RIVAL_TIMEOUTS;
            let rival = view.rival().filter(|_| is_alone && vote.is_none() && self.etcd.is_some());
            match view.step(quorum.0 && quorum.1.elapsed() > timeout) {
                Step::Wait(why) => {
                    if let Some(why) = rival {
                        return Err(self.refusal(&why));
                    }
                    self.complain(why, &mut complaint);
                    tokio::time::sleep(TICK).await;
                }
                // The conversion comes first: nobody is bound to a member on which it fails.
                Step::Stand { term } => match unconverted.take() {
                    Some(etcd) => self.on_disk(move |_| Ok(etcd.convert(term)?)).await?,
                    None => {
                        vote = Some(Vote { candidate: own.member_id, ticket: rng::positive_i64() });
                    }
                },
                Step::Vote(new) => {
                    self.on_disk(move |it| it.save_vote(new)).await?;
                    vote = new;
                }
                Step::Win => {
                    for warning in view.warnings() {
                        tracing::warn!("{warning}");
                    }
                    return Ok(None);
                }
                Step::Follow(origin, history) => return Ok(Some((origin, history))),
                Step::Refuse(why) => return Err(self.refusal(&why)),
            }
        }
    }

    /// `last` is the last reason, and when it is to be logged.
    fn complain(&self, why: String, last: &mut (String, clock::Instant)) {
        if why != last.0 {
            *last = (why, clock::now() + COMPLAIN_AFTER);
        } else if clock::now() > last.1 {
            let what = if self.etcd.is_some() {
                "take over from etcd"
            } else {
                "start the restored cluster"
            };
            tracing::warn!("waiting to {what}: {why}");
            last.1 = clock::now() + COMPLAIN_AGAIN;
        }
    }

    fn refusal(&self, why: &str) -> BoxError {
        let rejoin = how_to_rejoin(&self.config);
        match self.etcd {
            Some(_) => why.into(),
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
