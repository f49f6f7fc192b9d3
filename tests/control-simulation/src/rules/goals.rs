//! PROGRESS and CONVERGE: what must become true once the faults and an object's user have stopped.

use std::collections::BTreeSet;

use super::limits::is_healthy;
use super::quotas::{LIMITED, is_full, usage};
use crate::object::{Object, items, number, text};
use crate::state::Objects;

/// The error says what is still wrong.
type Goal = Result<(), &'static str>;

fn want(holds: bool, otherwise: &'static str) -> Goal {
    if holds { Ok(()) } else { Err(otherwise) }
}

/// The goals that are not reached, outside the namespace that is `busy`.
pub(crate) fn unmet(objects: &Objects, busy: Option<&str>) -> Vec<String> {
    let nodes = (objects.of("Node").count() < 3).then(|| "a Node is missing".to_owned());
    objects
        .all()
        .filter(|it| busy != Some(it.namespace.as_str()))
        .filter_map(|it| Some(format!("{it} {}", goal(objects, it).err()?)))
        .chain(nodes)
        .collect()
}

fn goal(objects: &Objects, it: &Object) -> Goal {
    if it.is_deleting() {
        return want(is_in_use(objects, it), "is still being deleted");
    }
    want(it.owners().is_empty() || objects.owners(it).next().is_some(), "outlives its owners")?;
    let (spec, status) = (&it["spec"], &it["status"]);
    let pods = || objects.within("Pod", &it.namespace);
    match it.kind.as_str() {
        "Pod" => pod(objects, it),
        "Deployment" | "ReplicaSet" | "ReplicationController" | "StatefulSet" | "DaemonSet" => {
            workload(objects, it)
        }
        "Job" => {
            let waits = is_full(objects, &it.namespace) && number(&status["active"]) == 0;
            want(
                it.is("Complete") || it.is("Failed") || it.is("Suspended") || waits,
                "has not ended",
            )
        }
        "Service" if spec["selector"].is_object() && it.namespace != "kube-system" => {
            service(objects, it)
        }
        "Node" => node(objects, it),
        "Namespace" => {
            want(objects.get("ServiceAccount", &it.name, "default").is_some(), "has no account")?;
            want(objects.get("ConfigMap", &it.name, "kube-root-ca.crt").is_some(), "has no CA")
        }
        "PersistentVolume" => {
            want(it.phase() != "Bound" || is_in_use(objects, it), "is bound to nothing")
        }
        "VolumeAttachment" => {
            want(objects.volumes_on(it.node()).contains(it.volume()), "is not needed")
        }
        "ResourceClaim" => {
            let is_there = |user: &serde_json::Value| pods().any(|pod| user["uid"] == pod.uid);
            want(
                items(&status["reservedFor"]).iter().all(is_there),
                "is reserved for a pod that is gone",
            )
        }
        "ResourceQuota" => {
            let is_right = |(name, kind): &(&str, &str)| {
                number(&status["used"][name]) == usage(objects, kind, &it.namespace)
            };
            want(
                status["hard"] == spec["hard"] && LIMITED.iter().all(is_right),
                "has a wrong status",
            )
        }
        "PodDisruptionBudget" => {
            let healthy = pods().filter(|pod| is_healthy(pod)).count() as i64;
            want(
                number(&status["currentHealthy"]) == healthy && status["disruptedPods"].is_null(),
                "has a wrong status",
            )
        }
        "HorizontalPodAutoscaler" => {
            let target =
                objects.get("Deployment", &it.namespace, text(&spec["scaleTargetRef"]["name"]));
            let replicas = target.map_or(0, |target| number(&target["spec"]["replicas"]));
            want(
                replicas == 0 || replicas >= number(&spec["minReplicas"]),
                "has not scaled its target",
            )
        }
        _ => Ok(()),
    }
}

fn node(objects: &Objects, it: &Object) -> Goal {
    let (spec, status) = (&it["spec"], &it["status"]);
    want(it.is("Ready") && items(&spec["taints"]).is_empty(), "is not ready, or tainted")?;
    want(spec["podCIDR"].is_string(), "has no range")?;
    let attached = objects.of("VolumeAttachment").filter(|one| one.node() == it.name);
    want(attached.count() == items(&status["volumesAttached"]).len(), "has wrong volumesAttached")?;
    let is_attached =
        |name: &String| objects.of("VolumeAttachment").any(|one| one.volume() == name);
    want(objects.volumes_on(&it.name).iter().all(is_attached), "lacks a volume that is free")
}

