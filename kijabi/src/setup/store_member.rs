//! Adds a joining master to the store, in place of any member that had its name or address.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, ensure};
use kijabi_common::release::REMEDY;
use kijabi_common::terminal::say;
use kijabi_lifecycle::cluster::access;
use kijabi_lifecycle::cluster::kubeadm;
use kijabi_lifecycle::machine::api::until_done;
use kijabi_lifecycle::machine::layout;
use kijabi_lifecycle::machine::settings::Settings;
use kijabi_pki::StorePki;
use kijabi_proto::etcdserverpb as pb;
use kijabi_store_client::{Client as Store, initial_cluster};
use kube::Client;

use crate::cli::machine as flags;

/// Fetches the control plane's keys and becomes a member of its store.
pub(super) async fn join_store(
    args: &flags::Join,
    data: &Path,
    client: &Client,
    settings: &mut Settings,
) -> anyhow::Result<()> {
    let key = args.machine.certificate_key.as_deref().context("--certificate-key is missing")?;
    let store = data.join(layout::STORE_DIR);
    ensure!(
        !store.join("member/identity").exists(),
        "{} has the data of an earlier store member: `kijabi reset` removes it",
        store.display()
    );
    let pki = data.join(layout::PKI_DIR);
    kubeadm::download_certs(client, &pki, &key.parse()?).await?;
    say(format_args!("[join] the control plane's certificates are here"));
    let plane = settings.control_plane.as_mut().context("the machine has no control plane")?;
    let store_pki = StorePki::ensure(&pki, &settings.node_name, settings.node_ip)?;
    let servers = settings.api_servers.iter();
    let endpoint = |server: &SocketAddr| {
        format!("https://{}", SocketAddr::new(server.ip(), plane.store_client_port))
    };
    let access = access::client(servers.map(endpoint).collect(), Some(&store_pki));
    let own = format!("https://{}", SocketAddr::new(settings.node_ip, plane.store_peer_port));
    reject_older_release(&access).await?;
    reject_live_member(&access, &settings.node_name, &own).await?;
    plane.store_joins = become_member(&access, &settings.node_name, &own).await?;
    say(format_args!("[join] the store knows this machine as a member"));
    Ok(())
}

/// A store does not name its release, but the record of its role came with 0.5.0.
async fn reject_older_release(access: &Store) -> anyhow::Result<()> {
    let record = until_done(async || Ok(access.any().await?.record().await?)).await?;
    ensure!(record.is_some(), "the cluster's release is too old for this program: {REMEDY}");
    Ok(())
}

/// The members that this machine replaces: those with the same name or address.
fn predecessors<'a>(members: &'a [pb::Member], name: &str, own: &str) -> Vec<&'a pb::Member> {
    // One without a name has never started: an earlier run of this join has added it.
    let has_run = members.iter().filter(|member| !member.name.is_empty());
    has_run.filter(|member| member.name == name || member.peer_ur_ls == [own]).collect()
}

/// Only a machine that is gone may be replaced.
async fn reject_live_member(access: &Store, name: &str, own: &str) -> anyhow::Result<()> {
    let members = until_done(async || Ok(access.any().await?.members().await?)).await?;
    for member in predecessors(&members, name, own) {
        ensure!(
            !access.is_alive(member).await,
            "the store has a member {} at {} that runs: `kijabi reset` takes its machine out",
            member.name,
            member.peer_ur_ls.join(",")
        );
    }
    Ok(())
}

/// Adds a learner with the peer URL `own`, unless an earlier run did, and returns its initial
/// cluster. It votes once it has caught up.
async fn become_member(access: &Store, name: &str, own: &str) -> anyhow::Result<String> {
    let joined = until_done(async || try_become_member(access, name, own).await).await;
    joined.context("the store takes no new member")
}

async fn try_become_member(access: &Store, name: &str, own: &str) -> anyhow::Result<String> {
    let store = access.any().await?;
    let mut members = store.members().await?;
    // Remove the old ID: a member without its votes and log must never rejoin under it.
    let old: Vec<u64> = predecessors(&members, name, own).iter().map(|member| member.id).collect();
    for old in old {
        members = store.remove(old).await?.members;
        say(format_args!("[join] the store's member {old:x} of the machine before is out"));
    }
    if let Some(known) = members.iter().find(|member| member.peer_ur_ls == [own]) {
        return Ok(initial_cluster(name, known.id, &members));
    }
    let added = store.add(vec![own.to_owned()], false).await?;
    let id = added.member.context("the answer names no member")?.id;
    Ok(initial_cluster(name, id, &added.members))
}
