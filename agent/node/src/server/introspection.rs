//! What the agent reports about itself: `/pods`, `/runningpods`, `/configz` and `/metrics`.

use std::cmp::Reverse;
use std::fmt::Write as _;

use http::{HeaderValue, Response, StatusCode, header};
use kijabi_client::Key;
use kijabi_common::metrics::{self, Component};
use kijabi_model::version::GIT_VERSION;
use kube::ResourceExt as _;
use serde_json::{Value, json};

use super::resource_usage::{JSON, PROMETHEUS};
use super::{Body, text};
use crate::limits::LEASE_SECONDS;
use crate::pod::Shared;
use crate::quantity::binary;
use crate::runtime::RunState;
use crate::volume::{Space, Volumes};

/// How the names of the metrics of roles, tasks and caches begin.
const PROCESS_PREFIXES: [&str; 3] = ["kijabi_role_", "kijabi_task_", "kijabi_client_"];

fn document(content_type: HeaderValue, body: String) -> Response<Body> {
    let mut response = text(StatusCode::OK, body);
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

fn pod_list(items: Value) -> Response<Body> {
    let mut list = json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}});
    list["items"] = items;
    document(JSON, list.to_string())
}

pub(super) fn pods(shared: &Shared) -> Response<Body> {
    pod_list(json!(shared.known.pods()))
}

/// What the runtime runs, whether or not the API has it, with the newest pod first.
pub(super) async fn running_pods(shared: &Shared) -> Response<Body> {
    let mut pods = match shared.runtime.list().await {
        Ok(pods) => Vec::from_iter(pods),
        Err(error) => return text(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    };
    pods.sort_by_key(|(_, pod)| Reverse(pod.observed.sandboxes.first().map(|it| it.created_at)));
    let items = pods.iter().filter_map(|(uid, pod)| {
        let running = pod.observed.containers.iter().filter(|it| it.state == RunState::Running);
        let containers: Vec<Value> = running
            .map(|it| json!({"name": it.name, "image": it.image, "resources": {}}))
            .collect();
        let runs = !containers.is_empty() || pod.observed.sandboxes.iter().any(|it| it.ready);
        let metadata = json!({"name": pod.name, "namespace": pod.namespace, "uid": uid});
        runs.then(
            || json!({"metadata": metadata, "spec": {"containers": containers}, "status": {}}),
        )
    });
    pod_list(items.collect())
}

/// The settings in effect, in the shape of a `KubeletConfiguration`.
pub(super) fn configuration(shared: &Shared) -> Response<Body> {
    let mut config = json!(shared.host.settings);
    let has_slices = crate::cgroup_names::unit(&shared.node.cgroup).is_some();
    for (field, value) in [
        ("apiVersion", json!("kubelet.config.k8s.io/v1beta1")),
        ("kind", json!("KubeletConfiguration")),
        ("authentication", json!({"anonymous": {"enabled": false}, "webhook": {"enabled": true}})),
        ("authorization", json!({"mode": "Webhook"})),
        ("cgroupDriver", json!(if has_slices { "systemd" } else { "cgroupfs" })),
        ("cgroupsPerQOS", json!(true)),
        ("clusterDNS", json!(shared.node.cluster_dns)),
        ("clusterDomain", json!(shared.node.cluster_domain)),
        ("containerLogMaxFiles", json!(shared.host.settings.log_files_max())),
        ("containerLogMaxSize", json!(binary(shared.host.settings.log_bytes_max() as i64))),
        ("maxPods", json!(shared.node.pods_max)),
        ("nodeLeaseDurationSeconds", json!(LEASE_SECONDS)),
    ] {
        config[field] = value;
    }
    document(JSON, json!({"kubeletconfig": config}).to_string())
}

/// Appends a metric family; each sample is its labels, without braces, and its value.
fn family(out: &mut String, name: &str, help: &str, samples: &[(String, u64)]) {
    let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
    let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}");
    for (labels, value) in samples {
        let labels = if labels.is_empty() { String::new() } else { format!("{{{labels}}}") };
        let _ = writeln!(out, "{name}{labels} {value}");
    }
}

