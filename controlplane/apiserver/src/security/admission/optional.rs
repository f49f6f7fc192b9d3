//! Plugins that run only with `--enable-admission-plugins`; hardening guides ask for these two.

use std::collections::HashSet;

use futures::future::BoxFuture;
use serde_json::Value;

use super::{Attributes, Plugin};
use crate::backend::objects::items;
use crate::base::status::ApiError;

const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

// Differs from Kubernetes: its other optional plugins, such as EventRateLimit, are refused.
pub(super) fn plugins() -> Vec<Box<dyn Plugin>> {
    vec![Box::new(AlwaysPullImages), Box::new(DenyServiceExternalIps)]
}

/// Keeps a pod from using an image that another tenant's credentials pulled onto the node.
struct AlwaysPullImages;

/// Refuses new `externalIPs`, with which a Service can intercept traffic (CVE-2020-8554).
struct DenyServiceExternalIps;

fn images(pod: &Value) -> impl Iterator<Item = &Value> {
    CONTAINER_LISTS.into_iter().flat_map(|list| items(&pod["spec"][list])).map(|one| &one["image"])
}

fn adds_image(attributes: &Attributes<'_>, pod: &Value) -> bool {
    let is_new = |image| attributes.old.is_none_or(|old| images(old).all(|had| had != image));
    attributes.is_object("", "pods") && images(pod).any(is_new)
}

/// The first container with another pull policy, as a field error.
fn wrong_pull_policy(pod: &Value) -> Option<String> {
    CONTAINER_LISTS.into_iter().find_map(|list| {
        let policies = items(&pod["spec"][list]).iter().map(|one| &one["imagePullPolicy"]);
        let (index, policy) = policies.enumerate().find(|(_, policy)| **policy != "Always")?;
        Some(format!(
            "spec.{list}[{index}].imagePullPolicy: Unsupported value: {policy}: supported values: \
             \"Always\""
        ))
    })
}

impl Plugin for AlwaysPullImages {
    fn name(&self) -> &'static str {
        "AlwaysPullImages"
    }

    fn admit<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        pod: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        if adds_image(attributes, pod) {
            for list in CONTAINER_LISTS {
                let containers = pod["spec"].get_mut(list).and_then(Value::as_array_mut);
                for container in containers.into_iter().flatten() {
                    container["imagePullPolicy"] = "Always".into();
                }
            }
        }
        Box::pin(std::future::ready(Ok(())))
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        pod: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let wrong = pod.filter(|pod| adds_image(attributes, pod)).and_then(wrong_pull_policy);
        Box::pin(std::future::ready(wrong.map_or(Ok(()), |why| Err(attributes.forbidden(&why)))))
    }
}

impl Plugin for DenyServiceExternalIps {
    fn name(&self) -> &'static str {
        "DenyServiceExternalIPs"
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        service: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let [new, old] = [service, attributes.old].map(|service| {
            service.map(|one| items(&one["spec"]["externalIPs"])).unwrap_or_default()
        });
        let old: HashSet<_> = old.iter().map(Value::as_str).collect();
        let adds = attributes.is_object("", "services")
            && new.iter().any(|ip| !old.contains(&ip.as_str()));
        let why = "Use of external IPs is denied by admission control";
        Box::pin(std::future::ready(if adds { Err(attributes.forbidden(why)) } else { Ok(()) }))
    }
}
