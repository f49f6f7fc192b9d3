//! Maintains `status.loadBalancer` of the served Ingresses.
//!
//! Each machine adds its own address and removes those of machines without an API server, so no
//! leader election is needed.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::networking::v1::Ingress;
use kijabi_client::{Key, message_of};
use kube::api::{Api, Patch, PatchParams};
use serde_json::{Value, json};

/// The addresses that the status should have, if they differ. `machines` are all known to serve it.
pub(crate) fn addresses(
    ingress: &Ingress,
    own: IpAddr,
    machines: &BTreeSet<IpAddr>,
) -> Option<BTreeSet<IpAddr>> {
    let status = ingress.status.as_ref().and_then(|it| it.load_balancer.as_ref());
    let shown = status.into_iter().flat_map(|it| it.ingress.iter().flatten());
    let shown: Vec<Option<IpAddr>> = shown.map(|it| it.ip.as_ref()?.parse().ok()).collect();
    // A standalone controller cannot tell which machines are gone.
    let is_apart = !machines.contains(&own);
    let others = shown.iter().flatten().filter(|it| is_apart || machines.contains(*it)).copied();
    let wanted: BTreeSet<IpAddr> = others.chain([own]).collect();
    let is_right =
        shown.len() == wanted.len() && shown.iter().flatten().all(|it| wanted.contains(it));
    (!is_right).then_some(wanted)
}

/// The addresses without `own`, if the status lists it.
pub(crate) fn without(ingress: &Ingress, own: IpAddr) -> Option<BTreeSet<IpAddr>> {
    let shown = ingress.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?;
    let mut shown: BTreeSet<IpAddr> =
        shown.iter().filter_map(|it| it.ip.as_ref()?.parse().ok()).collect();
    shown.remove(&own).then_some(shown)
}

/// Updates the status with optimistic concurrency; after a conflict the next pass retries.
pub(crate) async fn write(client: &kube::Client, ingress: &Ingress, addresses: &BTreeSet<IpAddr>) {
    let key = Key::of(ingress);
    let api: Api<Ingress> = Api::namespaced(client.clone(), &key.namespace);
    let shown: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip.to_string()})).collect();
    let patch = json!({"metadata": {"resourceVersion": ingress.metadata.resource_version},
        "status": {"loadBalancer": {"ingress": shown}}});
    let written = api.patch_status(&key.name, &PatchParams::default(), &Patch::Merge(patch)).await;
    match written {
        Ok(_) => {}
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => {}
        Err(error) => {
            tracing::warn!(ingress = %key, error = message_of(&error), "cannot update the Ingress status");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_machine_adds_its_address_and_removes_stale_ones() {
        let ip = |last: u8| IpAddr::from([192, 0, 2, last]);
        let machines = BTreeSet::from([ip(1), ip(2)]);
        for (shown, wanted) in [
            (vec![], Some(vec![1])),
            (vec![1], None),
            (vec![2], Some(vec![1, 2])),
            (vec![2, 1], None),
            (vec![2, 1, 9], Some(vec![1, 2])),
        ] {
            let list: Vec<Value> =
                shown.iter().map(|last| json!({"ip": ip(*last).to_string()})).collect();
            let ingress = json!({"metadata": {}, "status": {"loadBalancer": {"ingress": list}}});
            let ingress = serde_json::from_value(ingress).unwrap();
            let wanted = wanted.map(|all: Vec<u8>| all.into_iter().map(ip).collect());
            assert_eq!(addresses(&ingress, ip(1), &machines), wanted, "{shown:?}");
        }
    }
}
