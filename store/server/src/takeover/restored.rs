//! Gives members that were restored separately one id of their history, at their first start.
//!
//! Each restore of one snapshot gives the same ids, so a machine of an earlier restore would pass
//! for a member with a longer log. The members hold a takeover's election, with equal logs, and the
//! winner draws the id.

use std::io;
use std::sync::Arc;

use kijabi_disk::lock::DataDir;
use kijabi_disk::small;
use tower::BoxError;

use super::election::Answer;
use super::peers::Exchange;
use super::{Takeover, VOTE_FILE};
use crate::backup::origin::{Log, RESTORED_FILE, Report};
use crate::config::Config;
use crate::files::Files;
use crate::history::{History, Origin};
use crate::identity::{self, Identity};
use crate::repair::Contacts;

/// What the member takes into the election, if that is still to be held.
pub(crate) fn pending(config: &Config, identity: Identity) -> io::Result<Option<Log>> {
    let files = Files::of(config);
    // An earlier version may have run it, which leaves the file.
    if identity.history != History::FIRST || Contacts::exist(&files) || config.force_new_cluster {
        return Ok(None);
    }
    let bytes = small::load(&files.member.join(RESTORED_FILE))?;
    Ok(bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose()?)
}

/// Waits for a majority as long as it takes, and saves the id.
pub(crate) async fn found(
    config: &Config,
    identity: Identity,
    log: Log,
    lock: DataDir,
) -> Result<(), BoxError> {
    let (dir, exchange) = (Files::of(config).member, Exchange::open(config).await?);
    let vote_file = dir.join(VOTE_FILE);
    let this =
        Arc::new(Takeover { config: config.clone(), log, etcd: None, vote_file, _lock: lock });
    let history = match this.elect(&exchange).await? {
        Some((_, theirs)) => History { origin: None, ..theirs },
        None => History::found(None),
    };
    this.on_disk(move |it| {
        identity::save(&dir, Identity { history, ..identity })?;
        let _ = std::fs::remove_file(&it.vote_file);
        Ok(std::fs::remove_file(dir.join(RESTORED_FILE))?)
    })
    .await?;
    exchange.close().await;
    Ok(())
}

/// Puts an answer into the election's terms. Whatever was not restored from the same data has other
/// member ids and can do no harm, so it counts as absent.
pub(super) fn translate(own: &Log, answer: &mut Answer) {
    match answer {
        Answer::Silent(_) => {}
        Answer::Report(Report::Waiting { log, .. }) if log.lineage == own.lineage => {}
        Answer::Report(Report::Running(it)) if it.has_started(own.member_id).is_some() => {
            let Log { lineage, last, .. } = *own;
            it.history_id.origin = None;
            it.origin = Some(Origin { lineage, last, cluster_id: lineage.cluster_id });
        }
        _ => *answer = Answer::Silent("what runs there was not restored from the same data".into()),
    }
}
