//! Settles a member's history before its files are opened, and ends a member whose cluster has gone
//! on with another one.
//!
//! Safety does not depend on this: peer requests of another history are refused anyway. So a member
//! gives up only before a majority that has a leader.

use std::time::Duration;

use futures::StreamExt as _;
use kijabi_base::tasks;
use kijabi_disk::lock::DataDir;

use super::cause::Cause;
use super::opened;
use crate::config::Config;
use crate::fatal::Fatal;
use crate::files::Files;
use crate::history::{History, Origin};
use crate::identity::{self, Identity};
use crate::ports::Ports;
use crate::repair;
use crate::replication::peer::connect::{self, Dial};
use crate::replication::peer::report::{self, Running};
use crate::store::Store;
use crate::takeover::{self, how_to_rejoin};

/// Between two rounds of questions of a member without a leader.
const INTERVAL: Duration = Duration::from_secs(1);
/// The same for a member without an id.
const LEARN_INTERVAL: Duration = Duration::from_secs(5);

/// Completes the id in the member's identity. A directory that is refused stays as it was.
pub(super) async fn settle(config: &Config) -> Result<(), Cause> {
    let files = Files::of(config);
    // Opening the directory reports what is wrong with it.
    let Ok(Some(identity)) = identity::load(&files.member) else { return Ok(()) };
    if let Some(log) = takeover::restored::pending(config, identity)? {
        let lock = DataDir::open(&files.data)?;
        let ports = Ports::bind(config).await?.without_members();
        let founding = takeover::restored::found(config, identity, log, lock);
        let founded = ports.answering_probes(config, None, Box::pin(founding)).await;
        return founded.map_err(|why| Cause::History(why.to_string()));
    }
    let mut history = identity.history.or_origin(Origin::load(&files.data));
    if !identity.joined && !history.is_refounded() && Origin::is_absent(&files.data) {
        history = history.or_not_taken_over();
    }
    // One that an earlier version has joined to the cluster was not told the id.
    if history.is_refounded() || (identity.joined && history == History::default()) {
        let (own, dial) = (history, opened::dial(config, connect::local_address(config))?);
        let has_news = |it: &Running| {
            own.is_unrelated(it.history())
                || (own.or(it.history()) != own && it.has_started(identity.member_id).is_some())
        };
        match majority(config, &dial, has_news).await {
            Some(theirs) if own.is_unrelated(theirs) => {
                return Err(Cause::History(refusal(config, own, theirs)));
            }
            theirs => history = own.or(theirs.unwrap_or_default()),
        }
    }
    if history != identity.history {
        let _locked = DataDir::open(&files.data)?;
        identity::save(&files.member, Identity { history, ..identity })?;
    }
    Ok(())
}

/// Stops a member that started before the majority did, or was cut off from it.
pub(super) async fn watch(store: Store, dial: Dial, fatal: Fatal) {
    let (own, config) = (store.node().identity.history, store.config());
    if own == History::default() {
        return learn(&store, &dial).await;
    }
    loop {
        tokio::time::sleep(INTERVAL).await;
        if store.standing().leader == 0
            && let Some(theirs) = majority(config, &dial, |it| own.is_unrelated(it.history())).await
        {
            return fatal.stop(refusal(config, own, theirs));
        }
    }
}

/// A member that was upgraded before those who know the id saves it for its next start. By then a
/// majority's word would not show that they share its log.
async fn learn(store: &Store, dial: &Dial) {
    let (identity, config) = (store.node().identity, store.config());
    let history = loop {
        tokio::time::sleep(LEARN_INTERVAL).await;
        if store.standing().leader != 0
            && let Some(theirs) = majority(config, dial, |_| true).await
            && theirs != History::default()
        {
            break theirs;
        }
    };
    let directory = Files::of(config).member;
    let saving =
        tasks::blocking(move || identity::save(&directory, Identity { history, ..identity }));
    if let Ok(Err(error)) = saving.await {
        tracing::warn!(%error, "cannot save the id of this member's history");
    }
}

/// The history of those other voters that have a leader and that `counts`, if they are a majority.
async fn majority(
    config: &Config,
    dial: &Dial,
    counts: impl Fn(&Running) -> bool,
) -> Option<History> {
    let urls = repair::contacts(config)?.urls;
    let (needed, mut open, mut reports) = (urls.len().div_ceil(2) + 1, urls.len(), Vec::new());
    let mut answers = report::ask_all(dial, &urls, 2 * config.election_timeout);
    while reports.len() < needed {
        if reports.len() + open < needed {
            return None;
        }
        open -= 1;
        let answer = answers.next().await?;
        reports.extend(answer.filter(|it| it.has_leader && counts(it)));
    }
    report::common_history(&reports)
}

fn refusal(config: &Config, own: History, theirs: History) -> String {
    format!(
        "the data in {} is of another history ({own}) than the majority's ({theirs}): the cluster was \
         taken over from etcd or restored again without this member. {}",
        config.data_dir.display(),
        how_to_rejoin(config)
    )
}
