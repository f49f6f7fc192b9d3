//! Leader election with a Lease, as in client-go: at most one holder acts at a time.
//!
//! Clocks differ between machines, so expiry is measured from when *we* last saw the Lease change,
//! never from its timestamps. A holder counts from when it *sent* a renewal, since others may have
//! seen it that early. The duration may change with each renewal, but a write never moves the
//! expiry before the one that the holder relies on, because its response may be lost.

mod pace;

use std::future::Future;
use std::time::Duration;

use futures::FutureExt as _;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use kijabi_common::clock::{self, Instant};
use kijabi_common::tasks::Shutdown;
use kijabi_common::{panics, supervisor};
use kube::api::{Api, GetParams, PostParams};
use kube::{Client, Resource as _};

use self::pace::Latency;
pub use self::pace::Pace;
use crate::time::now_micro;

/// How long a Lease stays valid without renewal.
pub const LEASE_DURATION: Duration = Duration::from_secs(15);
/// The deadline for all attempts at one renewal.
pub(crate) const RENEW_DEADLINE: Duration = Duration::from_secs(10);
/// The wait between two attempts.
pub(crate) const RETRY_PERIOD: Duration = Duration::from_secs(2);
/// How long to keep trying to release the Lease. The API endpoint may be failing over, as when this
/// machine's own API server is shutting down.
const RELEASE_MAX: Duration = Duration::from_secs(3);
/// The wait between attempts to release it.
const RELEASE_PAUSE: Duration = Duration::from_millis(100);

/// A Lease and this candidate's identity.
#[derive(Clone)]
pub struct Election {
    /// The API client.
    pub client: Client,
    /// The Lease's namespace.
    pub namespace: &'static str,
    /// The Lease's name.
    pub name: &'static str,
    /// What we write as `holderIdentity`.
    pub identity: String,
}

/// The action that the observed Lease calls for.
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
    /// We hold the Lease.
    Held(Grant),
    /// Another candidate holds it.
    Taken,
    /// The read or write failed.
    Failed,
}

/// A successful write of the Lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Grant {
    sent: Instant,
    duration: Duration,
}

/// What a candidate keeps between attempts.
#[derive(Debug, Default)]
struct Candidate {
    pace: Pace,
    observed: Observation,
    latency: Latency,
    /// The Lease as the last attempt wrote it.
    written: Option<Lease>,
    /// Whether the last attempt found another holder.
    is_waiting: bool,
}

/// The last observed Lease, and when it was first seen in that state.
#[derive(Debug, Default)]
struct Observation {
    seen: Option<(LeaseSpec, Instant)>,
}

