//! Hands the Services of k3s' ServiceLB to the load balancer controller, which would otherwise
//! treat them as a cloud provider's. Each step is idempotent.

use anyhow::Context as _;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Node, Service};
use kijabi_client::errors::{ignore_not_found, message_of};
use kijabi_common::terminal::say;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;

use crate::process::postpone;

/// The labels by which a DaemonSet of ServiceLB names its Service.
const NAME: &str = "svccontroller.k3s.cattle.io/svcname";
const NAMESPACE: &str = "svccontroller.k3s.cattle.io/svcnamespace";
const FINALIZERS: [&str; 2] =
    ["service.kubernetes.io/load-balancer-cleanup", "svccontroller.k3s.cattle.io/daemonset"];

/// A cloud's Services have the first finalizer, too, but neither a DaemonSet nor a node's address.
pub(super) async fn adopt(client: &Client, nodes: &[Node]) -> anyhow::Result<()> {
    let all = ListParams::default();
    let sets = Api::<DaemonSet>::all(client.clone()).list(&all.clone().labels(NAME)).await;
    let sets = sets.context("cannot list ServiceLB's DaemonSets")?.items;
    let services = Api::<Service>::all(client.clone()).list(&all).await;
    for service in services.context("cannot list the Services")? {
        let (namespace, name) = (service.namespace().unwrap_or_default(), service.name_any());
        let has_set = sets.iter().map(|it| it.labels()).any(|labels| {
            labels.get(NAME) == Some(&name) && labels.get(NAMESPACE) == Some(&namespace)
        });
        let is_held = service.finalizers().iter().any(|it| FINALIZERS.contains(&it.as_str()));
        let is_on_nodes = is_on_nodes(&service, nodes);
        if has_set || (is_held && is_on_nodes) {
            let api = Api::namespaced(client.clone(), &namespace);
            match ignore_not_found(hand_over(&api, &name, is_on_nodes).await) {
                Ok(()) => {
                    say(format_args!("[takeover] adopted the load balancer {namespace}/{name}"));
                }
                Err(error) => postpone(
                    &format!(
                        "the load balancer {namespace}/{name} is not adopted, and needs its DaemonSet"
                    ),
                    &message_of(&error),
                ),
            }
        }
    }
    if !sets.is_empty() {
        say(format_args!(
            "[takeover] when all nodes have joined: kubectl delete daemonsets -A -l {NAME}"
        ));
    }
    Ok(())
}

fn is_on_nodes(service: &Service, nodes: &[Node]) -> bool {
    let status = service.status.as_ref().and_then(|it| it.load_balancer.as_ref()?.ingress.as_ref());
    let mut addresses =
        nodes.iter().filter_map(|it| it.status.as_ref()?.addresses.as_ref()).flatten();
    service.spec.as_ref().is_some_and(|it| it.load_balancer_class.is_none())
        && addresses
            .any(|own| status.into_iter().flatten().any(|it| it.ip.as_ref() == Some(&own.address)))
}

/// With the controller's condition a Service keeps its addresses and its ports meanwhile.
async fn hand_over(api: &Api<Service>, name: &str, is_on_nodes: bool) -> kube::Result<Service> {
    if is_on_nodes {
        let patch = json!({"status": {"conditions": [{
            "type": "kijabi.io/NodeAddresses", "status": "True", "reason": "NoAddressPool",
            "message": "The load balancer was k3s' ServiceLB.",
            "lastTransitionTime": kijabi_client::time::now_time(),
        }]}});
        api.patch_status(name, &PatchParams::default(), &Patch::Strategic(patch)).await?;
    }
    let patch = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": FINALIZERS}});
    api.patch(name, &PatchParams::default(), &Patch::Strategic(patch)).await
}
