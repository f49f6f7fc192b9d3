//! `kijabi status`: summarises this machine and its cluster.
//!
//! Every query has a timeout and may fail, so the command also works without a quorum.

mod machines;
mod print;
mod problem;
mod problems;
mod redundancy;
mod reported;
mod transitions;

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::join_all;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use kijabi_model::version::Level;
use kube::api::ListParams;
use kube::config::AuthInfo;
use kube::{Api, Client, ResourceExt as _};
use serde::Serialize;

use self::machines::Reporter;
pub(crate) use self::problem::{Kind, Problem, Severity, lines};
use kijabi_common::terminal::say;
use kijabi_lifecycle::backup::{LastBackup, record as backups};
use kijabi_lifecycle::cluster::survey::Survey;
use kijabi_lifecycle::cluster::{cluster_info, key_sync, split};
use kijabi_lifecycle::machine::api::{self, api_client};
use kijabi_lifecycle::machine::identity::{NodeIdentity, REFUSED};
use kijabi_lifecycle::machine::node_flags::host_of;
use kijabi_lifecycle::machine::servers::Servers;
use kijabi_lifecycle::machine::settings::Settings;
use kijabi_lifecycle::machine::{address, expiry, layout, pid, reachability};

use self::redundancy::Redundancy;
use super::rotation;
use crate::cli::machine as flags;
use crate::run::{assembly, fence, floating};

/// How long an API server may take to answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The whole report, which `-o json` serializes directly.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    healthy: bool,
    machine: Machine,
    /// `None` on a worker.
    store: Option<Survey>,
    api_servers: Vec<ApiServer>,
    /// The highest API level that any API server serves.
    api_level: Option<String>,
    upgrade_unfinished: bool,
    floating_address: Option<Floating>,
    /// All nodes, or on a worker its own; `None` if no API server can tell.
    nodes: Option<Vec<NodeState>>,
    /// The certificate that expires first.
    certificate: Option<Certificate>,
    last_backup: Option<LastBackup>,
    /// The rotation in progress, and the command that resumes it.
    rotation: Option<&'static str>,
    /// Each machine's own report.
    machines: Vec<Reporter>,
    /// `None` on a worker and for `kijabi up`.
    redundancy: Option<Redundancy>,
    /// As lines, each with its remedy.
    problems: Vec<String>,
    problem_details: Vec<Problem>,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Machine {
    /// `None` for `kijabi up`.
    name: Option<String>,
    address: Option<IpAddr>,
    /// The address of the other IP family.
    #[serde(skip_serializing_if = "Option::is_none")]
    second_address: Option<IpAddr>,
    role: &'static str,
    version: &'static str,
    commit: &'static str,
    /// `None` if it does not run.
    pid: Option<i32>,
    /// Why its last run has failed.
    last_error: Option<String>,
}

#[derive(Debug, Serialize)]
struct ApiServer {
    address: SocketAddr,
    ready: bool,
    /// `None` if it does not answer.
    version: Option<String>,
    /// The API level that it serves.
    #[serde(skip)]
    level: Option<Level>,
    /// Why it does not answer.
    error: Option<String>,
    /// How far its clock is ahead of this machine's.
    #[serde(rename = "clockOffsetSeconds")]
    clock_offset: Option<i64>,
}

#[derive(Debug, Serialize)]
struct Floating {
    #[serde(flatten)]
    server: ApiServer,
    /// The machine that its Lease names.
    holder: Option<String>,
}

#[derive(Debug, Serialize)]
struct NodeState {
    name: String,
    ready: bool,
    version: String,
    /// By the failure detector.
    suspected: bool,
    #[serde(rename = "diskPressure")]
    disk_pressure: bool,
    #[serde(skip)]
    is_master: bool,
    /// Why it cannot start pods.
    #[serde(skip)]
    sandbox_failure: Option<String>,
}

#[derive(Debug, Serialize)]
struct Certificate {
    file: String,
    expires: String,
}