impl Observation {
    /// Records the observation and decides what to do. Does no I/O.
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

impl Election {
    /// Runs `lead` during each term of leadership, until `shutdown`. `lead` must return when its
    /// own shutdown signal reports the loss of the Lease; it is dropped at the latest when another
    /// candidate could take over.
    pub async fn run<F, Fut>(&self, pace: Pace, shutdown: &Shutdown, mut lead: F)
    where
        F: FnMut(Shutdown) -> Fut,
        Fut: Future<Output = ()>,
    {
        let mut own = Candidate { pace, ..Candidate::default() };
        while !shutdown.is_triggered() {
            crate::metrics::leads(self.name, false);
            let Attempt::Held(grant) = self.attempt(&mut own, LEASE_DURATION).await else {
                pause(shutdown, jittered(own.pace.retry())).await;
                continue;
            };
            own.latency.note(grant.sent.elapsed());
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
            self.lead_from(grant, &mut own, &term, leading).await;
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
        grant: Grant,
        own: &mut Candidate,
        term: &Shutdown,
        leading: impl Future<Output = ()>,
    ) {
        tokio::pin!(leading);
        let last = tokio::select! {
            last = self.renew_loop(grant, own, term) => last,
            () = &mut leading => return term.trigger(),
        };
        term.trigger();
        if tokio::time::timeout_at(last.sent + last.duration, leading).await.is_err() {
            tracing::error!(
                lease = self.name,
                "the leader's tasks did not stop in time and were canceled"
            );
        }
    }

    /// Renews until the Lease is lost or `term` ends. Returns the last renewal.
    async fn renew_loop(&self, mut last: Grant, own: &mut Candidate, term: &Shutdown) -> Grant {
        loop {
            let due = own.pace.next_renewal(last.sent);
            // One deadline over all attempts. The last fifth is for the holder's work to stop.
            let deadline = last.sent + last.duration * 4 / 5;
            let renewed = tokio::select! {
                renewed = tokio::time::timeout_at(deadline, self.renew(own, due)) => renewed,
                () = term.wait() => return last,
            };
            own.latency.note(due.elapsed());
            match renewed {
                Ok(Some(grant)) => last = grant,
                Ok(None) | Err(_) => return last,
            }
        }
    }

    /// Retries until a renewal succeeds; `None` if another candidate holds the Lease.
    async fn renew(&self, own: &mut Candidate, due: Instant) -> Option<Grant> {
        tokio::time::sleep_until(due).await;
        loop {
            own.latency.note(due.elapsed());
            let duration = own.pace.duration(&own.latency);
            match self.attempt(own, duration).await {
                Attempt::Held(grant) => return Some(grant),
                Attempt::Taken => return None,
                Attempt::Failed => tokio::time::sleep(own.pace.retry()).await,
            }
        }
    }

    /// Reads the Lease, and acquires or renews it if allowed.
    async fn attempt(&self, own: &mut Candidate, duration: Duration) -> Attempt {
        match tokio::time::timeout(RENEW_DEADLINE, self.try_attempt(own, duration)).await {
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

    async fn try_attempt(&self, own: &mut Candidate, duration: Duration) -> kube::Result<Attempt> {
        let api: Api<Lease> = Api::namespaced(self.client.clone(), self.namespace);
        // An outdated copy is safe, because the write names its version. The API server's cache also
        // answers while the store elects a leader, so that time counts towards the expiry.
        let lease = match (own.written.take(), std::mem::take(&mut own.is_waiting)) {
            (Some(lease), _) if own.pace.is_quick() => Some(lease),
            (_, true) if own.pace.is_quick() => {
                Some(api.get_with(self.name, &GetParams::any()).await?)
            }
            _ => api.get_opt(self.name).await?,
        };
        let spec = lease.as_ref().map(|lease| lease.spec.clone().unwrap_or_default());
        let sent = clock::now();
        let counted_on = own.pace.expiry.borrow().saturating_duration_since(sent);
        let seconds = Some(duration.max(counted_on).as_millis().div_ceil(1_000) as i32);
        let written = match own.observed.decide(spec.as_ref(), &self.identity, sent) {
            Decision::Wait => {
                own.is_waiting = true;
                return Ok(Attempt::Taken);
            }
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
                    LeaseSpec {
                        renew_time: Some(now_micro()),
                        lease_duration_seconds: seconds,
                        ..old
                    }
                } else {
                    let changes = old.lease_transitions.unwrap_or(0) + 1;
                    self.claim(old, changes)
                });
                api.replace(self.name, &PostParams::default(), &lease).await?
            }
        };
        own.observed.seen = written.spec.clone().map(|spec| (spec, clock::now()));
        own.written = Some(written);
        own.pace.expiry.send_replace(sent + duration);
        Ok(Attempt::Held(Grant { sent, duration }))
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

    /// Releases the Lease so that the next leader need not wait for it to expire.
    async fn release(&self) {
        let giving_back = async {
            while let Err(error) = self.try_release().await {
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

    async fn try_release(&self) -> kube::Result<()> {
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

/// Up to 20 % longer, so that candidates do not retry in step (client-go's jitter factor).
fn jittered(wait: Duration) -> Duration {
    kijabi_common::backoff::jitter(wait, 1.0..1.2)
}

#[cfg(test)]
mod tests;
