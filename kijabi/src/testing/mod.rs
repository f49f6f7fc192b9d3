//! Kijabi as the cluster of other projects' tests: envtest's binaries, a throwaway cluster, and the
//! controllers that either may run beside its API server.

pub(crate) mod assets;
pub(crate) mod cluster;
mod saved;

use std::time::Duration;

use anyhow::Context as _;
use kijabi_common::clock;
use kijabi_common::supervisor::OnError;
use kijabi_common::tasks::Shutdown;
use kijabi_pki::Pki;

use crate::run::clients::{CONTROLLERS, Roles, SCHEDULER};
use crate::run::component;

/// Simulated nodes, unless a flag says otherwise.
pub(crate) const NODES: u32 = 1;
const POLL: Duration = Duration::from_millis(5);
const START_MAX: Duration = Duration::from_secs(60);

/// What runs beside the API server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Controllers {
    /// Nothing: objects change only when a client changes them.
    None,
    /// The garbage collector and the deletion of namespaces.
    Gc,
    /// All controllers, the scheduler, and simulated nodes on which pods become Ready.
    All,
}

/// Runs the controllers as the user of `kubeconfig` until `shutdown`, or until one fails.
pub(crate) async fn run(
    controllers: Controllers,
    nodes: u32,
    kubeconfig: &str,
    pki: &Pki,
    shutdown: &Shutdown,
) -> anyhow::Result<()> {
    if controllers == Controllers::None {
        shutdown.wait().await;
        return Ok(());
    }
    let client = component::client(kubeconfig).await?;
    tokio::select! {
        ready = wait_for(&client, "/readyz", |_| true) => ready?,
        () = shutdown.wait() => return Ok(()),
    }
    // One name for every start: a server that is restarted need not wait for its own Leases.
    let identity = "kijabi-test".to_owned();
    let options = kijabi_controllers::Options {
        client: client.clone(),
        anonymous_client: None,
        root_ca_pem: pki.ca_pem().to_owned(),
        cluster_cidr: "172.16.0.0/12".into(),
        cluster_signing: None,
        identity: identity.clone(),
        node_monitor_grace_period: kijabi_controllers::NODE_MONITOR_GRACE_PERIOD,
    };
    let mut roles = Roles::new(OnError::Return, shutdown.child());
    if controllers == Controllers::Gc {
        roles.start(CONTROLLERS, options, kijabi_controllers::run_garbage_collection);
    } else {
        roles.start(CONTROLLERS, options, kijabi_controllers::run);
        let config = kijabi_scheduler::Config::default();
        let scheduling = kijabi_scheduler::Options { client: client.clone(), identity, config };
        roles.start(SCHEDULER, scheduling, kijabi_scheduler::run);
        let hollow = kijabi_agent::hollow::Config::new(client, nodes);
        roles.start("hollow-nodes", hollow, kijabi_agent::hollow::run);
    }
    let ended = roles.first_end().await;
    roles.stop().await;
    ended
}

/// Waits until a GET of `path` succeeds with a body that `is_wanted`.
async fn wait_for(
    client: &kube::Client,
    path: &str,
    is_wanted: impl Fn(&str) -> bool,
) -> anyhow::Result<()> {
    let deadline = clock::now() + START_MAX;
    loop {
        let answer = client.request_text(http::Request::get(path).body(Vec::new())?).await;
        if answer.as_deref().is_ok_and(&is_wanted) {
            return Ok(());
        }
        if clock::now() > deadline {
            answer.with_context(|| format!("the cluster did not start: {path}"))?;
            anyhow::bail!("the cluster did not start: {path} is not ready");
        }
        tokio::time::sleep(POLL).await;
    }
}
