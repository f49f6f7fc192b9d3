//! The figures of a cluster benchmark, as text and as JSON.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use super::restart::Restart;
use super::roles::Sample;

#[derive(Serialize)]
pub(crate) struct Report {
    pub(crate) nodes: usize,
    pub(crate) pods: u32,
    pub(crate) nodes_ready_s: f64,
    #[serde(flatten)]
    pub(crate) rollout: Rollout,
    pub(crate) roles: Vec<Cost>,
    /// What followed the rollout of applications.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) later: Vec<Phase>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) restart: Option<Restart>,
    /// How many of scheduler and controller manager restarted or lost their lease.
    pub(crate) leader_changes: usize,
    /// List requests during the rollout; unknown without the API server's metrics.
    pub(crate) relists: Option<u64>,
    pub(crate) requests: BTreeMap<String, u64>,
    /// By resource, after the rollout.
    pub(crate) open_watches: BTreeMap<String, u64>,
    /// Of the kinds of calls for one object, and of those for lists: the highest 99th percentile, as the
    /// upper bound of its bucket. Kubernetes' objectives are 1 s and 30 s.
    pub(crate) slowest_p99_s: Option<[f64; 2]>,
    /// Written by any process to the block device of the data directory while the cluster was idle.
    pub(crate) idle_device_bytes_per_s: f64,
}

impl Report {
    /// The roles without the hollow nodes and the benchmark itself.
    pub(crate) fn control_plane(&self) -> impl Iterator<Item = &Cost> {
        self.roles.iter().filter(|it| is_control_plane(&it.role))
    }

    /// The share of all CPU time of the rollout that went to the hollow nodes and the benchmark.
    pub(crate) fn generator_share(&self) -> f64 {
        let all: f64 = self.roles.iter().map(|it| it.cpu_ms_per_pod).sum();
        1.0 - self.control_plane().map(|it| it.cpu_ms_per_pod).sum::<f64>() / all
    }
}

pub(super) fn is_control_plane(role: &str) -> bool {
    role != "agent" && role != "bench"
}

/// The update or the deletion of all applications.
#[derive(Serialize)]
pub(crate) struct Phase {
    pub(crate) name: &'static str,
    pub(crate) pods_per_s: f64,
    pub(crate) control_plane_cpu_ms_per_pod: f64,
    requests: BTreeMap<String, u64>,
}

impl Phase {
    pub(super) fn new(
        name: &'static str,
        [before, after]: [&Sample; 2],
        pods: u32,
        requests: BTreeMap<String, u64>,
    ) -> Self {
        let cpu_s = |sample: &Sample| -> f64 {
            sample.processes.iter().filter(|it| is_control_plane(&it.name)).map(|it| it.cpu_s).sum()
        };
        let pods = f64::from(pods);
        Self {
            name,
            pods_per_s: pods / (after.at - before.at).as_secs_f64(),
            control_plane_cpu_ms_per_pod: (cpu_s(after) - cpu_s(before)) * 1_000.0 / pods,
            requests,
        }
    }
}

/// Rates count from the creation of the Deployment to its last pod reaching that state.
#[derive(Serialize)]
pub(crate) struct Rollout {
    pub(crate) created_per_s: f64,
    pub(crate) bound_per_s: f64,
    pub(crate) ready_per_s: f64,
    /// From a pod's creation to Ready.
    pub(crate) startup_p50_s: f64,
    pub(crate) startup_p99_s: f64,
    /// Pods created beyond the replicas asked for.
    pub(crate) extra_pods: usize,
}

#[derive(Serialize)]
pub(crate) struct Cost {
    role: String,
    pub(crate) idle_cores: f64,
    pub(crate) cpu_ms_per_pod: f64,
    /// Excluding the idle load (node heartbeats) during that time.
    net_cpu_ms_per_pod: f64,
    pub(crate) idle_mib: u64,
    pub(crate) final_mib: u64,
    pub(crate) final_anonymous_mib: u64,
    peak_mib: u64,
}