/// Runs the command. An unhealthy cluster is an error, for the exit code.
pub(crate) async fn status(args: flags::Status) -> anyhow::Result<()> {
    let report = Report::take(&args.data.data_dir).await?;
    match args.output {
        flags::Output::Text => say(format_args!("{}", print::text(&report))),
        flags::Output::Json => say(format_args!("{}", serde_json::to_string_pretty(&report)?)),
    }
    ensure!(report.healthy, "not healthy");
    Ok(())
}

/// What `kijabi status` finds wrong.
pub(super) async fn problems(data: &Path) -> anyhow::Result<Vec<Problem>> {
    Ok(Report::take(data).await?.problem_details)
}

impl Machine {
    fn of(data: &Path, settings: Option<&Settings>, is_worker: bool) -> Self {
        Self {
            name: settings.map(|it| it.node_name.clone()),
            address: settings.map(|it| it.node_ip),
            second_address: settings.and_then(|it| it.second_node_ip),
            role: if is_worker { "worker" } else { "control-plane" },
            version: env!("CARGO_PKG_VERSION"),
            commit: crate::process::commit(),
            pid: pid::running(data).map(|pid| pid.as_raw_nonzero().get()),
            last_error: std::fs::read_to_string(data.join(layout::LAST_ERROR)).ok(),
        }
    }
}

impl Report {
    async fn take(data: &Path) -> anyhow::Result<Self> {
        let settings = Settings::load(data)?;
        let is_up = kijabi_lifecycle::machine::directory::is_kijabis(data)
            && data.join(layout::ADMIN_KUBECONFIG).exists();
        ensure!(
            settings.is_some() || is_up,
            "{} is not initialized: run `kijabi init` or `kijabi join`",
            data.display()
        );
        let data = &data.canonicalize().context("cannot read the data directory")?;
        let settings = settings.as_ref();
        let is_worker = settings.is_some_and(|it| it.control_plane.is_none());
        let store =
            async { if is_worker { None } else { Some(Survey::take(data, settings).await) } };
        let api = async {
            let servers = api_servers(data, settings).await;
            (nodes(data, settings, &servers).await, servers)
        };
        let keys = async { key_sync::check(data, settings?).await.err() };
        let split = async { Some(split::find(data, settings?).await) };
        let (store, (nodes, api_servers), last_backup, floating_address, old_keys, split) = tokio::join!(
            store,
            api,
            LastBackup::find(data, settings),
            floating_address(data, settings),
            keys,
            split
        );
        let has_api = nodes.is_some() && settings.is_some() && !is_worker;
        let rotation = if has_api { soon(rotation::in_progress(data)).await } else { None };
        let certificates = expiry::all(data);
        let first = certificates.iter().min_by_key(|certificate| certificate.not_after);
        let is_shown =
            |it: &&Node| !is_worker || settings.is_some_and(|own| own.node_name == it.name_any());
        let mut report = Self {
            machine: Machine::of(data, settings, is_worker),
            store,
            api_level: api_servers.iter().filter_map(|it| it.level).max().map(|it| it.to_string()),
            upgrade_unfinished: transitions::is_upgrade_unfinished(data, &api_servers),
            api_servers,
            floating_address,
            nodes: nodes
                .as_ref()
                .map(|all| all.iter().filter(is_shown).map(NodeState::of).collect()),
            certificate: first.map(|it| Certificate {
                file: it.path.strip_prefix(data).unwrap_or(&it.path).display().to_string(),
                expires: Timestamp::from_second(it.not_after as i64)
                    .unwrap_or_default()
                    .to_string(),
            }),
            last_backup,
            rotation: rotation.flatten(),
            ..Self::default()
        };
        let clock = expiry::clock_problem(&certificates);
        let mut found =
            Vec::from_iter(clock.map(|it| report.own(Kind::Clock, it, "Set the clock")));
        found
            .extend(old_keys.map(|it| {
                report.own(Kind::Certificate, it, "start another control plane machine")
            }));
        found.extend(report.problems_of_machine(data, settings).await);
        let nodes = nodes.unwrap_or_default();
        found.extend(problems::find(&report, settings, |it| report.name_at(it, &nodes)));
        found.extend(problems::of_pod_ranges(&nodes));
        found.extend(problems::of_certificates(&report, &certificates));
        if has_api {
            found.extend(problems_in_api(data, found.is_empty()).await);
        } else if settings.is_none() && report.nodes.is_some() {
            found.extend(problems_of_addons(data, found.is_empty()).await);
        }
        if let Some(settings) = settings {
            found.extend(problems::of_next_start(&report, data));
            report.ask_machines(data, settings, &nodes, &mut found).await;
            transitions::add_split(&report, &split.unwrap_or_default(), &mut found);
            found.extend(transitions::of_worker(&report, data, settings).await);
        }
        if let Err(fenced) = fence::check(data) {
            // The other remedies are for a machine that is part of the cluster.
            found = vec![report.own(Kind::Process, fenced, "kijabi reset")];
        }
        (report.healthy, report.problems) = (found.is_empty(), lines(&found));
        report.problem_details = found;
        Ok(report)
    }

