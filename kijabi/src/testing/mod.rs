//! Kijabi as the cluster of other projects' tests: envtest's binaries, a throwaway cluster, and the
//! controllers that either may run beside its API server.

pub(crate) mod assets;
pub(crate) mod cluster;
mod provision;
mod saved;

use std::time::Duration;

use anyhow::Context as _;
use futures::future::try_join;
use k8s_openapi::api::core::v1::ServiceAccount;
use kijabi_apiserver::ApiServer;
use kijabi_client::election::Pace;
use kijabi_common::clock;
use kijabi_common::ip::{Dual, Family, IpNet};
use kijabi_common::tasks::Shutdown;
use kijabi_lifecycle::kubeconfig;
use kijabi_pki::Pki;
use kube::api::{Api, PostParams};
use serde_json::Value;

use crate::cli::testing::Controllers;
use crate::run::assembly::Assembly;

const POLL: Duration = Duration::from_millis(1);
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the controllers as the user of `kubeconfig` until they stop or fail. `ready` is
/// triggered once pods can be created and every node is Ready; the controllers may still be filling
/// their caches then.
pub(crate) async fn run(
    (controllers, nodes, pods): (Controllers, u32, Option<&str>),
    kubeconfig: &str,
    server: &ApiServer,
    ready: &Shutdown,
    roles: &Assembly,
) -> anyhow::Result<()> {
    let client = kubeconfig::client(kubeconfig, None, None).await?;
    let usual = |it: Family| it.pick("172.16.0.0/12", "fd00:16::/48");
    let usual: Vec<_> = server.service_ranges().all().families().iter().map(usual).collect();
    let pods: Dual<IpNet> = pods.unwrap_or(&usual.join(",")).parse().map_err(anyhow::Error::msg)?;
    let running = async {
        if controllers == Controllers::All {
            // The nodes register while the server bootstraps.
            wait_for(&client, "/api/v1/namespaces/kube-node-lease", |_| true).await?;
            let mut config = kijabi_agent::hollow::Config::new(client.clone(), nodes);
            config.families = pods.families();
            roles.start_hollow_nodes(config);
            let serving = async {
                wait_for_bootstrap(server).await;
                try_join(wait_for(&client, "/readyz", |_| true), wait_for_nodes(&client, nodes))
                    .await
            };
            try_join(serving, default_account(&client)).await?;
        } else {
            // The connection is made while the server bootstraps.
            wait_for(&client, "/version", |_| true).await?;
            wait_for_bootstrap(server).await;
            wait_for(&client, "/readyz", |_| true).await?;
        }
        ready.trigger();
        // Report readiness before the controllers start using the CPU.
        tokio::task::yield_now().await;
        start_controllers((controllers, pods), client.clone(), server.pki(), roles);
        std::future::pending().await
    };
    tokio::select! {
        failed = running => failed,
        ended = roles.first_end() => ended,
        () = roles.stopping().wait() => Ok(()),
    }
}

/// Waits without requests, which would ask the store and slow the start down.
async fn wait_for_bootstrap(server: &ApiServer) {
    let deadline = clock::now() + START_TIMEOUT;
    while !server.is_bootstrapped() && clock::now() < deadline {
        tokio::time::sleep(POLL).await;
    }
}

/// Creates the account that pods in `default` need, which would otherwise wait for its controller.
async fn default_account(client: &kube::Client) -> anyhow::Result<()> {
    wait_for(client, "/api/v1/namespaces/default", |_| true).await?;
    let mut account = ServiceAccount::default();
    account.metadata.name = Some("default".into());
    let accounts: Api<ServiceAccount> = Api::namespaced(client.clone(), "default");
    // A saved cluster has it, and may have a webhook that would refuse the attempt.
    if accounts.get_opt("default").await?.is_some() {
        return Ok(());
    }
    match accounts.create(&PostParams::default(), &account).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        created => created.map(drop).context("cannot create the default service account"),
    }
}

async fn wait_for_nodes(client: &kube::Client, nodes: u32) -> anyhow::Result<()> {
    let is_ready = |node: &str| {
        let node: Value = serde_json::from_str(node).unwrap_or_default();
        let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
        conditions.any(|one| one["type"] == "Ready" && one["status"] == "True")
    };
    for index in 0..nodes {
        wait_for(client, &format!("/api/v1/nodes/hollow-{index}"), is_ready).await?;
    }
    Ok(())
}

fn start_controllers(
    (controllers, pods): (Controllers, Dual<IpNet>),
    client: kube::Client,
    pki: &Pki,
    roles: &Assembly,
) {
    // One name for every start: a server that is restarted need not wait for its own Leases.
    let identity = "kijabi-test".to_owned();
    let options = kijabi_controllers::Options {
        root_ca_pem: pki.ca_pem().to_owned(),
        cluster_cidr: pods.to_string(),
        ..kijabi_controllers::Options::new(client.clone(), identity.clone())
    };
    match controllers {
        Controllers::None => {}
        Controllers::Gc => roles.start_garbage_collector(options),
        Controllers::All => {
            roles.start_controllers(
                options,
                kijabi_lifecycle::machine::components::Controllers::default(),
            );
            let config = kijabi_scheduler::Config::default();
            let scheduling =
                kijabi_scheduler::Options { client, identity, config, pace: Pace::default() };
            roles.start_scheduler(scheduling, None);
        }
    }
}

/// Waits until a GET of `path` succeeds with a body that `is_wanted`.
async fn wait_for(
    client: &kube::Client,
    path: &str,
    is_wanted: impl Fn(&str) -> bool,
) -> anyhow::Result<()> {
    let start = clock::now();
    let deadline = start + START_TIMEOUT;
    loop {
        let answer = client.request_text(http::Request::get(path).body(Vec::new())?).await;
        if answer.as_deref().is_ok_and(&is_wanted) {
            return Ok(());
        }
        if clock::now() > deadline {
            answer.with_context(|| format!("the cluster did not start: {path}"))?;
            anyhow::bail!("the cluster did not start: {path} is not ready");
        }
        tokio::time::sleep(POLL + (clock::now() - start) / 10).await;
    }
}
