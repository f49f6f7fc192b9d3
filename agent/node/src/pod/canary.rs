//! Tells a broken node from a broken pod, by creating a plain sandbox of the agent's own.
//!
//! It runs only while the runtime is in doubt. The dispatcher removes one that is left behind, as it
//! does any orphan.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{Shared, spec};
use crate::containerd::teardown::remove_cgroups;
use crate::image::pause;
use crate::runtime::{self, Health, Runtime, SandboxSpec};

/// Always the same, so that sandboxes that cannot be removed do not pile up.
const UID: &str = "00000000-0000-4000-8000-000000000000";
/// Failures in a row that confirm a suspicion.
const FAILURES_MIN: u32 = 2;
const AFTER_FAILURE: Duration = Duration::from_secs(5);
/// A broken pod renews the suspicion at each of its attempts.
const AFTER_SUCCESS: Duration = Duration::from_secs(30);
const MESSAGE_CHARACTERS_MAX: usize = 1_024;

/// Runs until dropped. Another pod network than the agent's own is not tried, because its plugin may
/// look the pod up in the API.
pub(crate) async fn run(shared: Arc<Shared>, owns_network: bool) {
    let (host, sandbox) = (&shared.host, sandbox(&shared, owns_network));
    let mut failures = 0;
    loop {
        if !host.sandboxes.is_in_doubt() {
            failures = 0;
            host.sandboxes.wait_for_doubt().await;
        }
        let before = host.sandboxes.failure();
        let pause = match attempt(&shared, &sandbox).await {
            Ok(()) => {
                failures = 0;
                host.sandboxes.succeeded();
                if before.is_some() { AFTER_FAILURE } else { AFTER_SUCCESS }
            }
            // The condition `Ready` reports a runtime or network that is down or still starting.
            Err(_) if shared.runtime.health().await != Ok(Health::default()) => {
                failures = 0;
                AFTER_FAILURE
            }
            Err(error) => {
                failures += 1;
                if failures >= FAILURES_MIN {
                    let why = error.to_string().replace(char::is_control, " ");
                    host.sandboxes.confirm(why.chars().take(MESSAGE_CHARACTERS_MAX).collect());
                }
                AFTER_FAILURE
            }
        };
        let after = host.sandboxes.failure();
        if before.is_some() != after.is_some() {
            if let Some(error) = after {
                tracing::error!(error, "this node cannot start pods");
            }
            host.status_changed.notify_one();
        }
        tokio::time::sleep(pause).await;
    }
}

fn sandbox(shared: &Shared, owns_network: bool) -> SandboxSpec {
    let pod = Pod {
        metadata: ObjectMeta {
            name: Some("kijabi-canary".to_owned()),
            namespace: Some("kube-system".to_owned()),
            uid: Some(UID.to_owned()),
            ..ObjectMeta::default()
        },
        spec: Some(PodSpec { host_network: Some(!owns_network), ..PodSpec::default() }),
        status: None,
    };
    spec::sandbox(&pod, &shared.node, 0, String::new(), None)
}

async fn attempt(shared: &Shared, sandbox: &SandboxSpec) -> anyhow::Result<()> {
    let runtime = shared.runtime.as_ref();
    remove(runtime).await?;
    if let Some(socket) = &shared.host.own_containerd {
        pause::ensure(runtime, socket).await?;
    }
    let created = runtime.run_sandbox(sandbox).await;
    if let Err(error) = remove(runtime).await {
        tracing::warn!(%error, "cannot remove the canary sandbox");
    }
    let cgroup = sandbox.cgroup.clone();
    let _ = kijabi_common::tasks::blocking(move || remove_cgroups(&cgroup)).await;
    created.map(drop).map_err(|error| anyhow::anyhow!("{}", error.text()))
}

async fn remove(runtime: &dyn Runtime) -> runtime::Result<()> {
    for sandbox in runtime.observe(UID).await?.sandboxes {
        runtime.stop_sandbox(&sandbox.id).await?;
        runtime.remove_sandbox(&sandbox.id).await?;
    }
    Ok(())
}
