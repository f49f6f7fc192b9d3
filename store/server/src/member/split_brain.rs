//! Suspends a sole voter while an unknown leader addresses it by its id or name.
//!
//! The first member of a cluster that grew keeps flags that name only itself. On an emptied or
//! rolled-back directory it runs a second cluster, and only the others' requests show that. They
//! need no more credentials than Raft's messages, so they never stop the member or change its data.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use kijabi_common::tasks;
use kijabi_disk::small;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::takeover::how_to_rejoin;
use crate::base::history_id::HistoryId;
use crate::base::identity::Identity;
use crate::config::{Config, DEFAULT_PEER_URL};
use crate::replication::consensus::MembershipView;
use crate::replication::peer::admit::name_digest;
use crate::replication::peer_service::Claim;
use crate::store::Store;
use crate::store::files::MemberFiles;
use crate::telemetry::logging::Repeats;

const CLAIMS_MAX: usize = 16;
/// How long a founder listens before it serves. A leader calls ten times a second, a candidate twice.
const LISTEN: Duration = Duration::from_secs(1);
/// The same on loopback, where most founders are the stores of tests.
const LISTEN_ON_LOOPBACK: Duration = Duration::from_millis(250);
/// Election timeouts without a call that end a suspension. An election takes fewer.
const SILENCE_TIMEOUTS: u32 = 5;

pub(super) fn queue() -> (mpsc::Sender<Claim>, mpsc::Receiver<Claim>) {
    mpsc::channel(CLAIMS_MAX)
}

/// Suspends and resumes the store during one run.
pub(super) struct Guard {
    store: Store,
    claims: mpsc::Receiver<Claim>,
    /// Exists during a suspension, so that a restart does not end it.
    marker: PathBuf,
    silence: Duration,
    warnings: Repeats<()>,
}

impl Guard {
    pub(super) fn new(store: Store, claims: mpsc::Receiver<Claim>) -> Self {
        let marker = MemberFiles::from_config(store.config()).claimed_marker();
        let silence = store.config().election_timeout * SILENCE_TIMEOUTS;
        Self { store, claims, marker, silence, warnings: Repeats::default() }
    }

    /// Returns once the member may begin to serve.
    pub(super) async fn listen(&mut self) {
        if self.marker.exists() {
            if !self.store.config().force_new_cluster {
                tracing::warn!("this member was suspended when it stopped; listening for calls");
                self.store.set_suspended(true);
                self.wait_for_silence().await;
            }
            self.resume().await;
        } else if let Some(claim) = self.first_leader().await {
            self.suspend(claim).await;
        }
    }

    /// Handles the calls that come later.
    pub(super) async fn watch(mut self) {
        loop {
            let claim = self.next_leader().await;
            self.suspend(claim).await;
        }
    }

    /// Gives a running cluster time to call an empty founder, and to elect a leader if it has none.
    async fn first_leader(&mut self) -> Option<Claim> {
        let (config, identity) = (self.store.config(), self.store.node().identity());
        let is_founder = !identity.joined && config.initial_members().len() == 1;
        let time = listening_time(config).filter(|_| is_founder && self.is_empty())?;
        let first = timeout(time, self.next_claim()).await.ok()?;
        if first.is_from_leader {
            return Some(first);
        }
        timeout(self.silence, self.next_leader()).await.ok()
    }

    /// Only a leader begins a suspension: one forgotten machine must not hold up a store.
    async fn next_leader(&mut self) -> Claim {
        loop {
            let claim = self.next_claim().await;
            if claim.is_from_leader {
                return claim;
            }
        }
    }

    async fn next_claim(&mut self) -> Claim {
        while let Some(claim) = self.claims.recv().await {
            if self.is_contradicted_by(claim) {
                return claim;
            }
        }
        // The member is stopping.
        std::future::pending().await
    }

    /// No membership changes without its sole voter, which thus knows everyone who was ever a member.
    fn is_contradicted_by(&self, claim: Claim) -> bool {
        let (identity, name) = (self.store.node().identity(), &self.store.config().name);
        let membership = MembershipView::current(self.store.router().raft());
        if !membership.voters.iter().eq([&identity.member_id])
            || !is_addressed_to(claim, identity, name, self.is_empty())
        {
            return false;
        }
        let machine = self.store.serializable().read();
        !membership.peers.contains_key(&claim.sender)
            && machine.member(claim.sender.0).is_none()
            && !machine.is_member_removed(claim.sender.0)
    }

    /// Whether no key was ever written.
    fn is_empty(&self) -> bool {
        self.store.serializable().read().revision() <= 1
    }

    /// Returns when the suspension has ended.
    async fn suspend(&mut self, claim: Claim) {
        self.store.set_suspended(true);
        let (marker, sender) = (self.marker.clone(), format!("{:x}", claim.sender));
        let saving = tasks::blocking(move || small::save(&marker, sender.as_bytes()));
        if let Err(error) = saving.await.map_err(io::Error::from).flatten() {
            tracing::warn!(%error, "cannot record the suspension, so a restart would end it");
        }
        self.warn(claim);
        self.wait_for_silence().await;
        self.resume().await;
    }

    /// Any member's call counts here: a cluster that is between two leaders has not gone away.
    async fn wait_for_silence(&mut self) {
        while let Ok(claim) = timeout(self.silence, self.next_claim()).await {
            self.warn(claim);
        }
    }

