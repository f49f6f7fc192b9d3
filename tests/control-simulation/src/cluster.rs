//! The processes of the cluster, each on a machine of its own.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use kijabi_apiserver::ApiServer;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_pki::{Pki, PkiOptions};
use kijabi_server::config::{Parsed, parse};
use kijabi_simulation::kernel::names::fixed_address;
use kijabi_simulation::kernel::with;
use kijabi_simulation::process::Process;
use kijabi_simulation::verdict::fail;
use kube::client::Body;
use kube::config::{AuthInfo, Kubeconfig};
use parking_lot::Mutex;
use tower::BoxError;

use crate::link::{self, Troubles};
use crate::machine::{INSTANCES_MAX, NODE_GRACE, ROLES, Role, name_of};
use crate::world::World;

/// Outside the simulated disks, and shared by all API servers.
const PKI: &str = "pki";

pub(crate) struct Cluster {
    pub(crate) world: Arc<Mutex<World>>,
    pub(crate) troubles: Troubles,
    pub(crate) webhooks_fail_until: Mutex<Duration>,
    members: usize,
    servers: usize,
    pub(crate) pki: Pki,
    processes: Mutex<BTreeMap<usize, Process>>,
}

/// As the program's roles do.
fn without_managed_fields(mut request: http::Request<Body>) -> http::Request<Body> {
    let accept = HeaderValue::from_static("application/json;drop=metadata.managedFields");
    request.headers_mut().entry("accept").or_insert(accept);
    request
}

impl Cluster {
    pub(crate) fn new(members: usize, servers: usize) -> Arc<Self> {
        let pki = Pki::ensure(Path::new(PKI), &PkiOptions::default()).expect("a new directory");
        let (world, troubles, webhooks_fail_until, processes) = Default::default();
        Arc::new(Self { world, troubles, webhooks_fail_until, members, servers, pki, processes })
    }

    pub(crate) fn machines(&self, role: Role) -> std::ops::Range<usize> {
        let first = role as usize * INSTANCES_MAX;
        let count = match role {
            Role::Store => self.members,
            Role::Api => self.servers,
            Role::Manager | Role::Scheduler => 2,
            Role::Node => INSTANCES_MAX,
        };
        first..first + count
    }

    /// The machine that holds the role's Lease.
    pub(crate) fn leader(&self, role: Role) -> Option<usize> {
        let leaders = self.world.lock().leaders();
        self.machines(role)
            .find(|machine| leaders.iter().any(|it| it.starts_with(&name_of(*machine))))
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.machines(Role::Store).map(|it| format!("http://{}:2379", fixed_address(it))).collect()
    }

    /// A client of each API server; without credentials if `user` is empty.
    pub(crate) async fn clients(&self, user: &str, group: Option<&str>) -> Vec<kube::Client> {
        let text = if user.is_empty() {
            self.pki.admin_kubeconfig()
        } else {
            self.pki.component_kubeconfig(user, group)
        };
        let file = Kubeconfig::from_yaml(&text.expect("a certificate")).expect("a kubeconfig");
        let mut config = kijabi_client::direct_config(file).await.expect("a whole kubeconfig");
        config.tls_server_name = Some("kubernetes".to_owned());
        if user.is_empty() {
            config.auth_info = AuthInfo::default();
        }
        let client = |server| {
            config.cluster_url =
                format!("https://{}:6443", fixed_address(server)).parse().expect("a URL");
            kijabi_client::transport::client(&config, None, without_managed_fields)
                .expect("a client")
        };
        self.machines(Role::Api).map(client).collect()
    }

    /// Starts a machine's process unless it runs.
    pub(crate) fn launch(self: &Arc<Self>, machine: usize) {
        let start = || {
            if self.machines(Role::Store).contains(&machine) {
                return Process::start(machine, self.member(machine), 1);
            }
            let cluster = self.clone();
            Process::spawn(machine, 1, async move |process| {
                // As a task, so that after a pause the election has no precedence over the workers.
                let ended = tasks::spawn("role", cluster.serve(machine, process.id)).await;
                Err(format!("{ended:?}"))
            })
        };
        self.processes.lock().entry(machine).or_insert_with(start);
    }

