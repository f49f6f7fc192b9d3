//! `kijabi doctor`: tests the network paths that workloads depend on, from a pod on this machine.
//!
//! Checks that read or create objects need the administrator's credentials, so a worker skips them.

mod cluster;
mod egress;
mod host;
mod netns;

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use k8s_openapi::api::core::v1::Pod;
use kijabi_common::tasks::Shutdown;
use kijabi_common::terminal::say;
use kijabi_lifecycle::machine::api;
use kijabi_lifecycle::machine::identity::NodeIdentity;
use kijabi_lifecycle::machine::settings::Settings;
use kube::Client;

use self::netns::{Netns, TestPods};
use super::status;
use crate::cli::machine as flags;
use crate::process::interruptible;

/// How long the API may take to list or delete a few pods.
const PODS_MAX: Duration = Duration::from_secs(5);
/// How long one check may take.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// Prints a check's line and returns whether it passed.
async fn run(name: &str, check: impl Future<Output = anyhow::Result<String>>) -> bool {
    let outcome = tokio::time::timeout(CHECK_TIMEOUT, check).await;
    match outcome.unwrap_or_else(|_| Err(anyhow::anyhow!("no answer in time"))) {
        Ok(found) => {
            say(format_args!("ok    {name:<14}{found}"));
            true
        }
        Err(error) => {
            say(format_args!("FAIL  {name:<14}{error:#}"));
            false
        }
    }
}

/// `well` if nothing was found.
fn verdict(found: &[String], well: String) -> anyhow::Result<String> {
    ensure!(found.is_empty(), found.join(&format!("\n{:20}", "")));
    Ok(well)
}

/// Runs the command. A failed check is an error, for the exit code.
pub(crate) async fn doctor(args: flags::Doctor, signal: Shutdown) -> anyhow::Result<()> {
    let (data, settings) = Settings::of_machine(&args.data.data_dir)?;
    let local = ([127, 0, 0, 1], settings.local_api_port).into();
    let (client, pods) = if settings.control_plane.is_some() {
        let client = api::client(&data).await?;
        let pods = TestPods::new(&client);
        (client, Some(pods))
    } else {
        (NodeIdentity::new(&data).client(local)?, None)
    };
    let checks = check_all(&data, &settings, &args.egress, &client, pods.as_ref());
    let outcome = interruptible(signal, checks).await;
    if let Some(pods) = pods {
        // Leftover pods exit by themselves, and the next run deletes them.
        let _ = tokio::time::timeout(PODS_MAX, pods.delete()).await;
    }
    outcome
}

async fn listed(pods: impl Future<Output = anyhow::Result<Vec<Pod>>>) -> Vec<Pod> {
    tokio::time::timeout(PODS_MAX, pods).await.ok().and_then(Result::ok).unwrap_or_default()
}

async fn check_all(
    data: &Path,
    settings: &Settings,
    targets: &[String],
    client: &Client,
    pods: Option<&TestPods>,
) -> anyhow::Result<()> {
    let own = settings.node_name.as_str();
    let healthy =
        async { verdict(&status::lines(&status::problems(data).await?), "healthy".into()) };
    let (mut passed, mut started) = (vec![run("status", healthy).await], Vec::new());
    if let Some(pods) = pods {
        passed.push(run("pods", pods.start(client, own)).await);
        started = listed(pods.started()).await;
    }
    let is_here =
        |pod: &&Pod| pod.spec.as_ref().and_then(|it| it.node_name.as_deref()) == Some(own);
    let mut here: Vec<Pod> = started.iter().filter(is_here).cloned().collect();
    here.extend(listed(netns::running(client, own)).await);
    let from = Netns::of_any(&here).unwrap_or_else(Netns::machine);
    passed.extend([
        run("service", host::service(&from, settings)).await,
        run("dns", host::dns(&from, settings)).await,
        run(
            "egress",
            egress::check(
                &from,
                settings
                    .cluster
                    .pod_ranges()
                    .map(kijabi_common::ip::Dual::families)
                    .unwrap_or_default(),
                targets,
            ),
        )
        .await,
    ]);
    if pods.is_some() {
        passed.extend([
            run("pod network", cluster::pod_network(client, (&from, own), started)).await,
            run("disk", host::disk(data)).await,
            run("node agents", cluster::node_agents(client, data, settings)).await,
            run("clocks", cluster::clocks(client)).await,
            run("webhooks", cluster::webhooks(client)).await,
            run("api services", cluster::api_services(client)).await,
        ]);
    } else {
        say(format_args!("The other checks run on a control plane machine."));
    }
    let failed = passed.iter().filter(|passed| !**passed).count();
    ensure!(failed == 0, "{failed} of {} checks failed", passed.len());
    Ok(())
}
