//! `kijabi reset`: takes this machine out of its cluster and removes what it left.
//!
//! The store member leaves while it can still vote, then the roles stop, the Node is deleted and the
//! files go. What the cluster cannot be told any more is reported.

use std::io::BufRead as _;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use k8s_openapi::api::core::v1::Node;
use kijabi_pki::StorePki;
use kube::Api;
use kube::api::DeleteParams;

use super::settings::Settings;
use super::{join, say, service};
use crate::cli;
use crate::cli::machine as flags;
use crate::member::Access;
use crate::member::client::Client as StoreClient;
use crate::run::servers::Servers;
use crate::run::{component, down, up};

/// How long one API server may take to delete the Node.
const DELETE_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the command.
pub(crate) async fn reset(args: flags::Reset) -> anyhow::Result<()> {
    let data = &args.data.data_dir;
    if !data.exists() {
        say(format_args!("nothing to remove: {} does not exist", data.display()));
        return Ok(());
    }
    ensure!(args.force || is_agreed(data)?, "aborted reset operation");
    let data = data.canonicalize().with_context(|| format!("cannot read {}", data.display()))?;
    let report = |left: anyhow::Result<()>| {
        if let Err(error) = left {
            say(format_args!("[reset] the cluster still knows this machine: {error:#}"));
        }
    };
    let settings = Settings::load(&data)?;
    if let Some(settings) = &settings {
        report(leave_store(&data, settings).await);
    }
    service::remove_unit(&data)?;
    down::stop_running(&data).await?;
    // Only now: a running agent would register its Node again.
    if let Some(settings) = &settings {
        report(delete_node(&data, settings).await);
    }
    down::down(cli::Down { data: cli::DataDir { data_dir: data.clone() } }).await?;
    unlink_kubeconfig(&data);
    std::fs::remove_dir_all(&data).with_context(|| format!("cannot remove {}", data.display()))?;
    say(format_args!("[reset] this machine belongs to no cluster"));
    Ok(())
}

fn is_agreed(data: &Path) -> anyhow::Result<bool> {
    say(format_args!(
        "[reset] This removes {} with all pods and data of this machine.",
        data.display()
    ));
    say(format_args!("[reset] Are you sure you want to proceed? [y/N]: "));
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer).context("cannot read the answer")?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// Takes this machine's member out of the store, so that it does not count for the quorum.
async fn leave_store(data: &Path, settings: &Settings) -> anyhow::Result<()> {
    let Some(plane) = &settings.control_plane else { return Ok(()) };
    let pki = StorePki::ensure(&data.join(up::PKI_FOLDER), &settings.node_name, settings.node_ip)?;
    let (cert, key) = pki.client();
    let own = SocketAddr::new(settings.node_ip, plane.store_client_port);
    let mut access = Access {
        endpoints: vec![format!("https://{own}")],
        cacert: Some(pki.ca()),
        cert: Some(cert),
        key: Some(key),
        user: None,
        command_timeout: 10,
    };
    let store = StoreClient::connect(&access).await.context("the store does not answer")?;
    let members = store.list().await?;
    let id = store.member_id().await?;
    let others = members.iter().filter(|member| member.id != id);
    access.endpoints = others.flat_map(|member| member.client_ur_ls.clone()).collect();
    if access.endpoints.is_empty() {
        return Ok(());
    }
    // The others go on, so one of them is asked. They refuse for some seconds after one has restarted.
    let remove = async || {
        let store = StoreClient::connect(&access).await?;
        if store.list().await?.iter().any(|member| member.id == id) {
            store.remove(id).await?;
        }
        Ok(())
    };
    join::until_done(remove).await.context("the store keeps its member")
}

/// Deletes the Node through the API server of another machine, if there is one.
async fn delete_node(data: &Path, settings: &Settings) -> anyhow::Result<()> {
    if settings.control_plane.is_none() {
        say(format_args!(
            "[reset] to remove the node from the cluster: kubectl delete node {}",
            settings.node_name
        ));
        return Ok(());
    }
    let kubeconfig = std::fs::read_to_string(data.join(up::ADMIN_KUBECONFIG))?;
    let servers = Servers::new(data, None, &settings.node_name).known(&settings.api_servers);
    let mut outcome = Ok(());
    for server in servers.into_iter().filter(|server| server.ip() != settings.node_ip) {
        let nodes: Api<Node> = Api::all(component::client_via(&kubeconfig, Some(server)).await?);
        let params = DeleteParams::default();
        outcome =
            match tokio::time::timeout(DELETE_TIMEOUT, nodes.delete(&settings.node_name, &params))
                .await
            {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(kube::Error::Api(status))) if status.code == 404 => return Ok(()),
                Ok(Err(error)) => Err(error.into()),
                Err(_) => Err(anyhow!("{server} does not answer")),
            };
    }
    outcome.context("the node cannot be deleted")
}

/// Removes the link that `init` made, and nobody else's file.
fn unlink_kubeconfig(data: &Path) {
    let link = Path::new("/etc/kubernetes").join(up::ADMIN_KUBECONFIG);
    if std::fs::read_link(&link).is_ok_and(|target| target == data.join(up::ADMIN_KUBECONFIG)) {
        // It names a file that is about to go; a link that stays does no harm.
        let _ = std::fs::remove_file(&link);
    }
}