/// Whether a finalizer rightly holds the object.
fn is_in_use(objects: &Objects, it: &Object) -> bool {
    let mut pods = objects.within("Pod", &it.namespace);
    match it.kind.as_str() {
        "PersistentVolumeClaim" => pods.any(|pod| pod.claims().any(|name| name == it.name)),
        "PersistentVolume" => objects
            .of("PersistentVolumeClaim")
            .any(|claim| it["spec"]["claimRef"]["uid"] == claim.uid),
        "ResourceClaim" => pods.any(|pod| {
            items(&it["status"]["reservedFor"]).iter().any(|user| user["uid"] == pod.uid)
        }),
        _ => false,
    }
}

fn pod(objects: &Objects, pod: &Object) -> Goal {
    // The disruption controller clears it after two minutes.
    want(
        pod.has_ended() || !pod.is("DisruptionTarget"),
        "is marked for a deletion that never came",
    )?;
    let has_claims = pod.claims().next().is_some() || pod["spec"]["resourceClaims"].is_array();
    if !pod.node().is_empty() {
        return want(pod.has_ended() || pod.is("Ready") || has_claims, "is not ready");
    }
    let has_room = objects.of("Node").any(|node| {
        let requested: i64 = objects.pods_on(&node.name).map(|it| it.cpus()).sum();
        requested + pod.cpus() <= number(&node["status"]["allocatable"]["cpu"])
    });
    want(has_claims || !has_room, "is not scheduled")
}

fn workload(objects: &Objects, it: &Object) -> Goal {
    let status = &it["status"];
    want(status["observedGeneration"] == it["metadata"]["generation"], "is not observed")?;
    let is_own =
        |pod: &Object| pod.is_owned_by(it) || objects.owners(pod).any(|set| set.is_owned_by(it));
    let pods: Vec<_> = objects
        .within("Pod", &it.namespace)
        .filter(|pod| is_own(pod) && !pod.has_ended())
        .collect();
    let (count, ready) =
        (pods.len() as i64, pods.iter().filter(|pod| pod.is("Ready")).count() as i64);
    let (wanted, shown) = match it.kind.as_str() {
        "DaemonSet" => (objects.of("Node").count() as i64, &status["numberReady"]),
        _ => (number(&it["spec"]["replicas"]), &status["readyReplicas"]),
    };
    want(number(shown) == ready, "has a wrong status")?;
    let is_full = is_full(objects, &it.namespace);
    want(count == wanted || count < wanted && is_full, "has a wrong number of pods")?;
    let image = &it["spec"]["template"]["spec"]["containers"][0]["image"];
    want(
        it.kind.starts_with("Replica")
            || pods.iter().all(|pod| pod["spec"]["containers"][0]["image"] == *image),
        "has not rolled out",
    )
}

fn service(objects: &Objects, service: &Object) -> Goal {
    let Object { namespace, name, .. } = service;
    let selected = objects
        .within("Pod", namespace)
        .filter(|pod| service["spec"]["selector"]["app"] == pod.label("app") && is_healthy(pod));
    let wanted: BTreeSet<_> = selected.map(|pod| pod.uid.as_str()).collect();
    let slices = objects
        .within("EndpointSlice", namespace)
        .filter(|it| it.label("kubernetes.io/service-name") == name);
    let mut sliced: Vec<_> = slices
        .flat_map(|it| items(&it["endpoints"]))
        .map(|it| text(&it["targetRef"]["uid"]))
        .collect();
    sliced.sort_unstable();
    want(sliced.iter().eq(&wanted), "has wrong slices")?;
    let endpoints = objects.get("Endpoints", namespace, name).ok_or("has no Endpoints")?;
    let addresses = items(&endpoints["subsets"]).iter().flat_map(|it| items(&it["addresses"]));
    want(
        addresses.map(|it| text(&it["targetRef"]["uid"])).collect::<BTreeSet<_>>() == wanted,
        "has wrong Endpoints",
    )?;
    let has_address = !items(&service["status"]["loadBalancer"]["ingress"]).is_empty();
    want(has_address == (service["spec"]["type"] == "LoadBalancer"), "has a wrong load balancer")
}
