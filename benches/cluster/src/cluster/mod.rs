//! `kijabi bench cluster`: rolls out plain Deployments, or many applications, on hollow nodes.
//!
//! By default every role runs as a child process, so that CPU and memory can be attributed to it. All
//! other figures come from the Kubernetes API and work on any cluster.

mod applications;
mod deployments;
pub(crate) mod edge;
pub(crate) mod lists;
mod manifests;
mod observe;
mod peer;
pub(crate) mod report;
mod restart;
mod roles;
mod versus;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use futures::FutureExt as _;
use futures::future::OptionFuture;
use k8s_openapi::api::core::v1::{Namespace, Node};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kijabi_common::{clock, rng};
use kijabi_store_bench::load::{Common, limits, unused_flags};
use kijabi_store_client::duration;
use kube::api::{DeleteParams, ListParams};
use kube::config::Kubeconfig;
use kube::{Api, Client};

use self::applications::Applications;
use self::deployments::Deployments;
pub(crate) use self::peer::ApiServer;
use self::report::{Phase, Report};
use self::roles::Roles;
use self::versus::Versus;

/// Label and taint of a run's hollow nodes; the value is the run's name. They keep the run's pods
/// off real nodes, and other pods off the hollow ones.
const RUN_LABEL: &str = "kijabi/bench";
const POLL: Duration = Duration::from_millis(100);
const CLEANUP_MAX: Duration = Duration::from_secs(300);

/// Flags of `kijabi bench cluster`.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Hollow nodes to start; 0 uses the nodes that the cluster of --kubeconfig has.
    #[arg(long, default_value_t = 1_000)]
    nodes: usize,
    /// Pods to roll out.
    #[arg(long, default_value_t = 3_000, value_parser = clap::value_parser!(u32).range(1..))]
    pods: u32,
    /// Deployments among which the pods are divided; 20 share a namespace.
    #[arg(long, default_value_t = 1, conflicts_with = "applications", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    deployments: u32,
    /// Instead of one Deployment: install, update and uninstall this many applications that are shaped
    /// like Helm charts, each with 5 pods.
    #[arg(long, conflicts_with = "pods", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    applications: Option<u32>,
    /// Neither update nor uninstall the applications.
    #[arg(long, requires = "applications")]
    install_only: bool,
    /// Give the hollow nodes all the watches of real ones, such as those of their network and volumes.
    #[arg(long)]
    network_watches: bool,
    /// Services to create first; one selects the pods of each Deployment.
    #[arg(long, default_value_t = 0)]
    services: u32,
    /// NetworkPolicies to create first; one selects the pods of each Deployment.
    #[arg(long, default_value_t = 0)]
    policies: u32,
    /// At the end, kill and restart the API server, and measure how the nodes return.
    #[arg(long, conflicts_with_all = ["kubeconfig", "one_process", "beside", "applications"])]
    restart: bool,
    /// Measure this cluster instead of starting one. --server-pid names its local processes.
    #[arg(long)]
    kubeconfig: Option<PathBuf>,
    /// Image of the pods; hollow nodes do not pull it.
    #[arg(long, default_value = "registry.k8s.io/pause:3.10")]
    image: String,
    /// How long to measure the idle cluster before the rollout, after --warm-up.
    #[arg(long, default_value = "10s", value_parser = duration)]
    idle: Duration,
    /// Give up after this time.
    #[arg(long, default_value = "20m", value_parser = duration)]
    timeout: Duration,
    /// New directory for data and logs, which is kept; a temporary one if not given.
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// The kijabi program that runs the roles; this one if not given.
    #[arg(long)]
    program: Option<PathBuf>,
    /// Run the control plane in one process, as `kijabi up` and a master do, instead of one for each role.
    #[arg(long, conflicts_with = "kubeconfig")]
    one_process: bool,
    /// Take turns with Kubernetes: a directory with etcd, kube-apiserver, kube-scheduler and
    /// kube-controller-manager.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["kubeconfig", "data_dir"])]
    beside: Option<PathBuf>,
    /// Turns of each side.
    #[arg(long, default_value_t = 2, requires = "beside", value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Draw the comparison into this SVG file.
    #[arg(long, value_name = "FILE", requires = "beside")]
    chart: Option<PathBuf>,
}

/// What `--beside` needs in its directory.
pub(crate) const PEER_PROGRAMS: [&str; 4] =
    ["etcd", "kube-apiserver", "kube-scheduler", "kube-controller-manager"];

impl Options {
    /// Warns about the shared flags that have no effect on this run.
    pub(crate) fn warn_of_unused_flags(&self) {
        unused_flags::warn("cluster", |flag| {
            matches!(flag, "warm-up" | "json" | "quiet")
                || flag == "server-pid" && self.beside.is_none()
        });
    }

