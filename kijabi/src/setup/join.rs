//! `kijabi join`: one more machine for a cluster.
//!
//! Owns: the steps and their order. Each leaves a trace that the next run finds: a join that was cut
//! off anywhere is finished by running it again.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use k8s_openapi::api::core::v1::Node;
use kijabi_common::clock;
use kijabi_credentials::BootstrapToken;
use kijabi_pki::StorePki;
use kijabi_proto::etcdserverpb as pb;
use kube::config::AuthInfo;
use kube::{Api, Client};

use super::bootstrap_token;
use super::csr;
use super::csr::Purpose;
use super::discovery;
use super::discovery::Trust;
use super::identity::NodeIdentity;
use super::init;
use super::init::start_and_wait;
use super::preflight;
use super::preflight::Plan;
use super::settings::Settings;
use super::{api_client, kubeadm, say, service, skew};
use crate::cli::machine as flags;
use crate::member::client::Client as StoreClient;
use crate::member::{Access, initial_cluster, is_alive};
use crate::run::servers::Servers;
use crate::run::up;

const DEFAULT_PORT: u16 = 6443;
/// How long the cluster may take until it answers, and its store until it takes one more member: it
/// takes one at a time.
const CLUSTER_MAX: Duration = Duration::from_secs(60);
const CLUSTER_POLL: Duration = Duration::from_millis(500);

/// Makes this machine a part of the cluster at `args.server`.
pub(crate) async fn join(args: flags::Join) -> anyhow::Result<()> {
    let machine = &args.machine;
    let data = up::folder(&machine.data.data_dir)?;
    let settings = match Settings::load(&data)? {
        Some(mut settings) => {
            ensure!(
                settings.control_plane.is_some() == args.control_plane,
                "{} belongs to a machine that joined otherwise; `kijabi reset` takes it out",
                data.display()
            );
            say(format_args!("[join] going on with an earlier run"));
            if !args.control_plane {
                follow_cluster(&args, &data, &mut settings).await?;
                replace_expired_certificate(&args, &data, &settings.node_name).await?;
            }
            settings
        }
        None => prepare_patiently(&args, &data).await?,
    };
    if args.control_plane {
        start_and_wait(&data, &settings, machine).await?;
        init::link_kubeconfig(&data, &machine.admin_kubeconfig)?;
    } else {
        if crate::run::down::running(&data).is_none() {
            service::start(&data, machine.detached)?;
        }
        let server = resolve(&args.server).await?;
        let nodes: Api<Node> = Api::all(NodeIdentity::new(&data).client(server)?);
        init::wait_for_node(&nodes, &data, &settings).await?;
    }
    say(format_args!("[join] {} is part of the cluster", settings.node_name));
    Ok(())
}

/// Lets a worker know its cluster at an address that it has never heard of: it may have been brought
/// back on another machine. Its pods stay.
async fn follow_cluster(
    args: &flags::Join,
    data: &Path,
    settings: &mut Settings,
) -> anyhow::Result<()> {
    let server = resolve(&args.server).await?;
    let servers = Servers::new(data, None, &settings.node_name);
    if servers.known(&settings.api_servers).contains(&server) {
        return Ok(());
    }
    let ca_pem = discovery::discover(server, &args.token.parse()?, &trust(args)).await?;
    ensure!(
        ca_pem == NodeIdentity::new(data).ca_pem()?,
        "this machine belongs to another cluster than that at {server}; `kijabi reset` takes it out"
    );
    settings.api_servers = vec![server];
    settings.save(data)?;
    crate::run::down::stop_running(data).await?;
    servers.forget_all_but(server)?;
    say(format_args!("[join] the cluster is at {server} now"));
    Ok(())
}

/// Gets a new certificate by the token, for a worker that was off until its own had expired.
async fn replace_expired_certificate(
    args: &flags::Join,
    data: &Path,
    node: &str,
) -> anyhow::Result<()> {
    let identity = NodeIdentity::new(data);
    if identity.can_authenticate() {
        return Ok(());
    }
    let ca_pem = identity.ca_pem()?;
    let client = bootstrap_client(resolve(&args.server).await?, &ca_pem, &args.token.parse()?)?;
    identity.put_client(&csr::sign(&client, node, Purpose::Client).await?, &ca_pem)?;
    say(format_args!("[join] the cluster has replaced this node's expired certificate"));
    crate::run::down::stop_running(data).await?;
    Ok(())
}

