//! The sections that need a control plane: applications, their growth, lists, the ingress and DNS.

use std::any::Any;
use std::path::{Path, PathBuf};

use clap::Parser;
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use kijabi_common::rng;
use kijabi_store_bench::load::Common;
use kijabi_store_bench::load::scenario::ApiServer;
use kijabi_store_bench::suite::{Kubernetes, Metric, Options, Run, Sample, Section, Side};
use tempfile::TempDir;

use crate::apiserver::config_maps;
use crate::cluster::edge::Edge;
use crate::cluster::report::Report;
use crate::cluster::{self, PEER_PROGRAMS, lists};

const GROWTH: u32 = 10;
/// The share of all CPU time above which the hollow nodes count as the bottleneck.
const GENERATOR_SHARE: f64 = 0.5;

/// Gives the suite these sections.
pub(crate) struct Sections;

impl Kubernetes for Sections {
    fn peers(&self, options: &Options, section: Section) -> &'static [&'static str] {
        match section {
            Section::Cluster | Section::Lists if options.kubernetes_rounds > 0 => &PEER_PROGRAMS,
            Section::Ingress => &["nginx"],
            Section::Dns => &["coredns"],
            _ => &[],
        }
    }

    fn measure<'a>(&self, run: &'a mut Run<'_>, section: Section) -> LocalBoxFuture<'a, ()> {
        match section {
            Section::Cluster => rollouts(run).boxed_local(),
            Section::Growth => growth(run).boxed_local(),
            Section::Lists => large_lists(run).boxed_local(),
            _ => edge(run, section).boxed_local(),
        }
    }

    fn start_api_server<'a>(
        &self,
        program: &'a Path,
        data: PathBuf,
        endpoints: &'a [String],
    ) -> LocalBoxFuture<'a, anyhow::Result<(ApiServer, Box<dyn Any>)>> {
        Box::pin(async move {
            let process = cluster::ApiServer::start(program, data, endpoints).await?;
            let server = ApiServer {
                kubeconfig: process.kubeconfig.clone(),
                load: |target, kubeconfig, verb| Box::pin(config_maps(target, kubeconfig, verb)),
            };
            Ok((server, Box::new(process) as Box<dyn Any>))
        })
    }
}

/// The command line of one turn.
#[derive(Parser)]
struct Turn {
    #[command(flatten)]
    common: Common,
    #[command(flatten)]
    options: cluster::Options,
}

/// The paths of Kubernetes' programs, if it is to run.
async fn kubernetes(run: &mut Run<'_>) -> Option<[PathBuf; 4]> {
    let (rounds, mut found) = (run.options.kubernetes_rounds, Vec::new());
    for name in PEER_PROGRAMS.iter().filter(|_| rounds > 0) {
        found.extend(run.peer(name).await);
    }
    found.try_into().ok()
}

async fn rollouts(run: &mut Run<'_>) {
    let (programs, rounds) = (kubernetes(run).await, run.options.kubernetes_rounds);
    let count = run.options.applications;
    let section = format!("{count} applications on {} nodes", run.options.nodes);
    let peer = programs.is_some().then_some(("Kubernetes", rounds));
    run.in_turns(&section, run.options.rounds, peer, async |run, side| {
        let programs = programs.as_ref().filter(|_| side == Side::Peer);
        Ok(samples(&applications(run, side, count, false, programs).await?))
    })
    .await;
}

async fn large_lists(run: &mut Run<'_>) {
    let (programs, rounds) = (kubernetes(run).await, run.options.kubernetes_rounds);
    let objects = lists::OBJECTS * run.options.load_size / 100;
    let section = format!("eight lists of {objects} objects of 40 kB");
    let peer = programs.is_some().then_some(("Kubernetes", rounds));
    run.in_turns(&section, run.options.rounds, peer, async |run, side| {
        let programs = programs.as_ref().filter(|_| side == Side::Peer);
        let data = TempDir::new_in(&run.data)?;
        let directory = data.path().join("cluster");
        Ok(list_samples(&lists::turn(run.kijabi(side), directory, objects, programs).await?))
    })
    .await;
}

fn list_samples(report: &lists::Report) -> Vec<Sample> {
    let mut samples = vec![Sample::cost("elections", report.elections as f64)];
    for form in &report.forms {
        let (name, load) = (form.name, format!("lists: {}", form.name));
        samples.extend([
            Sample::cost(format!("{name}: growth of memory, MiB"), form.growth_mib)
                .of(&load, Metric::Memory),
            Sample::cost(format!("{name}: CPU a list, ms"), form.cpu_ms_per_list)
                .of(&load, Metric::Cpu),
            Sample::cost(format!("{name}: a quiet client's p99, ms"), form.quiet_p99_ms)
                .of(&load, Metric::Latency),
        ]);
    }
    samples
}

