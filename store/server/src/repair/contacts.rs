//! The file `member/peers`: who this member is and where the other voters are, for when the files
//! that say so are damaged. It is written anew at a start if it is damaged itself.

use std::path::PathBuf;

use kijabi_base::tasks;
use kijabi_disk::small;
use tokio::sync::watch;

use crate::files::Files;
use crate::identity::Identity;
use crate::replication::consensus::{Raft, Roster};

#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Contacts {
    pub(crate) identity: Identity,
    /// The peer URLs of the other voters.
    pub(crate) urls: Vec<String>,
}

fn path(files: &Files) -> PathBuf {
    files.member.join("peers")
}

impl Contacts {
    /// Whether the file is there, even damaged: then a member has run here.
    pub(crate) fn exist(files: &Files) -> bool {
        path(files).exists()
    }

    pub(crate) fn load(files: &Files) -> Option<Self> {
        serde_json::from_slice(&small::load(&path(files)).ok()??).ok()
    }

    /// Writes the file if it differs from what Raft knows.
    pub(crate) async fn update(files: &Files, identity: Identity, raft: &Raft) {
        let seen = Roster::look(raft);
        let others = seen.voters.iter().filter(|id| **id != identity.member_id);
        let urls = others.filter_map(|id| seen.peers.get(id)).flat_map(|it| it.peer_urls.clone());
        let (files, now) = (files.clone(), Self { identity, urls: urls.collect() });
        let saving = tasks::blocking(move || {
            if Self::load(&files).as_ref() == Some(&now) {
                return Ok(());
            }
            small::save(&path(&files), &serde_json::to_vec(&now)?)
        });
        if let Ok(Err(error)) = saving.await {
            tracing::warn!(%error, "cannot note the other members' addresses");
        }
    }

    /// Keeps the file current. Ends with Raft.
    pub(crate) async fn keep(
        files: Files,
        identity: Identity,
        raft: Raft,
        mut changes: watch::Receiver<()>,
    ) {
        while changes.changed().await.is_ok() {
            Self::update(&files, identity, &raft).await;
        }
    }
}
