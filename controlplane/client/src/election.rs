//! Leader election by a Lease, as client-go does it: at most one holder acts at a time.
//!
//! Owns: when to take, renew and give up the Lease. Must not know: what the leader does. Expiry is
//! measured from when *we* last saw the Lease change, never by the timestamps in it, since clocks
//! differ between machines. For the same reason a holder counts its own time from when it *sent* a
//! renewal: others may have seen it as early as that.

use std::future::Future;
use std::time::Duration;

use futures::FutureExt as _;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use kijabi_common::clock::{self, Instant};
use kijabi_common::tasks::Shutdown;
use kijabi_common::{panics, supervisor};
use kube::api::{Api, PostParams};
use kube::{Client, Resource as _};

use crate::time::now_micro;

/// How long a Lease nobody renewed stays its holder's.
pub const LEASE_DURATION: Duration = Duration::from_secs(15);
/// All attempts at one renewal together get so long.
pub const RENEW_DEADLINE: Duration = Duration::from_secs(10);
/// The wait between two attempts.
pub const RETRY_PERIOD: Duration = Duration::from_secs(2);
/// How long a Lease is tried to be given back. The way to the API may be changing just then, as when
/// the machine's own API server is what ends.
const RELEASE_MAX: Duration = Duration::from_secs(3);
/// The wait between two tries of that.
const RELEASE_PAUSE: Duration = Duration::from_millis(100);
/// How long after a renewal was sent the holder may act. What is left of [`LEASE_DURATION`] is for
/// its work to stop.
const TENURE: Duration = RETRY_PERIOD.saturating_add(RENEW_DEADLINE);

/// Which Lease, and who we are.
#[derive(Clone)]
pub struct Election {
    /// The client to reach the API with.
    pub client: Client,
    /// The Lease's namespace.
    pub namespace: &'static str,
    /// The Lease's name.
    pub name: &'static str,
    /// What we write as `holderIdentity`.
    pub identity: String,
}

/// What a look at the Lease tells us to do.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Decision {
    Create,
    Renew,
    Take,
    Wait,
}

/// How an attempt to hold the Lease ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    /// It is ours, by a write that was sent at this time.
    Held(Instant),
    /// It is another's.
    Taken,
    /// It could not be told or written.
    Failed,
}

/// The Lease as last seen, and when we saw it so.
#[derive(Debug, Default)]
struct Observation {
    seen: Option<(LeaseSpec, Instant)>,
}

impl Observation {
    /// Notes the Lease and decides. Pure but for what it remembers.
    fn decide(&mut self, lease: Option<&LeaseSpec>, identity: &str, now: Instant) -> Decision {
        let Some(spec) = lease else {
            self.seen = None;
            return Decision::Create;
        };
        let holder = spec.holder_identity.as_deref().unwrap_or_default();
        let since = match &self.seen {
            Some((seen, since)) if seen == spec => *since,
            _ => {
                self.seen = Some((spec.clone(), now));
                now
            }
        };
        let seconds = spec.lease_duration_seconds.unwrap_or(0).max(0) as u64;
        if holder == identity {
            Decision::Renew
        } else if holder.is_empty() || since + Duration::from_secs(seconds) <= now {
            Decision::Take
        } else {
            Decision::Wait
        }
    }
}

impl std::fmt::Debug for Election {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Election")
            .field("lease", &self.name)
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

// === impl Election ===

impl Election {
    /// Waits for leadership and runs `lead` while it lasts, again and again, until `shutdown`.
    /// `lead` gets a shutdown that is triggered when the Lease is lost, and must end on it; at the
    /// latest when another may take the Lease it is dropped.
    pub async fn run<F, Fut>(&self, shutdown: &Shutdown, mut lead: F)
    where
        F: FnMut(Shutdown) -> Fut,
        Fut: Future<Output = ()>,
    {
        let mut observed = Observation::default();
        while !shutdown.is_triggered() {
            crate::metrics::leads(self.name, false);
            let Attempt::Held(since) = self.attempt(&mut observed).await else {
                pause(shutdown, jittered(RETRY_PERIOD)).await;
                continue;
            };
            tracing::info!(lease = self.name, identity = %self.identity, "became leader");
            crate::metrics::leads(self.name, true);
            let term = shutdown.child();
            // After a panic the role is shut down, and the Lease released like at any other stop.
            let leading = panics::catch_async(self.name, lead(term.clone()));
            let leading = leading.map(|ended| {
                if let Err(panic) = ended {
                    supervisor::fail(panic);
                }
            });
            self.lead_from(since, &mut observed, &term, leading).await;
            if shutdown.is_triggered() {
                tracing::info!(lease = self.name, "no longer leader");
                self.release().await;
            } else {
                tracing::warn!(lease = self.name, "no longer leader");
            }
        }
    }

    /// Runs `leading` until it ends or the Lease is lost. Afterwards nothing of it runs.
    async fn lead_from(
        &self,
        since: Instant,
        observed: &mut Observation,
        term: &Shutdown,
        leading: impl Future<Output = ()>,
    ) {
        tokio::pin!(leading);
        let held_since = tokio::select! {
            held_since = self.keep(since, observed, term) => held_since,
            () = &mut leading => return term.trigger(),
        };
        term.trigger();
        if tokio::time::timeout_at(held_since + LEASE_DURATION, leading).await.is_err() {
            tracing::error!(
                lease = self.name,
                "the leader's tasks did not stop in time and were canceled"
            );
        }
    }