    fn watch_of_pods(&self, run: &str) -> String {
        if self.applications.is_none() && self.deployments == 1 {
            format!("/api/v1/namespaces/{run}/pods?watch=true")
        } else {
            format!("/api/v1/pods?watch=true&labelSelector={RUN_LABEL}%3D{run}")
        }
    }

    fn prepare(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.nodes > 0 || self.kubeconfig.is_some(),
            "--nodes=0 needs --kubeconfig"
        );
        let _ = kijabi_net::tls::provider().install_default();
        // The hollow nodes inherit the limit. Each has a watch and up to three requests in flight.
        limits::raise(self.nodes * 2).or_else(|_| limits::raise(self.nodes))
    }
}

/// Starts a cluster and measures it: Kubernetes if `peer` has the paths of [`PEER_PROGRAMS`].
pub(crate) async fn turn(
    options: &Options,
    common: &Common,
    peer: Option<&[PathBuf; 4]>,
) -> anyhow::Result<Report> {
    options.prepare()?;
    let roles = Roles::new(options.program.as_deref(), options.data_dir.clone(), &[])?;
    run_once(options, common, &roles, "bench", peer).await
}

/// Runs the benchmark and prints its report.
///
/// # Errors
/// If a role exits, the API rejects a request, or the pods are not Ready within `--timeout`.
pub async fn run(options: &Options, common: &Common) -> anyhow::Result<()> {
    options.prepare()?;
    if let Some(programs) = &options.beside {
        return beside(options, common, programs).await;
    }
    let roles =
        Roles::new(options.program.as_deref(), options.data_dir.clone(), &common.server_pid)?;
    let name = format!("bench-{:06x}", rng::below(1 << 24));
    let report = run_once(options, common, &roles, &name, None).await;
    let printed = report.and_then(|report| print(common, &report));
    let Some(kubeconfig) = &options.kubeconfig else { return printed };
    let cleaned = tokio::time::timeout(CLEANUP_MAX, clean_up(kubeconfig, roles, &name)).await;
    let cleaned = cleaned.unwrap_or_else(|late| Err(late.into()));
    printed.and(cleaned.with_context(|| {
        format!("cannot delete namespace {name} and the objects labelled {RUN_LABEL}={name}")
    }))
}

async fn beside(options: &Options, common: &Common, programs: &Path) -> anyhow::Result<()> {
    for name in PEER_PROGRAMS {
        anyhow::ensure!(programs.join(name).is_file(), "{} has no {name}", programs.display());
    }
    let programs = programs.canonicalize()?;
    let programs = PEER_PROGRAMS.map(|name| programs.join(name));
    let mut versus = Versus::default();
    for _ in 0..options.rounds {
        let ours = turn(options, common, None).await.context("Kijabi")?;
        let theirs = turn(options, common, Some(&programs)).await.context("Kubernetes")?;
        versus.rounds.push([ours, theirs]);
    }
    print(common, &versus)?;
    options.chart.as_deref().map_or(Ok(()), |path| versus.draw(path))
}

async fn run_once(
    options: &Options,
    common: &Common,
    roles: &Roles,
    name: &str,
    peer: Option<&[PathBuf; 4]>,
) -> anyhow::Result<Report> {
    let measured = async {
        let kubeconfig = match (&options.kubeconfig, peer) {
            (Some(path), _) => path.clone(),
            (None, Some(programs)) => roles.start_kubernetes(programs).await?,
            (None, None) if options.one_process => roles.start_together().await?,
            (None, None) => roles.start_control_plane().await?,
        };
        measure(options, common, roles, name, &kubeconfig).await
    };
    tokio::select! {
        report = kijabi_store_bench::interrupt::or_signal(measured) => report,
        error = roles.first_exit() => Err(error),
        () = tokio::time::sleep(options.timeout) => Err(anyhow::anyhow!("not finished within --timeout")),
    }
}

fn print(common: &Common, report: &(impl serde::Serialize + ToString)) -> anyhow::Result<()> {
    let text =
        if common.json { serde_json::to_string_pretty(report)? + "\n" } else { report.to_string() };
    Ok(std::io::stdout().write_all(text.as_bytes())?)
}

async fn connect(kubeconfig: &Path) -> anyhow::Result<Client> {
    let parsed = Kubeconfig::read_from(kubeconfig)?;
    let config = kijabi_client::direct_config(parsed).await?;
    Ok(Client::try_from(config)?)
}

