//! The file `member/peers`: a copy of the identity and the other voters' URLs, for when the primary
//! files are damaged. If it is damaged itself, it is rewritten at startup.

use std::path::PathBuf;

use kijabi_common::tasks;
use kijabi_disk::small;
use tokio::sync::watch;

use crate::base::identity::Identity;
use crate::replication::consensus::{MembershipView, Raft};
use crate::store::files::MemberFiles;

#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct PeersFile {
    pub(crate) identity: Identity,
    /// The peer URLs of the other voters.
    pub(crate) urls: Vec<String>,
    /// The version that wrote the file; empty up to 0.5.0.
    #[serde(default)]
    pub(crate) release: String,
}

fn path(files: &MemberFiles) -> PathBuf {
    files.member.join("peers")
}

impl PeersFile {
    /// Whether the file exists, even damaged, which shows that a member has run here.
    pub(crate) fn exists(files: &MemberFiles) -> bool {
        path(files).exists()
    }

    pub(crate) fn load(files: &MemberFiles) -> Option<Self> {
        serde_json::from_slice(&small::load(&path(files)).ok()??).ok()
    }

    /// Writes the file if it differs from what Raft knows.
    pub(crate) async fn update(files: &MemberFiles, identity: Identity, raft: &Raft) {
        let membership = MembershipView::current(raft);
        let others = membership.voters.iter().filter(|id| **id != identity.member_id);
        let urls =
            others.filter_map(|id| membership.peers.get(id)).flat_map(|it| it.peer_urls.clone());
        let files = files.clone();
        let release = kijabi_common::release::OWN.to_owned();
        let current = Self { identity, urls: urls.collect(), release };
        let saving = tasks::blocking(move || {
            if Self::load(&files).as_ref() == Some(&current) {
                return Ok(());
            }
            small::save(&path(&files), &serde_json::to_vec(&current)?)
        });
        if let Ok(Err(error)) = saving.await {
            tracing::warn!(%error, "cannot note the other members' addresses");
        }
    }

    /// Keeps the file current until Raft stops.
    pub(crate) async fn keep_updated(
        files: MemberFiles,
        identity: Identity,
        raft: Raft,
        mut changes: watch::Receiver<()>,
    ) {
        while changes.changed().await.is_ok() {
            Self::update(&files, identity, &raft).await;
        }
    }
}
