//! Stops a sole voter that another cluster counts as its member.
//!
//! The first member of a cluster that grew keeps flags that name only itself. On an emptied
//! directory it founds a second cluster with the same ids, and only the others' requests show that.
//! Anyone can forge those on a port without client certificates, so there they stop nothing: they
//! only make a new, empty store wait for as long as they keep coming.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use kijabi_base::{clock, tasks};
use kijabi_disk::small;
use tokio::sync::mpsc;

use super::start_error::StartCause;
use super::takeover::how_to_rejoin;
use crate::base::fatal::Fatal;
use crate::config::{Config, DEFAULT_PEER_URL};
use crate::replication::consensus::MembershipView;
use crate::replication::peer_service::Claim;
use crate::serve::is_secure;
use crate::store::Store;
use crate::store::files::MemberFiles;
use crate::telemetry::logging::Repeats;

const CLAIMS_MAX: usize = 16;
/// How long a founder listens before it serves. A leader calls ten times a second, a candidate twice.
const LISTEN: Duration = Duration::from_secs(1);
/// The same on loopback, where most founders are the stores of tests.
const LISTEN_ON_LOOPBACK: Duration = Duration::from_millis(250);
/// How long after its start an empty store heeds unauthenticated claims.
const FOUNDING_MS: u64 = 5_000;
/// Election timeouts without such a claim that end the wait. An election is a shorter gap.
const SILENCE_TIMEOUTS: u32 = 3;
/// The silence must also be this many times as long as the calls were.
const SILENCE_FACTOR: u32 = 4;
const SILENCE_MAX: Duration = Duration::from_secs(600);

pub(super) fn queue() -> (mpsc::Sender<Claim>, mpsc::Receiver<Claim>) {
    mpsc::channel(CLAIMS_MAX)
}

/// Refuses a directory that was claimed, also while the others are down, unless the start is forced.
pub(super) fn check_start(config: &Config) -> Result<(), StartCause> {
    let marker = MemberFiles::from_config(config).claimed_marker();
    if !marker.exists() {
        return Ok(());
    }
    if !config.force_new_cluster {
        return Err(StartCause::History(message(config)));
    }
    Ok(std::fs::remove_file(marker)?)
}

/// Weighs the claims of one run.
pub(super) struct Guard {
    store: Store,
    claims: mpsc::Receiver<Claim>,
    warnings: Repeats<()>,
    has_waited: bool,
}

impl Guard {
    pub(super) fn new(store: Store, claims: mpsc::Receiver<Claim>) -> Self {
        Self { store, claims, warnings: Repeats::default(), has_waited: false }
    }

    /// Gives a running cluster time to claim an empty founder before that serves.
    pub(super) async fn listen(&mut self) -> Result<(), StartCause> {
        let (config, identity) = (self.store.config(), self.store.node().identity());
        let is_founder = !identity.joined && config.initial_members().len() == 1;
        let Some(time) = listening_time(config).filter(|_| is_founder && self.is_empty()) else {
            return Ok(());
        };
        match tokio::time::timeout(time, self.next_claim()).await {
            Ok(Some(claim)) if self.is_proof(claim) => {
                return Err(StartCause::History(self.record(claim).await));
            }
            Ok(Some(claim)) => self.wait_for_silence(claim).await,
            _ => {}
        }
        Ok(())
    }

    /// Weighs the calls that come later.
    pub(super) async fn watch(mut self, fatal: Fatal) {
        while let Some(claim) = self.next_claim().await {
            if self.is_proof(claim) {
                return fatal.stop(self.record(claim).await);
            } else if self.is_empty() && (self.has_waited || self.store.now_ms() < FOUNDING_MS) {
                self.wait_for_silence(claim).await;
            } else {
                self.warn(claim, "stop this member if the sender is right");
            }
        }
    }

    async fn next_claim(&mut self) -> Option<Claim> {
        loop {
            let claim = self.claims.recv().await?;
            if self.is_contradicted_by(claim) {
                return Some(claim);
            }
        }
    }

    /// One forgotten machine must not stop a store that is in use; a leader has a quorum.
    fn is_proof(&self, claim: Claim) -> bool {
        authenticates_peers(self.store.config()) && (claim.is_from_leader || self.is_empty())
    }

    /// Suspends the store until the calls have ended. A stray call costs seconds, while a cluster
    /// that has called for minutes may restart, or replace this member, without a split.
    async fn wait_for_silence(&mut self, first: Claim) {
        let shortest = self.store.config().election_timeout * SILENCE_TIMEOUTS;
        let (since, mut next) = (clock::now(), Some(first));
        self.has_waited = true;
        self.store.set_suspended(true);
        while let Some(claim) = next {
            self.warn(
                claim,
                "not serving while the sender calls, and for up to ten minutes more; \
                 stop this member if it is right",
            );
            let silence = (since.elapsed() * SILENCE_FACTOR).min(SILENCE_MAX).max(shortest);
            next = tokio::time::timeout(silence, self.next_claim()).await.ok().flatten();
        }
        self.store.set_suspended(false);
        tracing::warn!("the calls of the other cluster have ended; serving alone");
    }

    fn warn(&self, claim: Claim, advice: &str) {
        if let Some(omitted) = self.warnings.admit(()) {
            let (sender, why) = (format!("{:x}", claim.sender), message(self.store.config()));
            tracing::error!(sender, omitted, "{advice}: {why}");
        }
    }

    /// No membership changes without its sole voter, which thus knows everyone who was ever a member.
    fn is_contradicted_by(&self, Claim { sender, history, has_same_ids, .. }: Claim) -> bool {
        let local = self.store.node().identity().history;
        if !(has_same_ids || (local.is_founded() && self.is_empty())) {
            return false;
        }
        // After a takeover or a forced start, calls from the abandoned history are expected.
        let is_unexpected = local.is_first() || (local.forced.is_some() && history == Some(local));
        let membership = MembershipView::current(self.store.router().raft());
        let machine = self.store.serializable().read();
        is_unexpected
            && membership.voters.iter().eq([&self.store.member_id()])
            && !membership.peers.contains_key(&sender)
            && machine.member(sender.0).is_none()
            && !machine.is_member_removed(sender.0)
    }

    /// Whether no key was ever written.
    fn is_empty(&self) -> bool {
        self.store.serializable().read().revision() <= 1
    }

    /// Keeps the finding for later starts, and returns the reason to stop.
    async fn record(&self, claim: Claim) -> String {
        let marker = MemberFiles::from_config(self.store.config()).claimed_marker();
        let sender = format!("{:x}", claim.sender);
        tracing::warn!(sender, "a member of another cluster counts this one as its peer");
        let saving = tasks::blocking(move || small::save(&marker, sender.as_bytes()));
        if let Err(error) = saving.await.map_err(io::Error::from).flatten() {
            tracing::warn!(%error, "cannot record that this member was claimed");
        }
        message(self.store.config())
    }
}

/// Whether every peer listener demands a client certificate.
fn authenticates_peers(config: &Config) -> bool {
    config.peer_tls.trusted_ca_file.is_some()
        && config.listen_peer_urls.iter().all(|url| is_secure(url))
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