    /// Adds the machines' reports, and what follows from them.
    async fn ask_machines(
        &mut self,
        data: &Path,
        settings: &Settings,
        nodes: &[Node],
        found: &mut Vec<Problem>,
    ) {
        if let Some(plane) = &settings.control_plane {
            let shared = machines::shared_targets(self, nodes, settings);
            self.machines = machines::ask_all(data, nodes, &shared).await;
            found.extend(reported::of_roles(&self.machines, nodes));
            found.extend(reported::of_settings(&self.machines, nodes));
            found.extend(reported::of_distance(&self.machines, &plane.store_args));
        } else {
            self.machines.extend(machines::of_worker(data, nodes, &settings.node_name).await);
        }
        found.extend(reported::of_interfaces(&self.machines));
        found.extend(reported::of_archives(&self.machines));
        found.extend(reported::of_paths(&self.machines, nodes));
        self.redundancy =
            self.store.as_ref().map(|it| redundancy::judge(it, &self.machines, found));
        if let Some((redundancy, endpoint)) =
            self.redundancy.as_mut().zip(settings.cluster.control_plane_endpoint.as_ref())
            && let Some(node) = nodes.iter().find(|it| reported::is_own_name(it, host_of(endpoint)))
        {
            redundancy.deny(format!("the endpoint {endpoint} leads to {} alone", node.name_any()));
        }
    }

    /// An outage of this machine.
    fn own(&self, kind: Kind, message: impl std::fmt::Display, remedy: &str) -> Problem {
        let problem =
            Problem::new(kind, Severity::of_outage(self.store.is_some()), message, remedy);
        Problem { machine: self.machine.name.clone(), ..problem }
    }

    fn name_at(&self, address: IpAddr, nodes: &[Node]) -> Option<String> {
        let is_there = |at: Option<SocketAddr>| at.is_some_and(|it| it.ip() == address);
        let member = self.store.iter().flat_map(|it| &it.members).find(|it| is_there(it.address()));
        let node = || nodes.iter().find(|it| is_there(api::agent_of(it))).map(Node::name_any);
        member.map(|it| it.name.clone()).or_else(node)
    }