    pub(crate) fn kill(&self, machine: usize) {
        self.check_processes();
        if let Some(process) = self.processes.lock().remove(&machine) {
            process.kill();
        }
    }

    pub(crate) fn pause(&self, machine: usize, pause: bool) {
        if let Some(process) = self.processes.lock().get(&machine) {
            with(|kernel| kernel.pause(process.id, pause));
        }
    }

    pub(crate) fn check_processes(&self) {
        for (machine, process) in &*self.processes.lock() {
            if let Some(why) = process.exit() {
                fail("CRASH", &format!("{} has ended: {why}", name_of(*machine)));
            }
        }
    }

    fn member(&self, machine: usize) -> kijabi_server::Config {
        let peer = |it| format!("http://{}:2380", fixed_address(it));
        let all: Vec<_> =
            self.machines(Role::Store).map(|it| format!("m{it}={}", peer(it))).collect();
        let data = with(|kernel| kernel.machines[machine].disk.storage.root.join("data"));
        let flags = vec![
            format!("--name=m{machine}"),
            format!("--data-dir={}", data.display()),
            "--listen-client-urls=http://0.0.0.0:2379".to_owned(),
            format!("--advertise-client-urls={}", self.endpoints()[machine]),
            "--listen-peer-urls=http://0.0.0.0:2380".to_owned(),
            format!("--initial-advertise-peer-urls={}", peer(machine)),
            format!("--initial-cluster={}", all.join(",")),
            // Heartbeats would be most of a seed's cost.
            "--heartbeat-interval=1000".to_owned(),
            "--election-timeout=5000".to_owned(),
        ];
        let Ok(Parsed::Run(config)) = parse(flags, []) else { panic!("the flags are refused") };
        // The simulated disk copies a file at each sync.
        kijabi_server::Config { wal_file_bytes: 128 << 10, ..*config }
    }

    async fn serve(self: Arc<Self>, machine: usize, process: usize) -> Result<(), BoxError> {
        let (role, name) = (ROLES[machine / INSTANCES_MAX], name_of(machine));
        let (identity, never) = (format!("{name}-{process}"), Shutdown::new());
        let linked =
            |servers| link::client(self.world.clone(), self.troubles.clone(), role, servers);
        match role {
            Role::Store => unreachable!("members have a start of their own"),
            Role::Api => {
                let config = kijabi_apiserver::Config {
                    advertise_address: Some(fixed_address(machine).into()),
                    etcd_endpoints: self.endpoints(),
                    pki_dir: PKI.into(),
                    hostname: name,
                    // Small ranges, so that addresses and ports are soon used again.
                    service_ranges: "10.96.0.0/28".parse()?,
                    node_ports: (30_000, 30_011),
                    ..Default::default()
                };
                ApiServer::start(config).await?.wait().await;
            }
            Role::Manager => {
                let client = linked(self.clients("system:kube-controller-manager", None).await);
                let options = kijabi_controllers::Options {
                    anonymous_client: Some(linked(self.clients("", None).await)),
                    root_ca_pem: self.pki.ca_pem().to_owned(),
                    cluster_cidr: "172.16.0.0/22".to_owned(),
                    node_monitor_grace_period: NODE_GRACE,
                    ..kijabi_controllers::Options::new(client, identity)
                };
                kijabi_controllers::run(options, never).await?;
            }
            Role::Scheduler => {
                let client = linked(self.clients("system:kube-scheduler", None).await);
                let options = kijabi_scheduler::Options {
                    client,
                    identity,
                    config: Default::default(),
                    pace: Default::default(),
                };
                kijabi_scheduler::run(options, never).await?;
            }
            Role::Node => {
                let user = format!("system:node:{name}-0");
                let client = linked(self.clients(&user, Some("system:nodes")).await);
                let mut config = kijabi_agent::hollow::Config::new(client, 1);
                config.prefix = format!("{name}-");
                kijabi_agent::hollow::run(config, never).await?;
            }
        }
        Ok(())
    }
}