    async fn resume(&self) {
        let marker = self.marker.clone();
        let removing = tasks::blocking(move || std::fs::remove_file(marker));
        if let Err(error) = removing.await.map_err(io::Error::from).flatten() {
            tracing::warn!(%error, "cannot remove the record of the suspension");
        }
        self.store.set_suspended(false);
        tracing::warn!("the suspension has ended; serving alone");
    }

    fn warn(&self, claim: Claim) {
        if let Some(omitted) = self.warnings.admit(()) {
            let (sender, why) = (format!("{:x}", claim.sender), message(self.store.config()));
            tracing::error!(sender, omitted, "not serving while the sender calls: {why}");
        }
    }
}

/// Whether the call is meant for the member with this identity and name.
///
/// An operator who restores, takes over or forces a cluster abandons the earlier history, whose
/// members may still call. Such a member therefore heeds only the cluster that it has begun.
fn is_addressed_to(claim: Claim, identity: Identity, name: &str, is_empty: bool) -> bool {
    let (local, is_same_cluster) = (identity.history, claim.cluster_id == identity.cluster_id);
    if !local.is_first() {
        return is_same_cluster && local.forced.is_some() && claim.history == Some(local);
    }
    let has_name = match claim.target_name {
        Some(digest) => digest == name_digest(name),
        // A member that was added again has none yet. If ids cannot tell either, an empty store has
        // less to lose by waiting.
        None => is_empty && claim.history.is_some_and(HistoryId::may_be_recovered),
    };
    // A single restored member counts as a first history, but was not founded.
    is_same_cluster || (local.is_founded() && (claim.target == identity.member_id || has_name))
}

/// `None` for a member that is not set up to have peers.
fn listening_time(config: &Config) -> Option<Duration> {
    let is_fixed = |url: &&String| !url.ends_with(":0");
    config.listen_peer_urls.iter().find(is_fixed)?;
    let time = |url: &String| {
        let address = url.split_once("://").map_or("", |(_, address)| address);
        let is_loopback = address.starts_with("localhost:")
            || address.parse::<SocketAddr>().is_ok_and(|it| it.ip().is_loopback());
        if is_loopback { LISTEN_ON_LOOPBACK } else { LISTEN }
    };
    let advertised = config.initial_advertise_peer_urls.iter().filter(is_fixed);
    advertised.filter(|url| *url != DEFAULT_PEER_URL).map(time).max()
}

fn message(config: &Config) -> String {
    format!(
        "this member belongs to a cluster that the data in {} does not know: the directory was \
         emptied, rolled back or not mounted. {} and all members in --initial-cluster. To go on \
         alone instead, start once with --force-new-cluster",
        config.data_dir.display(),
        how_to_rejoin(config)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::history_id::{Lineage, Origin};
    use crate::base::ids::MemberId;

    const OWN: u64 = 1;
    const OTHER: u64 = 2;

    fn founded() -> HistoryId {
        HistoryId::generate(None).or_not_taken_over()
    }

    fn restored() -> HistoryId {
        HistoryId::INITIAL.or_not_taken_over()
    }

    fn claim(cluster_id: u64, target: u64, name: Option<&str>, history: HistoryId) -> Claim {
        Claim {
            sender: MemberId(9),
            cluster_id,
            target: MemberId(target),
            target_name: name.map(name_digest),
            history: Some(history),
            is_from_leader: true,
        }
    }

    fn heeds(history: HistoryId, claim: Claim, is_empty: bool) -> bool {
        let identity =
            Identity { cluster_id: OWN, member_id: MemberId(OWN), joined: false, history };
        is_addressed_to(claim, identity, "own", is_empty)
    }

    #[test]
    fn a_founder_is_addressed_by_either_id_or_its_name() {
        for (cluster_id, target, name, expected) in [
            (OWN, OTHER, "other", true),
            (OTHER, OWN, "other", true),
            (OTHER, OTHER, "own", true),
            (OTHER, OTHER, "other", false),
        ] {
            for (remote, is_empty) in [(founded(), false), (restored(), false), (restored(), true)]
            {
                let claim = claim(cluster_id, target, Some(name), remote);
                assert_eq!(heeds(founded(), claim, is_empty), expected, "{claim:?}");
            }
        }
    }

    #[test]
    fn without_a_name_only_a_recovered_cluster_holds_up_an_empty_store() {
        let nameless = |remote| claim(OTHER, OTHER, None, remote);
        assert!(heeds(founded(), nameless(restored()), true));
        assert!(!heeds(founded(), nameless(restored()), false));
        assert!(!heeds(founded(), nameless(founded()), true));
    }

    #[test]
    fn a_recovered_member_heeds_its_own_cluster_but_not_the_abandoned_one() {
        let origin = Origin { lineage: Lineage::default(), last: (2, 9), cluster_id: OWN };
        let earlier = founded();
        for (local, earlier_id) in
            [(earlier.force(), OWN), (HistoryId::generate(Some(origin)), OWN), (restored(), OTHER)]
        {
            assert!(heeds(local, claim(OWN, OWN, Some("own"), local), false), "{local}");
            assert!(!heeds(local, claim(earlier_id, OWN, Some("own"), earlier), true), "{local}");
        }
    }
}