    /// What is wrong with its address and its credentials.
    async fn problems_of_machine(&self, data: &Path, settings: Option<&Settings>) -> Vec<Problem> {
        let (is_worker, mut found) = (self.store.is_none(), Vec::new());
        let lost = settings.and_then(|it| address::check(it).err());
        found.extend(
            lost.map(|it| {
                self.own(Kind::Network, it, "give it back, or set node-ip in machine.yaml")
            }),
        );
        if let Some(why) = kijabi_lifecycle::program::failure(data) {
            let message = format!(
                "an upgrade or rollback has failed here: {}",
                why.replace(char::is_control, " ")
            );
            let remedy = format!(
                "run it again, or delete {}",
                data.join(kijabi_lifecycle::program::FAILURE).display()
            );
            found.push(Problem {
                severity: Severity::Warning,
                ..self.own(Kind::Upgrade, message, &remedy)
            });
        }
        let keys = layout::check_keys(data, settings.is_some()).err().filter(|_| !is_worker);
        found.extend(
            keys.map(|it| {
                self.own(Kind::Certificate, it, "copy from another control plane machine")
            }),
        );
        if !is_worker && settings.is_some() && self.nodes.is_some() && self.rotation.is_none() {
            let unknown = soon(cluster_info::unknown_ca(data)).await.flatten();
            found.extend(
                unknown.map(|it| {
                    self.own(Kind::Certificate, it, "a restart of kijabi here corrects it")
                }),
            );
        }
        if let Some(server) = self.api_servers.iter().find(|server| server.ready)
            && is_worker
            && self.nodes.is_none()
        {
            let identity = NodeIdentity::new(data);
            let refused =
                tokio::time::timeout(RESPONSE_TIMEOUT, identity.is_refused(server.address));
            let remedy = "run here what `kijabi token create --print-join-command` prints";
            found.extend(
                (refused.await == Ok(true)).then(|| self.own(Kind::Certificate, REFUSED, remedy)),
            );
        }
        found
    }
}

/// Problems found in the cluster's objects. A failed query counts only if all else `is_well`.
async fn problems_in_api(data: &Path, is_well: bool) -> Vec<Problem> {
    let of_backups = async { backups::problem(data, &api::client(data).await?).await };
    let of_lease = async |role: &str| {
        let leases = Api::<Lease>::namespaced(api::client(data).await.ok()?, "kube-system");
        problems::of_lease(role, soon(leases.get(role)).await?)
    };
    let (of_addons, of_backups, scheduler, controllers) = tokio::join!(
        problems_of_addons(data, is_well),
        soon(of_backups),
        of_lease(assembly::SCHEDULER),
        of_lease(assembly::CONTROLLERS)
    );
    let unknown = is_well
        .then(|| (None, "the state of backups cannot be read".to_owned(), "try again".to_owned()));
    let of_backups = of_backups.unwrap_or(unknown).map(|(machine, message, remedy)| Problem {
        machine,
        ..Problem::new(Kind::Backup, Severity::Warning, message, remedy)
    });
    [scheduler, controllers, of_backups].into_iter().flatten().chain(of_addons).collect()
}

async fn problems_of_addons(data: &Path, is_well: bool) -> Vec<Problem> {
    let failures = async {
        kijabi_addons::failures(&api::client(data).await?).await.map_err(anyhow::Error::msg)
    };
    let unread = is_well.then(|| "the state of manifests and HelmCharts cannot be read".to_owned());
    let all = soon(failures).await.unwrap_or_else(|| Vec::from_iter(unread)).into_iter();
    all.map(|it| Problem::new(Kind::Addon, Severity::Warning, it, "see `kijabi why -A`")).collect()
}

async fn floating_address(data: &Path, settings: Option<&Settings>) -> Option<Floating> {
    let address = (settings?.cluster.floating_address?, settings?.plane().ok()?.bind_port);
    let ca_pem = NodeIdentity::new(data).ca_pem().unwrap_or_default();
    let lease = async {
        let leases = Api::<Lease>::namespaced(api::client(data).await?, "kube-system");
        anyhow::Ok(leases.get(floating::LEASE).await?)
    };
    let (server, lease) = tokio::join!(api_server(address.into(), &ca_pem), soon(lease));
    let holder = lease.and_then(|it| Some(it.spec?.holder_identity?.split_once('_')?.0.to_owned()));
    Some(Floating { server, holder })
}

