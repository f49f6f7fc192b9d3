//! Explains, node by node, why a pod is unschedulable. The API has only totals, so this runs the
//! scheduler's filter plugins, with the default profile, on the objects that the user can list.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node as ApiNode, Pod};
use kijabi_client::Key;
use kijabi_model::quantity::{Format, Quantity};
use kijabi_scheduler::check::Check;
use kijabi_scheduler::cluster::Cluster;
use kijabi_scheduler::framework::Reason;
use kijabi_scheduler::node::Node;
use kijabi_scheduler::plugins::node_volume_limits;
use kijabi_scheduler::pod::{PREFER_NO_SCHEDULE, PodInfo};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::objects::abbreviated_list;
use crate::session::{Session, with_query};

const MIB: i64 = 1 << 20;

#[derive(Deserialize)]
struct List<K> {
    items: Vec<K>,
}

async fn by_key<K: kube::Resource<DynamicType = ()> + DeserializeOwned>(
    session: &Session,
) -> anyhow::Result<BTreeMap<Key, Arc<K>>> {
    let list: List<K> = session.read(&K::url_path(&(), None)).await?;
    Ok(list.items.into_iter().map(|item| (Key::of(&item), Arc::new(item))).collect())
}

/// One line per group of nodes that are filtered out for the same reason.
pub(super) async fn refusals(session: &Session, pod: &Value) -> anyhow::Result<Vec<String>> {
    let mut pod: Pod = kijabi_client::json::decode(pod)?;
    // Devices are not loaded; the scheduler's own message covers them.
    pod.spec.get_or_insert_default().resource_claims = None;
    let pod = PodInfo::compile(&pod);
    let mut cluster = Cluster::default();
    for node in by_key::<ApiNode>(session).await?.values() {
        cluster.upsert_node(node);
    }
    let placed = "spec.nodeName!=,status.phase!=Succeeded,status.phase!=Failed";
    let others = with_query("/api/v1/pods", &[("fieldSelector", placed)]);
    for other in session.read::<List<Pod>>(&others).await?.items {
        let other = PodInfo::compile(&other);
        cluster.place(other.clone(), other.node_name.as_deref().unwrap_or_default());
    }
    if !pod.claims.is_empty() {
        let storage = &mut cluster.storage;
        storage.claims = by_key(session).await?;
        storage.volumes = by_key(session).await?;
        storage.classes = by_key(session).await?;
        storage.csi_nodes = by_key(session).await?;
        storage.csi_drivers = by_key(session).await?;
        storage.capacities = by_key(session).await?;
    }
    if !pod.requests.scalars.is_empty() {
        // An extended resource may come from a DeviceClass. Not everybody may read those.
        let devices = &mut cluster.devices;
        for (key, class) in by_key(session).await.unwrap_or_default() {
            devices.set_class(key, Some(class));
        }
        if pod.requests.scalars.iter().any(|(name, _)| devices.class_for(name).is_some()) {
            return Ok(Vec::new());
        }
    }
    let slots = cluster.order().to_vec();
    let mut check = Check::prepare(&pod, &mut cluster);
    if check.error().is_some() {
        return Ok(Vec::new());
    }
    let mut groups: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for slot in slots {
        let node = cluster.node(slot);
        let text = match check.node(&cluster, slot) {
            Ok(()) => "passes the standard filters now".to_owned(),
            Err(refusal) => node_volume_limits::explain(refusal, &pod, &cluster, slot)
                .unwrap_or_else(|| describe(refusal.reason, &pod, node)),
        };
        groups.entry(text).or_default().push(&node.name);
    }
    let line = |(text, mut names): (String, Vec<&str>)| {
        names.sort_unstable();
        format!("{}: {text}", abbreviated_list(&names))
    };
    let mut lines: Vec<String> = groups.into_iter().map(line).collect();
    lines.sort_unstable();
    Ok(lines)
}

fn describe(reason: Reason, pod: &PodInfo, node: &Node) -> String {
    let particulars: Vec<String> = match reason {
        Reason::Unschedulable => vec!["is cordoned".to_owned()],
        Reason::Taint => {
            let taints = node.taints.iter().filter(|taint| taint.effect != PREFER_NO_SCHEDULE);
            let parts = taints.map(|it| (&it.key, it.value.as_deref().unwrap_or(""), &it.effect));
            let text = |(key, value, effect): (&String, &str, &String)| {
                let equals = if value.is_empty() { "" } else { "=" };
                format!("has taint {key}{equals}{value}:{effect}, which is not tolerated")
            };
            parts
                .filter(|(key, value, effect)| !pod.tolerates(key, value, effect))
                .map(text)
                .collect()
        }
        Reason::Affinity => {
            let wanted = pod.node_labels.iter();
            let lacking = wanted.filter(|(key, value)| node.labels.get(*key) != Some(*value));
            lacking.map(|(key, value)| format!("lacks label {key}={value}")).collect()
        }
        Reason::Short(short) => {
            let pods =
                short.pods.then(|| format!("has its limit of {} pods", node.allocatable.pods));
            pods.into_iter()
                .chain(short.resources(pod).map(|name| shortage(name, pod, node)))
                .collect()
        }
        _ => Vec::new(),
    };
    if particulars.is_empty() {
        return reason.to_string().trim_start_matches("node(s) ").to_owned();
    }
    particulars.join("; ")
}

fn shortage(name: &str, pod: &PodInfo, node: &Node) -> String {
    let show = |amount: i64| match name {
        "cpu" => Quantity::from_milli(amount),
        _ if amount >= MIB => Quantity::from_units(amount / MIB * MIB, Format::Binary),
        _ => Quantity::from_units(amount, Format::Decimal),
    };
    let (wanted, all) = (pod.requests.amount(name), node.allocatable.amount(name));
    let free = all.saturating_sub(node.requested.amount(name)).max(0);
    format!("has {} of {} {name} free, the pod requests {}", show(free), show(all), show(wanted))
}
