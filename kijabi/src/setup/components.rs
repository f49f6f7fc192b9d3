//! The settings that joining machines find in `kubeadm-config`, beside kubeadm's own.

use std::path::Path;

use anyhow::{Context as _, ensure};
use k8s_openapi::api::core::v1::ConfigMap;
use kijabi_common::terminal::say;
use kijabi_lifecycle::machine::components::{Components, Controllers};
use kijabi_lifecycle::machine::node_flags::CONTROL_PLANE_TAINT;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::cli::machine::Machine;

const MAP: &str = "kubeadm-config";
const KEY: &str = "components";

/// The settings that joining machines inherit from the first one.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Shared {
    controllers: Controllers,
    ipv6_masquerade: bool,
    taints_control_plane: bool,
}

impl Shared {
    async fn read(client: &Client) -> anyhow::Result<Self> {
        let map = maps(client).get_opt(MAP).await.context("cannot read kubeadm-config")?;
        let text = map.and_then(|it| it.data?.remove(KEY));
        serde_json::from_str(text.as_deref().unwrap_or("{}")).context("in kubeadm-config")
    }
}

fn maps(client: &Client) -> Api<ConfigMap> {
    Api::namespaced(client.clone(), "kube-system")
}

pub(super) async fn publish(
    client: &Client,
    data: &Path,
    taints_control_plane: bool,
) -> anyhow::Result<()> {
    let (Components { controllers, ipv6_masquerade, .. }, before) =
        (Components::load(data)?, Shared::read(client).await?);
    let shared = Shared {
        controllers,
        ipv6_masquerade,
        taints_control_plane: taints_control_plane || before.taints_control_plane,
    };
    if shared != before {
        let patch = Patch::Merge(json!({"data": {KEY: serde_json::to_string(&shared)?}}));
        maps(client)
            .patch(MAP, &PatchParams::default(), &patch)
            .await
            .context("cannot write kubeadm-config")?;
    }
    Ok(())
}

/// Completes the flags of a machine that joins.
pub(super) async fn inherit(
    client: &Client,
    machine: &mut Machine,
    data: &Path,
    is_control_plane: bool,
) -> anyhow::Result<()> {
    let flags = &mut machine.components;
    ensure!(
        is_control_plane
            || (flags.controller_manager_arg.is_empty() && flags.scheduler_arg.is_empty()),
        "--controller-manager-arg and --scheduler-arg are for machines of the control plane"
    );
    flags.settings.complete(Components::load(data)?);
    let shared = Shared::read(client).await?;
    let Shared { controllers, ipv6_masquerade, .. } = shared;
    flags.settings.complete(Components { controllers, ipv6_masquerade, ..Components::default() });
    if is_control_plane && shared.taints_control_plane && machine.node_taint.is_empty() {
        say(format_args!("[join] tainting this node with {CONTROL_PLANE_TAINT}, as kubeadm did"));
        machine.node_taint.push(CONTROL_PLANE_TAINT.to_owned());
    }
    Ok(())
}