async fn api_servers(data: &Path, settings: Option<&Settings>) -> Vec<ApiServer> {
    let Some(settings) = settings else { return Vec::new() };
    let plane = settings.control_plane.as_ref();
    let own = plane.map(|plane| SocketAddr::new(settings.node_ip, plane.bind_port));
    let mut known = Servers::new(data, own, &settings.node_name).known(&settings.api_servers);
    known.sort_unstable();
    let ca_pem = NodeIdentity::new(data).ca_pem().unwrap_or_default();
    join_all(known.into_iter().map(|address| api_server(address, &ca_pem))).await
}

async fn api_server(address: SocketAddr, ca_pem: &str) -> ApiServer {
    let client = api_client(address, Some(ca_pem), AuthInfo::default());
    let ready = async { soon(api::is_ready(client.as_ref().ok()?)).await };
    let version = async {
        let client = client.as_ref().map_err(|error| anyhow::anyhow!("{error:#}"))?;
        let answer = tokio::time::timeout(RESPONSE_TIMEOUT, client.apiserver_version()).await;
        anyhow::Ok(answer.ok().context("timed out")??)
    };
    let offset = async { soon(clock_offset(client.as_ref().ok()?)).await };
    let (ready, version, clock_offset) = tokio::join!(ready, version, offset);
    let error = version.as_ref().err().map(|error| error.root_cause().to_string());
    let level = version
        .as_ref()
        .ok()
        .and_then(|it| Level::of_server(&it.minor, it.emulation_minor.as_deref()));
    let version = version.ok().map(|it| it.git_version);
    ApiServer { address, ready: ready.is_some(), version, level, error, clock_offset }
}

async fn clock_offset(client: &Client) -> anyhow::Result<i64> {
    let answer = client.send(http::Request::get("/version").body(Vec::new().into())?).await?;
    let date = answer.headers().get(http::header::DATE).context("no Date")?;
    let theirs = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(date)?;
    Ok(theirs.as_second() - kijabi_client::time::now().as_second())
}

async fn soon<T, E>(answer: impl Future<Output = Result<T, E>>) -> Option<T> {
    tokio::time::timeout(RESPONSE_TIMEOUT, answer).await.ok()?.ok()
}

async fn nodes(
    data: &Path,
    settings: Option<&Settings>,
    servers: &[ApiServer],
) -> Option<Vec<Node>> {
    let all = async |client: Client| {
        anyhow::Ok(Api::<Node>::all(client).list(&ListParams::default()).await?.items)
    };
    let ready = servers.iter().find(|server| server.ready).map(|server| server.address);
    Some(match settings {
        None => soon(all(api::client(data).await.ok()?)).await?,
        Some(settings) if settings.control_plane.is_some() => {
            soon(all(api::client_via(data, ready?).await.ok()?)).await?
        }
        Some(settings) => {
            let nodes = Api::<Node>::all(NodeIdentity::new(data).client(ready?).ok()?);
            match soon(nodes.list(&ListParams::default())).await {
                Some(all) => all.items,
                None => soon(nodes.get_opt(&settings.node_name)).await?.into_iter().collect(),
            }
        }
    })
}

impl NodeState {
    fn of(node: &Node) -> Self {
        Self {
            is_master: reachability::is_master(node),
            sandbox_failure: kijabi_agent::node::status::sandbox_failure(node).map(str::to_owned),
            name: node.name_any(),
            ready: api::ready(node).is_ok(),
            suspected: kijabi_controllers::suspects::is_suspected(node),
            disk_pressure: node
                .status
                .iter()
                .flat_map(|it| it.conditions.iter().flatten())
                .any(|it| it.type_ == "DiskPressure" && it.status == "True"),
            version: node
                .status
                .as_ref()
                .and_then(|it| it.node_info.clone())
                .unwrap_or_default()
                .kubelet_version,
        }
    }
}