fn bootstrap_client(
    server: SocketAddr,
    ca_pem: &str,
    token: &BootstrapToken,
) -> anyhow::Result<Client> {
    let auth = AuthInfo { token: Some(bootstrap_token::text(token).into()), ..AuthInfo::default() };
    api_client(server, Some(ca_pem), auth)
}

fn trust(args: &flags::Join) -> Trust {
    Trust {
        ca_cert_hashes: args.discovery_token_ca_cert_hash.clone(),
        skip_ca_verification: args.discovery_token_unsafe_skip_ca_verification,
    }
}

/// Prepares, again if need be: the server that is asked may just start, or the store elect a leader.
async fn prepare_patiently(args: &flags::Join, data: &Path) -> anyhow::Result<Settings> {
    let deadline = clock::now() + CLUSTER_MAX;
    let mut is_told = false;
    loop {
        match prepare(args, data).await {
            Err(error) if may_pass(&error) && clock::now() < deadline => {
                if !is_told {
                    say(format_args!("[join] waiting for the cluster: {error:#}"));
                }
                is_told = true;
                tokio::time::sleep(CLUSTER_POLL).await;
            }
            prepared => return prepared,
        }
    }
}

/// Whether the API was not there or not ready, rather than refused something.
fn may_pass(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| match cause.downcast_ref::<kube::Error>() {
        Some(kube::Error::Api(status)) => status.code >= 500,
        Some(kube::Error::Service(_) | kube::Error::HyperError(_)) => true,
        _ => false,
    })
}

/// All that is done once, before the machine's own roles start.
async fn prepare(args: &flags::Join, data: &Path) -> anyhow::Result<Settings> {
    let token: BootstrapToken = args.token.parse()?;
    let server = resolve(&args.server).await?;
    say(format_args!("[join] looking at the cluster at {server}"));
    let ca_pem = discovery::discover(server, &token, &trust(args)).await?;
    let client = bootstrap_client(server, &ca_pem, &token)?;
    let cluster = kubeadm::cluster(&client).await?;
    let mut settings = init::machine_settings(&args.machine, cluster)?;
    settings.api_servers = vec![server];
    if args.control_plane {
        settings.control_plane = Some(init::control_plane(&args.machine)?);
    } else {
        let backs_up = args.machine.backup_dir.is_some();
        ensure!(!backs_up, "--backup-dir is for machines of the control plane");
        let has_flags = !args.machine.apiserver_arg.is_empty();
        ensure!(!has_flags, "--apiserver-arg is for machines of the control plane");
    }
    say(format_args!("[preflight] checking this machine"));
    let version = client.apiserver_version().await.context("cannot ask for the version")?;
    let own = kijabi_agent::KUBELET_VERSION;
    let misfit = skew::check(own, &version.git_version, args.control_plane).err();
    let plan = Plan { misfit, ..init::plan(data, &settings) };
    preflight::check(&plan, &args.machine.ignore_preflight_errors)?;
    refuse_second(&client, &settings, data).await?;
    let _held = super::lock::hold(data)?;
    if args.control_plane {
        join_store(args, data, &client, &mut settings).await?;
    } else if !NodeIdentity::new(data).is_known() {
        let signed = csr::sign(&client, &settings.node_name, Purpose::Client).await?;
        NodeIdentity::new(data).put_client(&signed, &ca_pem)?;
        say(format_args!("[join] the cluster has signed this node's certificate"));
    }
    settings.save(data)?;
    Ok(settings)
}

/// `HOST[:PORT]` as an address.
async fn resolve(server: &str) -> anyhow::Result<SocketAddr> {
    let server = server.trim_start_matches("https://").trim_end_matches('/');
    let with_port =
        if server.contains(':') { server.to_owned() } else { format!("{server}:{DEFAULT_PORT}") };
    let mut found = tokio::net::lookup_host(&with_port)
        .await
        .with_context(|| format!("{server} cannot be resolved"))?;
    found.next().with_context(|| format!("{server} has no address"))
}

