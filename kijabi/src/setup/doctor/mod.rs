//! `kijabi doctor`: tries the paths that workloads depend on, from this machine.
//!
//! It creates nothing in the cluster. Checks that read the cluster's objects need the administrator's
//! credentials, so a worker skips them.

mod cluster;
mod host;

use std::time::Duration;

use anyhow::ensure;

use super::settings::Settings;
use super::{say, status, token};
use crate::cli::DataDir;

/// How long one check may take.
const CHECK_MAX: Duration = Duration::from_secs(20);

/// Prints a check's line and returns whether it passed.
async fn run(name: &str, check: impl Future<Output = anyhow::Result<String>>) -> bool {
    let outcome = tokio::time::timeout(CHECK_MAX, check).await;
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
pub(crate) async fn doctor(args: DataDir) -> anyhow::Result<()> {
    let (data, settings) = Settings::of_machine(&args.data_dir)?;
    let healthy = async { verdict(&status::problems(&data).await?, "healthy".into()) };
    let mut passed = vec![
        run("status", healthy).await,
        run("service", host::service(&settings)).await,
        run("dns", host::dns(&settings)).await,
    ];
    if settings.control_plane.is_some() {
        let client = token::client(&data).await?;
        passed.extend([
            run("disk", host::disk(&data)).await,
            run("pod network", cluster::pod_network(&client, &settings.node_name)).await,
            run("node agents", cluster::node_agents(&client)).await,
            run("clocks", cluster::clocks(&client)).await,
            run("webhooks", cluster::webhooks(&client)).await,
            run("api services", cluster::api_services(&client)).await,
        ]);
    } else {
        say(format_args!("The other checks run on a control plane machine."));
    }
    let failed = passed.iter().filter(|passed| !**passed).count();
    ensure!(failed == 0, "{failed} of {} checks failed", passed.len());
    Ok(())
}
