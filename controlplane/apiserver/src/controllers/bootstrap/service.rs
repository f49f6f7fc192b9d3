//! Reconciles the `kubernetes` Service with its Endpoints and EndpointSlice, and creates the
//! `kube-dns` Service.

use std::collections::BTreeSet;
use std::net::IpAddr;

use kijabi_common::ip::OfFamily as _;
use serde_json::{Value, json};

use crate::base::loopback::{Loopback, Refused};

const SERVICES: &str = "/api/v1/namespaces/default/services";
const SYSTEM_SERVICES: &str = "/api/v1/namespaces/kube-system/services";
const SERVICE: &str = "/api/v1/namespaces/default/services/kubernetes";
const ENDPOINTS: &str = "/api/v1/namespaces/default/endpoints";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

pub(super) async fn ensure(client: &Loopback, address: IpAddr, port: u16) -> Result<(), Refused> {
    let ports = json!([{"name": "https", "port": 443, "protocol": "TCP", "targetPort": port}]);
    let Some(mut present) = client.get(SERVICE).await? else {
        let service = json!({
            "metadata": {
                "name": "kubernetes",
                "namespace": "default",
                "labels": {"component": "apiserver", "provider": "kubernetes"},
            },
            "spec": {
                "clusterIP": address.to_string(),
                "ports": ports,
                "sessionAffinity": "None",
                "type": "ClusterIP",
                "ipFamilyPolicy": "SingleStack",
            },
        });
        return client.ensure(SERVICES, &service).await;
    };
    if present["spec"]["ports"] != ports {
        present["spec"]["ports"] = ports;
        client.update(SERVICE, &present).await?;
    }
    Ok(())
}

/// Makes the service `kube-dns`, unless there is one. Its selector is that of kubeadm's add-on: pods
/// that have these labels answer in place of the node agents.
pub(super) async fn ensure_dns(client: &Loopback, address: IpAddr) -> Result<(), Refused> {
    if client.get(&format!("{SYSTEM_SERVICES}/kube-dns")).await?.is_some() {
        return Ok(());
    }
    let service = json!({
        "metadata": {
            "name": "kube-dns",
            "namespace": "kube-system",
            "labels": {
                "k8s-app": "kube-dns",
                "kubernetes.io/cluster-service": "true",
                "kubernetes.io/name": "CoreDNS",
            },
        },
        "spec": {
            "clusterIP": address.to_string(),
            "selector": {"k8s-app": "kube-dns"},
            "ports": [
                {"name": "dns", "port": 53, "protocol": "UDP", "targetPort": 53},
                {"name": "dns-tcp", "port": 53, "protocol": "TCP", "targetPort": 53},
            ],
        },
    });
    client.ensure(SYSTEM_SERVICES, &service).await
}

/// Sets the Endpoints and the EndpointSlice to `alive`. If that is empty the last address stays,
/// because a subset without addresses is invalid.
pub(super) async fn reconcile_endpoints(
    client: &Loopback,
    alive: &BTreeSet<IpAddr>,
    port: u16,
) -> Result<(), Refused> {
    let Some(family) = alive.first().map(|it| it.family()) else { return Ok(()) };
    let alive: Vec<String> = alive.iter().map(ToString::to_string).collect();
    let named_port = json!([{"name": "https", "port": port, "protocol": "TCP"}]);
    let addresses: Vec<Value> = alive.iter().map(|ip| json!({"ip": ip})).collect();
    let endpoints = json!({
        "metadata": {
            "name": "kubernetes",
            "namespace": "default",
            "labels": {"endpointslice.kubernetes.io/skip-mirror": "true"},
        },
        "subsets": [{"addresses": addresses, "ports": named_port}],
    });
    let ready: Vec<Value> =
        alive.iter().map(|ip| json!({"addresses": [ip], "conditions": {"ready": true}})).collect();
    let slice = json!({
        "metadata": {
            "name": "kubernetes",
            "namespace": "default",
            "labels": {"kubernetes.io/service-name": "kubernetes"},
        },
        "addressType": family.name(),
        "endpoints": ready,
        "ports": named_port,
    });
    let (endpoints, slice) = tokio::join!(
        put(client, ENDPOINTS, &endpoints, &["subsets"]),
        put(client, SLICES, &slice, &["endpoints", "ports"]),
    );
    endpoints.and(slice)
}

/// Creates the object, or updates it if one of `fields` differs.
async fn put(
    client: &Loopback,
    collection: &str,
    wanted: &Value,
    fields: &[&str],
) -> Result<(), Refused> {
    let path = format!("{collection}/kubernetes");
    let Some(mut present) = client.get(&path).await? else {
        return client.ensure(collection, wanted).await;
    };
    if fields.iter().all(|field| present[*field] == wanted[*field]) {
        return Ok(());
    }
    for field in fields {
        present[*field] = wanted[*field].clone();
    }
    client.update(&path, &present).await.map(|_| ())
}