    /// Renews until the Lease is lost or `term` ends. The answer is when the last renewal was sent.
    async fn keep(
        &self,
        mut since: Instant,
        observed: &mut Observation,
        term: &Shutdown,
    ) -> Instant {
        loop {
            // One deadline over all attempts, whatever any of them waits for.
            let renewing = tokio::time::timeout_at(since + TENURE, self.renew(observed));
            let renewed = tokio::select! {
                renewed = renewing => renewed,
                () = term.wait() => return since,
            };
            match renewed {
                Ok(Some(sent)) => since = sent,
                Ok(None) | Err(_) => return since,
            }
        }
    }

    /// Tries until a renewal succeeds; `None` if the Lease is another's.
    async fn renew(&self, observed: &mut Observation) -> Option<Instant> {
        loop {
            tokio::time::sleep(RETRY_PERIOD).await;
            match self.attempt(observed).await {
                Attempt::Held(sent) => return Some(sent),
                Attempt::Taken => return None,
                Attempt::Failed => {}
            }
        }
    }

    /// One look and, if it is ours to take or renew, one write.
    async fn attempt(&self, observed: &mut Observation) -> Attempt {
        match tokio::time::timeout(RENEW_DEADLINE, self.try_attempt(observed)).await {
            Ok(Ok(attempt)) => attempt,
            Err(_) => Attempt::Failed,
            Ok(Err(kube::Error::Api(status))) => {
                tracing::debug!(
                    lease = self.name,
                    error = status.message,
                    "the Lease was not acquired"
                );
                Attempt::Failed
            }
            Ok(Err(error)) => {
                tracing::debug!(lease = self.name, %error, "could not reach the lease");
                Attempt::Failed
            }
        }
    }

    async fn try_attempt(&self, observed: &mut Observation) -> kube::Result<Attempt> {
        let api: Api<Lease> = Api::namespaced(self.client.clone(), self.namespace);
        let lease = api.get_opt(self.name).await?;
        let spec = lease.as_ref().map(|lease| lease.spec.clone().unwrap_or_default());
        let sent = clock::now();
        let written = match observed.decide(spec.as_ref(), &self.identity, sent) {
            Decision::Wait => return Ok(Attempt::Taken),
            Decision::Create => {
                let mut lease = Lease::default();
                lease.meta_mut().name = Some(self.name.to_owned());
                lease.meta_mut().namespace = Some(self.namespace.to_owned());
                lease.spec = Some(self.claim(LeaseSpec::default(), 0));
                api.create(&PostParams::default(), &lease).await?
            }
            decision => {
                let mut lease = lease.unwrap_or_default();
                let old = spec.unwrap_or_default();
                lease.spec = Some(if decision == Decision::Renew {
                    LeaseSpec { renew_time: Some(now_micro()), ..old }
                } else {
                    let changes = old.lease_transitions.unwrap_or(0) + 1;
                    self.claim(old, changes)
                });
                api.replace(self.name, &PostParams::default(), &lease).await?
            }
        };
        observed.seen = written.spec.map(|spec| (spec, clock::now()));
        Ok(Attempt::Held(sent))
    }

    fn claim(&self, old: LeaseSpec, transitions: i32) -> LeaseSpec {
        LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: Some(LEASE_DURATION.as_secs() as i32),
            acquire_time: Some(now_micro()),
            renew_time: Some(now_micro()),
            lease_transitions: Some(transitions),
            ..old
        }
    }

    /// Gives the Lease back so that the next leader need not wait for it to expire.
    async fn release(&self) {
        let giving_back = async {
            while let Err(error) = self.give_back().await {
                tracing::debug!(lease = self.name, %error, "could not release the lease yet");
                tokio::time::sleep(RELEASE_PAUSE).await;
            }
        };
        if tokio::time::timeout(RELEASE_MAX, giving_back).await.is_err() {
            tracing::warn!(
                lease = self.name,
                "cannot release the Lease; other candidates wait until it expires"
            );
        }
    }

    async fn give_back(&self) -> kube::Result<()> {
        let api: Api<Lease> = Api::namespaced(self.client.clone(), self.namespace);
        let mut lease = api.get(self.name).await?;
        let ours = lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_deref());
        if ours == Some(self.identity.as_str()) {
            let spec = lease.spec.get_or_insert_default();
            spec.holder_identity = Some(String::new());
            spec.lease_duration_seconds = Some(1);
            spec.renew_time = Some(now_micro());
            api.replace(self.name, &PostParams::default(), &lease).await?;
        }
        Ok(())
    }
}

async fn pause(shutdown: &Shutdown, wait: Duration) {
    tokio::select! {
        () = shutdown.wait() => {}
        () = tokio::time::sleep(wait) => {}
    }
}

/// Up to 20 % longer, so that candidates do not march in step (client-go's jitter factor).
fn jittered(wait: Duration) -> Duration {
    kijabi_common::backoff::jitter(wait, 1.0..1.2)
}

#[cfg(test)]
mod tests;