async fn measure(
    options: &Options,
    common: &Common,
    roles: &Roles,
    name: &str,
    kubeconfig: &Path,
) -> anyhow::Result<Report> {
    let progress = |text: &str| {
        if !common.quiet {
            eprintln!("{text}");
        }
    };
    let client = connect(kubeconfig).await?;
    let applications = create_objects(&client, options, name).await?;
    let pods = applications.as_ref().map_or(options.pods, Applications::pods);
    let started = clock::now();
    if options.nodes > 0 {
        progress(&format!("starting {} hollow nodes", options.nodes));
        roles.start_nodes(kubeconfig, options, name)?;
        observe::nodes_ready(&client, name, options.nodes).await?;
    }
    let nodes_ready_s = started.elapsed().as_secs_f64();
    progress("measuring the idle cluster");
    tokio::time::sleep(common.warm_up).await;
    let leaders = observe::leaders(&client).await;
    let at_rest = roles.sample();
    tokio::time::sleep(options.idle).await;
    let requests = observe::requests(&client).await;
    let before = roles.sample();
    progress(&format!("creating {pods} pods"));
    let readers = OptionFuture::from(applications.as_ref().map(|it| it.read(&client))).await;
    let readers = readers.transpose()?;
    let deployments = Deployments { options, run: name };
    let creating = match &applications {
        Some(all) => all.apply(&client, 1).left_future(),
        None => deployments.create(&client).right_future(),
    };
    let path = options.watch_of_pods(name);
    let rollout = observe::rollout(&client, &path, pods as usize, before.at, progress);
    let ((), rollout) = tokio::try_join!(creating, rollout)?;
    let after = roles.sample();
    let requests = report::increase(&requests, observe::requests(&client).await);
    let open_watches = observe::open_watches(&client).await;
    let mut later = Vec::new();
    if let (Some(applications), Some(readers)) = (&applications, readers) {
        if !options.install_only {
            later = update_and_delete(&client, roles, applications, progress).await?;
        }
        readers.finish()?;
    }
    let leaders_after = observe::leaders(&client).await;
    let slowest_p99_s = observe::slowest_p99(&client).await;
    let restart = options.restart.then(|| restart::run(&client, roles, options.nodes));
    Ok(Report {
        restart: OptionFuture::from(restart).await.transpose()?,
        nodes: options.nodes,
        pods,
        nodes_ready_s,
        rollout,
        roles: report::costs([&at_rest, &before, &after], pods),
        later,
        leader_changes: leaders.iter().zip(&leaders_after).filter(|(old, new)| old != new).count(),
        relists: report::relists(&requests),
        requests,
        open_watches,
        slowest_p99_s,
        idle_device_bytes_per_s: (before.device_bytes - at_rest.device_bytes) as f64
            / (before.at - at_rest.at).as_secs_f64(),
    })
}

/// Creates the objects that must exist before the rollout.
async fn create_objects<'a>(
    client: &Client,
    options: &'a Options,
    name: &'a str,
) -> anyhow::Result<Option<Applications<'a>>> {
    Deployments { options, run: name }.prepare(client).await?;
    let Some(count) = options.applications else { return Ok(None) };
    let applications = Applications::new(options, name, count);
    applications.prepare(client).await?;
    Ok(Some(applications))
}

async fn update_and_delete(
    client: &Client,
    roles: &Roles,
    applications: &Applications<'_>,
    progress: impl Fn(&str),
) -> anyhow::Result<Vec<Phase>> {
    let mut phases = Vec::new();
    for (phase, work) in [
        ("update", applications.update(client).left_future()),
        ("deletion", applications.delete(client).right_future()),
    ] {
        progress(&format!("{phase} of the applications"));
        let (requests, before) = (observe::requests(client).await, roles.sample());
        work.await?;
        let after = roles.sample();
        let requests = report::increase(&requests, observe::requests(client).await);
        phases.push(Phase::new(phase, [&before, &after], applications.pods(), requests));
    }
    Ok(phases)
}

/// Deletes what the run created in an existing cluster.
async fn clean_up(kubeconfig: &Path, roles: Roles, name: &str) -> anyhow::Result<()> {
    // Running hollow nodes would register again.
    drop(roles);
    let client = connect(kubeconfig).await?;
    Api::<Namespace>::all(client.clone()).delete(name, &DeleteParams::default()).await?;
    let ours = ListParams::default().labels(&format!("{RUN_LABEL}={name}"));
    for namespace in Api::<Namespace>::all(client.clone()).list(&ours).await? {
        let name = namespace.metadata.name.unwrap_or_default();
        Api::<Namespace>::all(client.clone()).delete(&name, &DeleteParams::default()).await?;
    }
    let definitions = Api::<CustomResourceDefinition>::all(client.clone());
    if definitions.list_metadata(&ours).await.is_ok_and(|it| !it.items.is_empty()) {
        definitions.delete_collection(&DeleteParams::default(), &ours).await?;
    }
    Api::<Node>::all(client).delete_collection(&DeleteParams::default(), &ours).await?;
    Ok(())
}
