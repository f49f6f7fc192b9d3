//! `kijabi remove`: removes a permanently lost machine from the cluster.

use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use k8s_openapi::api::core::v1::Node;
use kijabi_common::terminal::say;
use kijabi_lifecycle::cluster::access;
use kijabi_lifecycle::cluster::cluster_info;
use kijabi_lifecycle::machine::api;
use kijabi_lifecycle::machine::settings::Settings;
use kube::Api;
use kube::api::DeleteParams;

use crate::cli::machine as flags;

pub(crate) async fn remove(args: flags::Remove) -> anyhow::Result<()> {
    let (data, settings) = Settings::of_machine(&args.data.data_dir)?;
    let own = SocketAddr::new(settings.node_ip, settings.plane()?.bind_port);
    let access = access::of_machine(&data);
    let store = access.any().await.context("this machine's store is not running")?;
    let members = store.members().await.context("the store has no quorum; see `kijabi status`")?;
    let named = members.iter().find(|member| member.name == args.name);
    let member = named.or_else(|| members.iter().find(|it| format!("{:x}", it.id) == args.name));
    let name = member.map(|it| &it.name).filter(|name| !name.is_empty()).unwrap_or(&args.name);
    let running = format!("{name} is running: `kijabi reset` on that machine takes it out");
    let client = api::client(&data).await?;
    let nodes: Api<Node> = Api::all(client.clone());
    let node = nodes.get_opt(name).await.context("cannot read the node")?;
    if let Some(member) = member {
        ensure!(*name != settings.node_name && !access.is_alive(member).await, running);
        cluster_info::forget_machines(&client, &member.peer_ur_ls, own).await;
        // The store refuses for some seconds after a member has restarted.
        let remove = async || {
            if store.members().await?.iter().any(|it| it.id == member.id) {
                store.remove(member.id).await?;
            }
            Ok(())
        };
        api::until_done(remove).await.context("cannot remove the store member")?;
        say(format_args!("store member {:x} removed", member.id));
    } else {
        let node = node.as_ref().with_context(|| format!("the cluster has no machine {name}"))?;
        // A control plane machine without a member is what an interrupted run leaves.
        let labels = node.metadata.labels.as_ref();
        let had_member =
            labels.is_some_and(|it| it.contains_key("node-role.kubernetes.io/control-plane"));
        ensure!(had_member || api::ready(node).is_err(), running);
    }
    if node.is_some() {
        nodes.delete(name, &DeleteParams::default()).await.context("cannot delete the node")?;
        say(format_args!("node {name} deleted"));
    }
    Ok(())
}
