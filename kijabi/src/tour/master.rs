//! One master of the tour. It exits when its stdin closes, so it cannot outlive the tour.

use std::net::{Ipv4Addr, SocketAddr};

use kijabi_apiserver::ClusterDefaults;
use kijabi_common::supervisor::OnError;
use kijabi_common::tasks::Shutdown;
use kijabi_lifecycle::machine::ingress::IngressPorts;
use kijabi_lifecycle::machine::layout::{HISTORY_DIR, PKI_DIR, STORE_DIR};
use kijabi_server::config::Options;
use rustix::process::{Signal, getpid, kill_process};

use crate::cli::testing::DemoMaster;
use crate::run::assembly::Assembly;
use crate::run::clients::ControlPlaneClients;

pub(super) const POD_RANGE: &str = "172.16.0.0/16";
const SERVICE_RANGE: &str = "10.96.0.0/16";

pub(super) fn url(address: SocketAddr) -> String {
    format!("http://{address}")
}

pub(crate) async fn run(args: DemoMaster, stop: Shutdown) -> anyhow::Result<()> {
    std::thread::spawn(|| {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        // A graceful stop would wait for a quorum, and the others end too.
        let _ = kill_process(getpid(), Signal::KILL);
    });
    Assembly::run(OnError::Restart, &stop, async |roles| {
        tokio::select! {
            () = stop.wait() => Ok(()),
            ended = serve(&args, roles) => ended,
        }
    })
    .await
}

async fn serve(args: &DemoMaster, roles: &Assembly) -> anyhow::Result<()> {
    let own = args.directory.join(&args.name);
    let store = kijabi_server::Config {
        name: args.name.clone(),
        data_dir: own.join(STORE_DIR),
        listen_client_urls: vec![url(args.store)],
        advertise_client_urls: vec![url(args.store)],
        listen_peer_urls: vec![url(args.peer)],
        initial_advertise_peer_urls: vec![url(args.peer)],
        initial_cluster: args.initial_cluster.clone(),
        ..kijabi_server::Config::default()
    };
    roles.start_store(store, Options::default()).await?;
    let mut config = kijabi_apiserver::Config {
        listen: args.api,
        advertise_address: Some(args.api.ip()),
        etcd_endpoints: vec![url(args.store)],
        pki_dir: args.directory.join(PKI_DIR),
        cluster_defaults: ClusterDefaults::Never,
        ..kijabi_apiserver::Config::default()
    };
    config.history.directory = Some(own.join(HISTORY_DIR));
    config.history.asks_peers = false;
    config.service_ranges = SERVICE_RANGE.parse().map_err(anyhow::Error::msg)?;
    let api = roles.start_api(config).await?;
    let clients = ControlPlaneClients {
        data: &args.directory,
        pki: api.pki(),
        via: None,
        identity: args.name.clone(),
        paces: Default::default(),
        cluster_cidr: POD_RANGE.to_owned(),
        cluster_domain: crate::cli::machine::SERVICE_DNS_DOMAIN,
        node_monitor_grace_period: kijabi_controllers::NODE_MONITOR_GRACE_PERIOD,
        metrics_address: None,
        ingress_address: Ipv4Addr::LOCALHOST.into(),
        ingress_ports: IngressPorts(0, 0),
    };
    clients.start(roles).await?;
    roles.first_end().await
}