/// Two machines of one name would be one Node to the cluster.
async fn refuse_second(client: &Client, settings: &Settings, data: &Path) -> anyhow::Result<()> {
    let name = &settings.node_name;
    let nodes: Api<Node> = Api::all(client.clone());
    let Some(node) = nodes.get_opt(name).await.context("cannot look for the node's name")? else {
        return Ok(());
    };
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let own = settings.node_ip.to_string();
    let is_own = addresses.into_iter().any(|address| address.address == own);
    if is_own || NodeIdentity::new(data).is_known() {
        // This machine was there before it was set up anew.
        return Ok(());
    }
    bail!(
        "a node with name {name:?} already exists in the cluster: another machine has it; \
         --node-name gives this one a name of its own, `kubectl delete node {name}` removes the other"
    )
}

/// Fetches the control plane's keys and becomes a member of its store.
async fn join_store(
    args: &flags::Join,
    data: &Path,
    client: &Client,
    settings: &mut Settings,
) -> anyhow::Result<()> {
    let key = args.machine.certificate_key.as_deref().context("--certificate-key is missing")?;
    let pki = data.join(up::PKI_FOLDER);
    kubeadm::download_certs(client, &pki, &key.parse()?).await?;
    say(format_args!("[join] the control plane's certificates are here"));
    let plane = settings.control_plane.as_mut().context("the machine has no control plane")?;
    let store_pki = StorePki::ensure(&pki, &settings.node_name, settings.node_ip)?;
    let (cert, key) = store_pki.client();
    let servers = settings.api_servers.iter();
    let endpoint = |server: &SocketAddr| {
        format!("https://{}", SocketAddr::new(server.ip(), plane.store_client_port))
    };
    let access = Access {
        endpoints: servers.map(endpoint).collect(),
        cacert: Some(store_pki.ca()),
        cert: Some(cert),
        key: Some(key),
        user: None,
        command_timeout: 10,
    };
    let own = format!("https://{}", SocketAddr::new(settings.node_ip, plane.store_peer_port));
    refuse_living(&access, &settings.node_name, &own).await?;
    plane.store_joins = become_member(&access, &settings.node_name, &own).await?;
    say(format_args!("[join] the store knows this machine as a member"));
    Ok(())
}

/// The members of a machine whose place this one takes: it had the same name or address.
fn predecessors<'a>(members: &'a [pb::Member], name: &str, own: &str) -> Vec<&'a pb::Member> {
    // One without a name has never started: an earlier run of this join has added it.
    let has_run = members.iter().filter(|member| !member.name.is_empty());
    has_run.filter(|member| member.name == name || member.peer_ur_ls == [own]).collect()
}

/// Only a machine that is gone may be replaced.
async fn refuse_living(access: &Access, name: &str, own: &str) -> anyhow::Result<()> {
    let members = until_done(async || StoreClient::connect(access).await?.list().await).await?;
    for member in predecessors(&members, name, own) {
        ensure!(
            !is_alive(access, member).await,
            "the store has a member {} at {} that runs: `kijabi reset` takes its machine out",
            member.name,
            member.peer_ur_ls.join(",")
        );
    }
    Ok(())
}

/// Adds a member with the peer URL `own`, unless an earlier run did, and returns the members as the
/// new one has to be started with. It votes once it has caught up.
async fn become_member(access: &Access, name: &str, own: &str) -> anyhow::Result<String> {
    let joined = until_done(async || try_become_member(access, name, own).await).await;
    joined.context("the store takes no new member")
}

/// Asks the store again: another machine may be joining, or a leader being elected.
pub(crate) async fn until_done<T>(
    attempt: impl AsyncFn() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = clock::now() + CLUSTER_MAX;
    loop {
        match attempt().await {
            Err(_) if clock::now() < deadline => tokio::time::sleep(CLUSTER_POLL).await,
            result => return result,
        }
    }
}

async fn try_become_member(access: &Access, name: &str, own: &str) -> anyhow::Result<String> {
    let store = StoreClient::connect(access).await?;
    let mut members = store.list().await?;
    // The old id goes for good: a member without its votes and its log must never speak under it.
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