async fn growth(run: &mut Run<'_>) {
    let few = run.options.applications;
    let section = format!("{} applications against {few}", few * GROWTH);
    run.in_turns(&section, run.options.rounds, None, async |run, side| {
        let cost =
            async |count| anyhow::Ok(cpu_ms(&applications(run, side, count, true, None).await?));
        let (few, many) = (cost(few).await?, cost(few * GROWTH).await?);
        Ok(vec![
            Sample::cost("CPU a pod, ms", many).of("growth", Metric::Cpu),
            Sample::cost("as a factor", many / few),
        ])
    })
    .await;
}

async fn applications(
    run: &Run<'_>,
    side: Side,
    count: u32,
    install_only: bool,
    peer: Option<&[PathBuf; 4]>,
) -> anyhow::Result<Report> {
    let data = TempDir::new_in(&run.data)?;
    let words = [
        "cluster".to_owned(),
        "--one-process".to_owned(),
        "--quiet".to_owned(),
        format!("--idle={}ms", run.options.nodes.min(500) * 10),
        format!("--nodes={}", run.options.nodes),
        format!("--applications={count}"),
        format!("--program={}", run.kijabi(side).display()),
        format!("--data-dir={}", data.path().join("cluster").display()),
    ];
    let install_only = install_only.then(|| "--install-only".to_owned());
    let line = Turn::try_parse_from(words.into_iter().chain(install_only))?;
    cluster::turn(&line.options, &line.common, peer).await
}

async fn edge(run: &mut Run<'_>, section: Section) {
    let is_dns = section == Section::Dns;
    let (title, name, what) =
        if is_dns { ("DNS", "coredns", "queries") } else { ("ingress", "nginx", "requests") };
    if let (false, Err(error)) = (is_dns, Edge::own_address()) {
        return run.problem(format!("{title}: not measured: {error:#}"));
    }
    let program = run.peer(name).await;
    let data = run.data.path().join(format!("{title}-{:x}", rng::below(u64::MAX)));
    let previous = match &run.previous {
        Some(program) => Some(Edge::start(program, data.with_extension("previous")).await),
        None => None,
    };
    let edge = Edge::start(&run.program, data).await;
    let peer = program.as_ref().filter(|_| edge.is_ok()).map(|_| (name, run.options.rounds));
    let disturbed = run.disturbed.len();
    run.in_turns(title, run.options.rounds, peer, async |run, side| {
        let edge = previous.as_ref().filter(|_| side == Side::Peer).unwrap_or(&edge);
        let edge = edge.as_ref().map_err(|error| anyhow::anyhow!("{error:#}"))?;
        let program = program.as_deref().filter(|_| side == Side::Peer);
        let length = run.options.each;
        let rate = if is_dns {
            edge.dns(program, length).await?
        } else {
            edge.ingress(program, length).await?
        };
        Ok(vec![
            Sample::rate(format!("{what} a second"), rate.per_second, rate.is_generator_bound)
                .of(title, Metric::Rate),
            Sample::cost("CPU for each, µs", rate.cpu_us).of(title, Metric::Cpu),
            Sample::cost("p99, ms", rate.latency.p99 as f64 / 1e3),
        ])
    })
    .await;
    if !is_dns && peer.is_some() {
        // nginx's workers are killed with their parent, so their CPU time looks like another program's.
        run.disturbed.truncate(disturbed);
    }
}

fn cpu_ms(report: &Report) -> f64 {
    report.control_plane().map(|it| it.cpu_ms_per_pod).sum()
}

fn samples(report: &Report) -> Vec<Sample> {
    let is_bound = report.generator_share() >= GENERATOR_SHARE;
    let load = "applications: installation";
    let plane = || report.control_plane();
    let mut samples = vec![
        Sample::rate("pods Ready a second", report.rollout.ready_per_s, is_bound)
            .of(load, Metric::Rate),
        Sample::cost("CPU a pod, ms", cpu_ms(report)).of(load, Metric::Cpu),
        Sample::cost("memory afterwards, MiB", plane().map(|it| it.final_mib as f64).sum())
            .of(load, Metric::Memory),
        Sample::cost("p99 from a pod's creation to Ready, s", report.rollout.startup_p99_s),
    ];
    for phase in &report.later {
        let name = phase.name;
        let load = format!("applications: {name}");
        samples.push(
            Sample::rate(format!("{name}: pods a second"), phase.pods_per_s, false)
                .of(&load, Metric::Rate),
        );
        let cpu = phase.control_plane_cpu_ms_per_pod;
        samples.push(Sample::cost(format!("{name}: CPU a pod, ms"), cpu).of(&load, Metric::Cpu));
    }
    samples.extend([
        Sample::cost("idle: CPU, % of a core", plane().map(|it| it.idle_cores * 100.0).sum()),
        Sample::cost("idle: memory, MiB", plane().map(|it| it.idle_mib as f64).sum()),
        Sample::cost("idle: disk writes, GB a day", report.idle_device_bytes_per_s * 86.4e-6),
    ]);
    samples
}
