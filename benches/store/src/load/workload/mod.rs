//! The single loads: the requests that their clients send.
//!
//! All randomness comes from the seeded generator, so that two servers get the same load.

mod catch_up;
mod events;
mod idle;
mod keys;
mod kubernetes;
mod lease;
mod range;
mod watch;
mod write;

use std::sync::Arc;

use futures::future::BoxFuture;
use kijabi_common::clock::Instant;
use rand::rngs::SmallRng;

use super::args::{Common, Workload};
use super::guest::Guest;
use super::report::Extra;
use super::session::Session;
use super::usage::Usage;
use super::wire::{Messages, Method};
use super::worker::Role;

use keys::Keys;
pub(super) use lease::revokers;

/// A load.
pub(super) trait Load: Send + Sync {
    /// Writes the data that the load needs, before the measurement.
    fn prepare<'a>(&'a self, _session: &'a Session) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// The clients that only watch.
    fn watchers(&self) -> Vec<(Role, Box<dyn Client>)> {
        Vec::new()
    }

    /// Whether all watches have been created.
    fn ready(&self) -> bool {
        true
    }

    /// One client; none if the load needs none.
    fn client(&self, number: usize) -> Option<Box<dyn Client>>;

    /// Called at the end of the warm-up.
    fn on_measurement_start(&self) {}

    /// Called at the end of the measurement.
    fn on_deadline(&self) {}

    /// Called after the last operation; may wait for outstanding events.
    fn drain(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// The secondary measurement, given the server's usage before preparation and at the end.
    fn extra(&self, _before: &Usage, _after: &Usage) -> Option<Extra> {
        None
    }
}

/// Whether an operation is over.
pub(super) enum Step {
    /// When the call ends, or with a later message.
    More,
    /// With this message.
    Done,
}

/// One client of a load.
pub(super) trait Client: Send {
    /// Writes the next request; none if there is nothing more to do.
    fn request(&mut self, rng: &mut SmallRng, messages: &mut Messages<'_>) -> Option<Method>;

    /// Takes a message of the response.
    fn message(&mut self, _bytes: &[u8], _now: Instant) -> anyhow::Result<Step> {
        Ok(Step::More)
    }
}

/// The implementation of a load.
pub(super) fn of(workload: &Workload, common: &Common, guest: Option<&Guest>) -> Arc<dyn Load> {
    let (prefix, leases) = guest.map(|it| (&*it.prefix, it.leases.clone())).unwrap_or_default();
    let keys = Keys::new(common, prefix);
    match workload {
        Workload::Put => Arc::new(write::Put(keys)),
        Workload::Txn => Arc::new(write::CompareAndPut::new(keys, common)),
        Workload::Range(args) => Arc::new(range::Read::new(keys, args.clone())),
        Workload::Mixed(args) => Arc::new(range::Mixed::new(keys, args.reads)),
        Workload::WatchFanout(args) | Workload::WatchLatency(args) => {
            Arc::new(watch::Fanout::new(keys, args.clone()))
        }
        Workload::WatchIdle(args) => Arc::new(idle::Idle::new(args.clone())),
        Workload::WatchBehind(args) => Arc::new(catch_up::Behind::new(keys, args.clone())),
        Workload::LeaseGrant => Arc::new(lease::Grant(leases)),
        Workload::LeaseKeepAlive => Arc::new(lease::KeepAlive(leases)),
        Workload::Kubernetes(args) => {
            Arc::new(kubernetes::Cluster::new(args.clone(), common, prefix))
        }
    }
}