/// The cost of each process, from samples before the idle period, after it, and after the rollout.
pub(super) fn costs([rest, before, after]: [&Sample; 3], pods: u32) -> Vec<Cost> {
    let idle_s = (before.at - rest.at).as_secs_f64();
    let rollout_s = (after.at - before.at).as_secs_f64();
    let per_pod = |seconds: f64| seconds.max(0.0) * 1_000.0 / f64::from(pods);
    let processes = rest.processes.iter().zip(&before.processes).zip(&after.processes);
    processes
        .map(|((rest, before), after)| {
            let idle_cores = (before.cpu_s - rest.cpu_s) / idle_s;
            let used = after.cpu_s - before.cpu_s;
            Cost {
                role: after.name.clone(),
                idle_cores,
                cpu_ms_per_pod: per_pod(used),
                net_cpu_ms_per_pod: per_pod(used - idle_cores * rollout_s),
                idle_mib: before.rss_kib / 1_024,
                final_mib: after.rss_kib / 1_024,
                final_anonymous_mib: after.anonymous_kib / 1_024,
                peak_mib: after.peak_kib / 1_024,
            }
        })
        .collect()
}

/// The counters that grew, and by how much.
pub(super) fn increase(
    before: &BTreeMap<String, u64>,
    mut after: BTreeMap<String, u64>,
) -> BTreeMap<String, u64> {
    after.retain(|key, count| {
        *count = count.saturating_sub(before.get(key).copied().unwrap_or(0));
        *count > 0
    });
    after
}

pub(super) fn relists(requests: &BTreeMap<String, u64>) -> Option<u64> {
    let lists = requests.iter().filter(|(key, _)| key.starts_with("list "));
    (!requests.is_empty()).then(|| lists.map(|(_, count)| count).sum())
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rollout = &self.rollout;
        writeln!(
            f,
            "{} hollow nodes (Ready in {:.1} s), {} pods",
            self.nodes, self.nodes_ready_s, self.pods
        )?;
        writeln!(
            f,
            "pods/s: {:.0} created, {:.0} bound, {:.0} Ready",
            rollout.created_per_s, rollout.bound_per_s, rollout.ready_per_s
        )?;
        writeln!(
            f,
            "created to Ready: p50 {:.2} s, p99 {:.2} s",
            rollout.startup_p50_s, rollout.startup_p99_s
        )?;
        if let Some([object, list]) = self.slowest_p99_s {
            writeln!(f, "API calls: p99 at most {object} s for an object, {list} s for a list")?;
            writeln!(f, "open watches: {}", self.open_watches.values().sum::<u64>())?;
        } else {
            writeln!(f, "API calls and open watches: unknown, /metrics cannot be read")?;
        }
        let relists = self.relists.map_or("unknown".to_owned(), |count| count.to_string());
        writeln!(
            f,
            "leader changes: {}, relists: {relists}, extra pods: {}\n",
            self.leader_changes, rollout.extra_pods
        )?;
        writeln!(
            f,
            "{:25}idle cores CPU ms/pod  less idle   idle MiB  final MiB  anonymous   peak MiB",
            "role"
        )?;
        for cost in &self.roles {
            writeln!(
                f,
                "{:24}{:11.2}{:11.2}{:11.2}{:11}{:11}{:11}{:11}",
                cost.role,
                cost.idle_cores,
                cost.cpu_ms_per_pod,
                cost.net_cpu_ms_per_pod,
                cost.idle_mib,
                cost.final_mib,
                cost.final_anonymous_mib,
                cost.peak_mib
            )?;
        }
        writeln!(f, "\nrequests during the rollout")?;
        let list = |f: &mut fmt::Formatter<'_>, requests: &BTreeMap<String, u64>| {
            requests.iter().try_for_each(|(what, count)| writeln!(f, "{count:8} {what}"))
        };
        list(f, &self.requests)?;
        for Phase { name, pods_per_s, control_plane_cpu_ms_per_pod: cpu, requests } in &self.later {
            writeln!(
                f,
                "\n{name}: {pods_per_s:.0} pods/s, {cpu:.2} ms of control plane CPU a pod"
            )?;
            list(f, requests)?;
        }
        self.restart.iter().try_for_each(|restart| write!(f, "\n{restart}"))
    }
}
