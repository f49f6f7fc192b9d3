//! Devices of ResourceClaims, counted as the extended resources that their classes provide.

use std::borrow::Borrow;

use jiff::Timestamp;
use serde_json::Value;

use super::charge::{OF_ANY_CLASS, OF_DEVICE_CLASS};
use super::{Amounts, Charge};
use crate::look::Look as _;

const MARK: &str = "resource.kubernetes.io/extended-resource-claim";

/// The owner reference of a claim that is marked as backing a pod's extended resources.
pub fn extended_claim_owner(claim: &Value) -> Option<&Value> {
    let metadata = &claim["metadata"];
    let owner = metadata.list("ownerReferences").iter().find(|it| it.flag("controller"))?;
    (metadata["annotations"][MARK] == "true"
        && owner["apiVersion"] == "v1"
        && owner["kind"] == "Pod")
        .then_some(owner)
}

impl Charge {
    /// The usage of a ResourceClaim, given all DeviceClasses, the claims of its namespace, and the
    /// pod that [`extended_claim_owner`] names. What that pod is charged is not charged again.
    pub fn of_resource_claim(
        claim: &Value,
        classes: &[impl Borrow<Value>],
        claims: &[impl Borrow<Value>],
        pod: Option<&Value>,
        now: Timestamp,
    ) -> Self {
        let mut charge = Self::of("resource.k8s.io", "resourceclaims", claim, now);
        let mut extended = Amounts::new();
        for class in classes {
            let class: &Value = class.borrow();
            let name = class["metadata"].text("name");
            if let Some(resource) = class["spec"]["extendedResourceName"].as_str()
                && let Some(count) = charge.usage.get(&format!("{name}{OF_DEVICE_CLASS}"))
            {
                let names =
                    [format!("requests.{resource}"), format!("requests.{OF_ANY_CLASS}{name}")];
                extended = super::sum(&extended, &names.map(|name| (name, *count)).into());
            }
        }
        let pod = pod
            .filter(|pod| is_claim_of(pod, claim, claims))
            .map(|pod| Self::of("", "pods", pod, now));
        let extended = Self { usage: extended, ..charge.clone() };
        charge.usage.extend(extended.increase_over(pod.as_ref()));
        charge
    }
}

/// Anybody can mark a claim, so only one counts as a pod's: the one that it names, or else the oldest.
fn is_claim_of(pod: &Value, claim: &Value, claims: &[impl Borrow<Value>]) -> bool {
    fn age(claim: &Value) -> [&str; 2] {
        ["creationTimestamp", "name"].map(|field| claim["metadata"].text(field))
    }
    let is_owned = |claim: &Value| {
        extended_claim_owner(claim).is_some_and(|it| it["uid"] == pod["metadata"]["uid"])
    };
    is_owned(claim)
        && match &pod["status"]["extendedResourceClaimStatus"]["resourceClaimName"] {
            Value::Null => {
                !claims.iter().any(|it| is_owned(it.borrow()) && age(it.borrow()) < age(claim))
            }
            name => *name == claim["metadata"]["name"],
        }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_covers_the_devices_of_one_claim() {
        let classes =
            [json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "a.io/gpu"}})];
        let containers = json!([{"resources": {"requests": {"a.io/gpu": "2"}}}]);
        let pod = json!({"metadata": {"uid": "u"}, "spec": {"containers": containers}});
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "uid": "u", "controller": true});
        let request = json!({"exactly": {"deviceClassName": "gpu", "count": 3}});
        let claims = ["a", "b"].map(|name| {
            let metadata =
                json!({"name": name, "annotations": {MARK: "true"}, "ownerReferences": [owner]});
            json!({"metadata": metadata, "spec": {"devices": {"requests": [request]}}})
        });
        for (claim, pod, wanted) in [(0, None, 3), (0, Some(&pod), 1), (1, Some(&pod), 3)] {
            let charge = Charge::of_resource_claim(
                &claims[claim],
                &classes,
                &claims,
                pod,
                Timestamp::UNIX_EPOCH,
            );
            assert_eq!(charge.usage["requests.a.io/gpu"].units(), wanted);
            assert_eq!(charge.usage["requests.deviceclass.resource.kubernetes.io/gpu"].units(), 3);
        }
    }
}
