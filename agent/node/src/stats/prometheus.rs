//! Renders `/metrics/resource` and `/metrics/cadvisor`, with Kubernetes' series names and labels.

use std::fmt::Write as _;

use super::{ContainerSample, Counters, PodSample, Sample, Transfers};

/// A series' name, type, help text and value.
type Series = (&'static str, &'static str, &'static str, fn(&Counters) -> f64);

const NANO: f64 = 1e-9;

/// What `/metrics/resource` says of nodes, pods and containers alike, after a prefix.
const RESOURCE: &[Series] = &[
    ("cpu_usage_seconds_total", "counter", "CPU time used, in seconds", |it| {
        it.usage.cpu_nanos as f64 * NANO
    }),
    ("memory_working_set_bytes", "gauge", "Memory in use that is not easily freed", |it| {
        it.usage.working_set_bytes as f64
    }),
    ("swap_usage_bytes", "gauge", "Memory that was swapped out", |it| it.usage.swap_bytes as f64),
];

/// What `/metrics/cadvisor` says of each cgroup.
const CADVISOR: &[Series] = &[
    ("container_cpu_usage_seconds_total", "counter", "CPU time used, in seconds", |it| {
        it.usage.cpu_nanos as f64 * NANO
    }),
    ("container_cpu_user_seconds_total", "counter", "CPU time used by programs", |it| {
        it.usage.cpu_user_nanos as f64 * NANO
    }),
    ("container_cpu_system_seconds_total", "counter", "CPU time used by the kernel", |it| {
        it.usage.cpu_system_nanos as f64 * NANO
    }),
    ("container_cpu_cfs_periods_total", "counter", "Periods with a CPU quota", |it| {
        it.usage.periods as f64
    }),
    ("container_cpu_cfs_throttled_periods_total", "counter", "Periods that were cut short", |it| {
        it.usage.throttled_periods as f64
    }),
    ("container_cpu_cfs_throttled_seconds_total", "counter", "Time spent throttled", |it| {
        it.usage.throttled_nanos as f64 * NANO
    }),
    ("container_memory_usage_bytes", "gauge", "Memory in use, caches included", |it| {
        it.usage.memory_bytes as f64
    }),
    ("container_memory_working_set_bytes", "gauge", "Memory that is not easily freed", |it| {
        it.usage.working_set_bytes as f64
    }),
    ("container_memory_rss", "gauge", "Memory that belongs to no file", |it| {
        it.usage.rss_bytes as f64
    }),
    ("container_memory_cache", "gauge", "Memory that caches files", |it| {
        it.usage.cache_bytes as f64
    }),
    ("container_memory_mapped_file", "gauge", "Memory of mapped files", |it| {
        it.usage.mapped_bytes as f64
    }),
    ("container_memory_swap", "gauge", "Memory that was swapped out", |it| {
        it.usage.swap_bytes as f64
    }),
    ("container_spec_memory_limit_bytes", "gauge", "Memory limit; 0 is none", |it| {
        it.usage.memory_limit.unwrap_or(0) as f64
    }),
    ("container_threads", "gauge", "Processes and threads", |it| it.usage.tasks as f64),
    ("container_oom_events_total", "counter", "Processes killed for lack of memory", |it| {
        it.usage.oom_kills as f64
    }),
];

/// The index and name of each network counter.
const NETWORK: [(usize, &str); 4] =
    [(0, "bytes"), (1, "packets"), (2, "errors"), (3, "packets_dropped")];

struct Text(String);

impl Text {
    fn head(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    fn line(&mut self, name: &str, labels: &[(&str, &str)], value: f64, at: i64) {
        self.0.push_str(name);
        for (index, (label, value)) in labels.iter().enumerate() {
            self.0.push(if index == 0 { '{' } else { ',' });
            let value = value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
            let _ = write!(self.0, "{label}=\"{value}\"");
        }
        if !labels.is_empty() {
            self.0.push('}');
        }
        let _ = writeln!(self.0, " {value} {at}");
    }
}

/// The document at `/metrics/resource`.
pub(crate) fn resource(sample: &Sample) -> String {
    let (mut text, at) = (Text(String::new()), sample.at.as_millisecond());
    for (name, kind, help, value) in RESOURCE {
        let series = format!("container_{name}");
        text.head(&series, kind, help);
        for (pod, it) in containers(sample).filter(|(_, it)| !it.name.is_empty()) {
            let labels =
                [("container", &*it.name), ("namespace", &*pod.namespace), ("pod", &*pod.name)];
            text.line(&series, &labels, value(&it.counted), at);
        }
        let series = format!("node_{name}");
        text.head(&series, kind, help);
        text.line(&series, &[], value(&sample.node), at);
        let series = format!("pod_{name}");
        text.head(&series, kind, help);
        for pod in &sample.pods {
            let labels = [("namespace", &*pod.namespace), ("pod", &*pod.name)];
            text.line(&series, &labels, value(&pod.counted), at);
        }
    }
    let series = "container_start_time_seconds";
    text.head(series, "gauge", "Start of the container, in seconds since the epoch");
    for (pod, it) in containers(sample).filter(|(_, it)| !it.name.is_empty()) {
        let labels =
            [("container", &*it.name), ("namespace", &*pod.namespace), ("pod", &*pod.name)];
        text.line(series, &labels, it.created_at as f64 * NANO, at);
    }
    text.head("resource_scrape_error", "gauge", "1 if figures are missing");
    let _ = writeln!(text.0, "resource_scrape_error 0");
    text.0
}

/// The series of pressure, for the groups that have it.
fn pressure<const N: usize>(text: &mut Text, groups: &[([(&str, &str); N], &Counters)], at: i64) {
    for (index, resource) in ["cpu", "memory", "io"].into_iter().enumerate() {
        for (word, who) in [("waiting", "some"), ("stalled", "all")] {
            let name = format!("container_pressure_{resource}_{word}_seconds_total");
            text.head(
                &name,
                "counter",
                &format!("Time in which {who} tasks waited for {resource}"),
            );
            for (labels, counted) in groups {
                let all = counted.usage.pressure;
                let Some(stalls) = [all.cpu, all.memory, all.io][index] else { continue };
                let waited = if who == "all" { stalls.full } else { stalls.some };
                text.line(&name, labels, waited.total as f64 / 1e6, at);
            }
        }
    }
}

/// The document at `/metrics/cadvisor`.
pub(crate) fn cadvisor(sample: &Sample, transfers: &Transfers, cpus: i64) -> String {
    let (mut text, at) = (Text(String::new()), sample.at.as_millisecond());
    let mut groups = vec![(labels("", "", "", "/", None), &sample.node)];
    groups.extend(
        sample.pods.iter().map(|it| (labels("", "", "", &it.group, Some(it)), &it.counted)),
    );
    for (pod, it) in containers(sample) {
        groups.push((labels(&it.name, &it.image, &it.id, &it.group, Some(pod)), &it.counted));
    }
    for (name, kind, help, value) in CADVISOR {
        text.head(name, kind, help);
        let per_cpu = (*name == "container_cpu_usage_seconds_total").then_some(("cpu", "total"));
        for (labels, counted) in &groups {
            let labels: Vec<_> = per_cpu.into_iter().chain(*labels).collect();
            text.line(name, &labels, value(counted), at);
        }
    }
    pressure(&mut text, &groups, at);
    // These were read for this scrape, while the sample may be some seconds old.
    let now = kijabi_common::clock::wall_ms() as i64;
    for (index, what) in ["reads", "writes", "reads_bytes", "writes_bytes"].into_iter().enumerate()
    {
        let name = format!("container_fs_{what}_total");
        text.head(&name, "counter", &format!("Block devices: {what}"));
        for (labels, _) in &groups {
            let [_, (_, group), ..] = labels;
            for (device, counts) in transfers.get(*group).into_iter().flatten() {
                let labels = [&[("device", device.as_str())], &labels[..]].concat();
                text.line(&name, &labels, counts[index] as f64, now);
            }
        }
    }
    for (what, places) in [("receive", 0), ("transmit", 1)] {
        for (at_place, unit) in NETWORK {
            let name = format!("container_network_{what}_{unit}_total");
            text.head(&name, "counter", &format!("Network: {what}, {unit}"));
            let all = std::iter::once((None, &sample.network));
            for (pod, interfaces) in all.chain(sample.pods.iter().map(|it| (Some(it), &it.network)))
            {
                let group = pod.map_or("/", |it| &it.group);
                let sandbox = pod.and_then(|it| it.containers.first()).map_or("", |it| &it.id);
                for it in interfaces {
                    let mut labels = labels("", "", sandbox, group, pod).to_vec();
                    labels.insert(3, ("interface", &it.name));
                    let figures = if places == 0 { it.received } else { it.sent };
                    text.line(&name, &labels, figures[at_place] as f64, at);
                }
            }
        }
    }
    text.head("machine_cpu_cores", "gauge", "CPUs of the machine");
    let _ = writeln!(text.0, "machine_cpu_cores {cpus}");
    text.head("machine_memory_bytes", "gauge", "Memory of the machine");
    let total = sample.node.usage.memory_limit.unwrap_or_default();
    let _ = writeln!(text.0, "machine_memory_bytes {total}");
    text.0
}

fn labels<'a>(
    container: &'a str,
    image: &'a str,
    name: &'a str,
    group: &'a str,
    pod: Option<&'a PodSample>,
) -> [(&'static str, &'a str); 6] {
    [
        ("container", container),
        ("id", group),
        ("image", image),
        ("name", name),
        ("namespace", pod.map_or("", |it| &it.namespace)),
        ("pod", pod.map_or("", |it| &it.name)),
    ]
}

fn containers(sample: &Sample) -> impl Iterator<Item = (&PodSample, &ContainerSample)> {
    sample.pods.iter().flat_map(|pod| pod.containers.iter().map(move |it| (pod, it)))
}
