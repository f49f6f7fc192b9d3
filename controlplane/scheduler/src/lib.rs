//! The scheduler, which assigns pods to nodes as an ordinary API client.
//!
//! Scheduling cycles take microseconds and run one at a time under a single lock. Only API
//! requests, such as bindings, run concurrently.

mod advice;
mod affinity;
mod budgets;
pub mod check;
pub mod cluster;
mod config;
mod devices;
mod eligible;
mod errors;
mod extender;
pub mod framework;
mod groups;
mod hints;
mod images;
mod limits;
mod metrics;
pub mod node;
pub mod plugins;
pub mod pod;
mod pod_api;
mod pod_counts;
mod prebind;
mod preemption;
mod profile;
mod queue;
mod resource_claims;
mod resources;
mod run;
mod schedule;
mod state;
mod storage;
#[cfg(test)]
mod testing;
mod topology;
mod volumes;
mod watch;
mod watched_pod;

use std::sync::Arc;

use kijabi_client::election::{Election, Pace};
use kijabi_common::tasks::Shutdown;

pub use self::config::Config;
use self::extender::Extender;

/// What the scheduler needs to run.
#[derive(Clone)]
pub struct Options {
    /// The API client.
    pub client: kube::Client,
    /// The identity for leader election, unique among schedulers.
    pub identity: String,
    /// Profiles, extenders and leader election.
    pub config: Config,
    /// The timing of the leader election.
    pub pace: Pace,
}

/// Why the scheduler could not run.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The identity is empty, so that leaders could not be told apart.
    #[error("the scheduler needs an identity for its leader election")]
    NoIdentity,
    /// The URL, timeout or TLS settings of the extender at this index cannot be used.
    #[error("extenders[{0}]: {1}")]
    Extender(usize, String),
}

/// Runs the scheduler until `shutdown`. It schedules pods only while it is the leader.
pub async fn run(options: Options, shutdown: Shutdown) -> Result<(), Error> {
    run_boxed(options, shutdown).await
}

/// Boxed, so that the work is compiled in this crate and with its optimisation, not in each caller's.
fn run_boxed(
    options: Options,
    shutdown: Shutdown,
) -> futures::future::BoxFuture<'static, Result<(), Error>> {
    Box::pin(run_here(options, shutdown))
}

async fn run_here(options: Options, shutdown: Shutdown) -> Result<(), Error> {
    if options.identity.is_empty() {
        return Err(Error::NoIdentity);
    }
    let mut extenders = Vec::new();
    for (at, spec) in options.config.extenders.iter().enumerate() {
        let extender = Extender::new(spec.clone()).await;
        extenders.push(extender.map_err(|error| Error::Extender(at, error.to_string()))?);
    }
    let extenders: Arc<[Extender]> = extenders.into();
    let lease = options.config.election.clone();
    if !lease.leader_elect {
        run::run_term(options, extenders, shutdown).await;
        return Ok(());
    }
    let election = Election {
        client: options.client.clone(),
        namespace: lease.resource_namespace.leak(),
        name: lease.resource_name.leak(),
        identity: options.identity.clone(),
    };
    election
        .run(options.pace.clone(), &shutdown, |term| {
            run::run_term(options.clone(), extenders.clone(), term)
        })
        .await;
    Ok(())
}