pub(super) async fn metrics(shared: &Shared) -> Response<Body> {
    let pods = match shared.runtime.list().await {
        Ok(pods) => pods,
        Err(error) => return text(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    };
    let running =
        pods.values().filter(|pod| pod.observed.sandboxes.iter().any(|it| it.ready)).count();
    let states = [
        ("created", RunState::Created),
        ("running", RunState::Running),
        ("exited", RunState::Exited),
        ("unknown", RunState::Unknown),
    ];
    let containers = states.map(|(name, state)| {
        let all = pods.values().flat_map(|pod| &pod.observed.containers);
        (format!("container_state={name:?}"), all.filter(|it| it.state == state).count() as u64)
    });
    let mut out = String::new();
    family(
        &mut out,
        "kubelet_node_name",
        "Name of this node",
        &[(format!("node={:?}", shared.node.name), 1)],
    );
    family(
        &mut out,
        "kubelet_running_pods",
        "Pods with a ready sandbox",
        &[(String::new(), running as u64)],
    );
    family(&mut out, "kubelet_running_containers", "Containers by state", &containers);
    family(
        &mut out,
        "kubernetes_build_info",
        "Kubernetes version",
        &[(format!("git_version={GIT_VERSION:?}"), 1)],
    );
    if let Some(volumes) = &shared.volumes {
        volume_stats(&mut out, volumes).await;
    }
    let mut families = Component::Kubelet.gather();
    // A worker has no API server that would show these.
    let is_of_process = |name: &str| PROCESS_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    families.extend(prometheus::gather().into_iter().filter(|it| is_of_process(it.name())));
    out.push_str(&metrics::text(&families));
    document(PROMETHEUS, out)
}

async fn volume_stats(out: &mut String, volumes: &Volumes) {
    let mut counts = Vec::new();
    for (plugin, (wanted, set_up)) in volumes.counts() {
        for (state, count) in [("desired", wanted), ("actual", set_up)] {
            counts
                .push((format!("plugin_name={plugin:?},state=\"{state}_state_of_world\""), count));
        }
    }
    family(out, "volume_manager_total_volumes", "Volumes of pods by state", &counts);
    let usage = volumes.claim_usage().await.into_iter();
    let usage: std::collections::BTreeMap<_, _> =
        usage.map(|(volume, space)| (volume.claim, space)).collect();
    let mut gauge = |name: &str, help: &str, value: fn(&Space) -> u64| {
        let samples = usage.iter().map(|(Key { namespace, name }, disk)| {
            (format!("namespace={namespace:?},persistentvolumeclaim={name:?}"), value(disk))
        });
        family(out, &format!("kubelet_volume_stats_{name}"), help, &samples.collect::<Vec<_>>());
    };
    gauge("capacity_bytes", "Size of the volume", |it| it.bytes.total);
    gauge("available_bytes", "Free space", |it| it.bytes.available);
    gauge("used_bytes", "Used space", |it| it.bytes.used);
    gauge("inodes", "Inodes of the volume", |it| it.inodes.total);
    gauge("inodes_free", "Free inodes", |it| it.inodes.available);
    gauge("inodes_used", "Used inodes", |it| it.inodes.used);
}

/// `/metrics/slis`. The node server has one health check, and this answer shows that it holds.
pub(super) fn slis() -> Response<Body> {
    let mut out = String::new();
    let ping = [("name=\"ping\",type=\"healthz\"".to_owned(), 1)];
    family(&mut out, "kubernetes_healthcheck", "Result of a health check", &ping);
    document(PROMETHEUS, out)
}

pub(super) fn probes(shared: &Shared) -> Response<Body> {
    let mut samples = Vec::new();
    for pod in shared.known.pods() {
        let (uid, namespace) = (pod.uid().unwrap_or_default(), pod.namespace().unwrap_or_default());
        let of_pod = format!("namespace={namespace:?},pod={:?},pod_uid={uid:?}", pod.name_any());
        for ((container, kind, good), count) in shared.known.probe_counts(&uid) {
            let result = if good { "successful" } else { "failed" };
            let labels =
                format!("container={container:?},{of_pod},probe_type={kind:?},result={result:?}");
            samples.push((labels, count));
        }
    }
    let mut out = String::new();
    family(&mut out, "prober_probe_total", "Probe runs by result", &samples);
    document(PROMETHEUS, out)
}
