//! Takes etcd's place, before the member opens its files.
//!
//! The members elect the most up-to-date of their logs (`election.rs`). The winner converts its
//! data. The others start empty under their old ids, so only the winner can become the first leader,
//! and Raft sends them its snapshot.
// Differs from etcd: members of etcd and of Kijabi do not speak to each other, so all move at once.

mod dry_run;
mod election;
mod peers;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kijabi_base::{clock, rng, tasks};
use kijabi_disk::lock::DataDir;
use kijabi_disk::small;
use tower::BoxError;

pub use self::dry_run::{DryRun, dry_run};
use self::election::{Step, View};
use self::peers::Exchange;
use crate::backup::origin::{EntryId, Lineage, Origin, Vote};
use crate::backup::takeover::{EtcdMember, swap};
use crate::config::Config;
use crate::files::Files;
use crate::ports::Ports;
use crate::repair::Contacts;

const VOTE_FILE: &str = "takeover-vote";
const TICK: Duration = Duration::from_millis(20);
/// How long one reason for waiting lasts before it is logged, and before it is logged again.
const COMPLAIN_AFTER: Duration = Duration::from_secs(1);
const COMPLAIN_AGAIN: Duration = Duration::from_secs(30);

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
    let etcd = open(config, false).await?;
    // A port that is taken, or a certificate that cannot be read, is to change nothing.
    drop(Ports::bind(config).await?);
    let lock = DataDir::open(&config.data_dir)?;
    let (term, index) = etcd.log.last;
    let members = etcd.log.members.len();
    tracing::info!(term, index, members, "taking over the data of an etcd member");
    let exchange = Exchange::open(config, etcd.log.clone()).await?;
    let takeover = Arc::new(Takeover { config: config.clone(), etcd, _lock: lock });
    takeover.elect(&exchange).await?;
    takeover.on_disk(|it| Ok(swap(&it.config)?)).await?;
    // Only etcd's log is voted with, so a file that stays does no harm.
    let _ = std::fs::remove_file(config.data_dir.join(VOTE_FILE));
    exchange.close().await;
    Ok(())
}

struct Takeover {
    config: Config,
    etcd: EtcdMember,
    _lock: DataDir,
}

/// A vote with the log that it was given for: it is void once etcd has added to that log.
type SavedVote = (Lineage, EntryId, Option<Vote>);

impl Takeover {
    /// The directory stays locked until the work ends, even if the start is cancelled.
    async fn on_disk(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<(), BoxError> + Send + 'static,
    ) -> Result<(), BoxError> {
        let this = Arc::clone(self);
        tasks::blocking(move || work(&this)).await?
    }

    /// Returns with a member staged.
    async fn elect(self: &Arc<Self>, exchange: &Exchange) -> Result<(), BoxError> {
        let (own, mut vote) = (&self.etcd.log, self.load_vote()?);
        let (mut quorum_since, mut is_converted) = (clock::now(), false);
        let mut complaint = (String::new(), clock::now());
        loop {
            exchange.publish(vote);
            let answers = exchange.answers();
            let view = View { own, vote, answers: &answers };
            exchange.poll(view.others());
            if !view.has_quorum() {
                quorum_since = clock::now();
            }
            match view.step(quorum_since.elapsed() > self.config.election_timeout) {
                Step::Wait(why) => {
                    if why != complaint.0 {
                        complaint = (why, clock::now() + COMPLAIN_AFTER);
                    } else if clock::now() > complaint.1 {
                        tracing::warn!("waiting to take over from etcd: {why}");
                        complaint.1 = clock::now() + COMPLAIN_AGAIN;
                    }
                    tokio::time::sleep(TICK).await;
                }
                // The conversion comes first: nobody is bound to a member on which it fails.
                Step::Stand { term } if !is_converted => {
                    self.on_disk(move |it| Ok(it.etcd.convert(term)?)).await?;
                    is_converted = true;
                }
                Step::Stand { .. } => {
                    vote = Some(Vote { candidate: own.member_id, ticket: rng::positive_i64() });
                }
                Step::Vote(new) => {
                    self.on_disk(move |it| it.save_vote(new)).await?;
                    vote = new;
                }
                Step::Win => return Ok(()),
                Step::Follow(origin) => {
                    let (term, index) = origin.last;
                    tracing::info!(term, index, "the cluster continues another member's log");
                    return self.on_disk(move |it| Ok(it.etcd.follow(origin)?)).await;
                }
                Step::Refuse(why) => return Err(why.into()),
            }
        }
    }

    fn load_vote(&self) -> Result<Option<Vote>, BoxError> {
        let Some(bytes) = small::load(&self.config.data_dir.join(VOTE_FILE))? else {
            return Ok(None);
        };
        let (lineage, last, vote): SavedVote = serde_json::from_slice(&bytes)?;
        Ok(vote.filter(|_| (lineage, last) == (self.etcd.log.lineage, self.etcd.log.last)))
    }

    fn save_vote(&self, vote: Option<Vote>) -> Result<(), BoxError> {
        let saved: SavedVote = (self.etcd.log.lineage, self.etcd.log.last, vote);
        Ok(small::save(&self.config.data_dir.join(VOTE_FILE), &serde_json::to_vec(&saved)?)?)
    }
}
