//! Self-repair of a member whose files are damaged.
//!
//! The member leaves Raft and changes nothing until other voters have shown that they have its data
//! (`survey.rs`). Then it sets its files aside (`files/`), starts empty under its old id, and is
//! caught up by the leader like a new member.
// Differs from etcd: there an operator removes such a member and adds a new one.

mod contacts;
mod notice;
mod survey;

use std::io;
use std::sync::Arc;

use kijabi_base::tasks::Shutdown;
use kijabi_disk::vfs::RealVfs;
use kijabi_disk::wal::{Inspection, WalOptions};

pub(crate) use contacts::Contacts;
use survey::{Removed, Survey};

use crate::cluster::join;
use crate::cluster::remote::Remote;
use crate::config::{Config, ETCD_VERSION};
use crate::crew::RunningCrew;
use crate::files::{Files, Floor};
use crate::identity;
use crate::metrics::Metrics;
use crate::ports::Ports;
use crate::replication::peer::connect::{Dial, Patience};
use crate::replication::peer::{Activity, Peers};
use crate::replication::types::{Vote, decode};

/// How the wait for the other members ended.
pub(crate) enum Outcome {
    /// The next start sets the data aside and catches up.
    Begun,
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

/// Waits until the member may begin anew, and records that. The caller has locked the directory.
pub(crate) async fn begin(
    config: &Config,
    contacts: Contacts,
    ports: Ports,
    dial: Dial,
    stop: &Shutdown,
) -> io::Result<Outcome> {
    let (files, identity, patience) = (Files::of(config), contacts.identity, Patience::of(config));
    let metrics = Arc::new(Metrics::of(identity.member_id, ETCD_VERSION, config, &[]));
    metrics.condition.damaged.set(1);
    let (crew, activity) = (RunningCrew::start("repair"), Activity::new(Arc::clone(&metrics)));
    let survey = Survey {
        contacts,
        remote: Remote::new(identity.cluster_id, Arc::clone(&dial), patience),
        peers: Peers::new(identity, dial, patience, activity, crew.spawner().clone()),
        election_timeout: config.election_timeout,
    };
    let (own, done) = (own_floor(&files, config), Shutdown::new());
    let surveying = async {
        let outcome = tokio::select! {
            () = stop.wait() => Ok(Outcome::Stopped),
            surveyed = survey.run(own) => match surveyed {
                Ok(floor) => files.begin_repair(floor).map(|()| Outcome::Begun),
                Err(Removed) => Ok(Outcome::Removed),
            },
        };
        done.trigger();
        outcome
    };
    let serving = ports.serve_instead(config, Arc::new(notice::Notice(metrics)), &done);
    tokio::join!(surveying, serving).0
}

/// What the member's own log says, if that is known to be intact.
fn own_floor(files: &Files, config: &Config) -> Option<Floor> {
    files.check_complete().ok()?;
    let options = WalOptions { segment_bytes: config.wal_file_bytes, ..WalOptions::default() };
    let log = Inspection::of(Arc::new(RealVfs), &files.wal, options).ok()?;
    let (vote, last) = (decode::<Vote>(log.vote()?).ok()?, log.last()?);
    let floor = Floor { term: vote.leader_id.term, last: (last.term, last.index) };
    log.check_end(&files.mark()).ok()?.then_some(floor)
}
