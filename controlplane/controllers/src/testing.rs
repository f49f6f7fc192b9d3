//! Builders for test objects.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kijabi_client::pod_view::PodView;
use serde_json::{Value, json};

/// A point in time, in seconds.
pub(crate) fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

/// The same as an API object carries it.
pub(crate) fn time(second: i64) -> Value {
    json!(at(second).to_string())
}

/// The typed object that `value` describes.
pub(crate) fn from<T: serde::de::DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

/// Sets the fields of `object` that `fields` has, each as a whole.
pub(crate) fn set_fields(object: &mut Value, fields: &Value) {
    for (name, value) in fields.as_object().unwrap() {
        object[name] = value.clone();
    }
}

/// A pod `pod-<uid>`. `extra`: node, phase, ready (since), cost, restarts, created, labels, deleted,
/// owner (uid of its ReplicaSet), ip.
pub(crate) fn pod(uid: &str, extra: Value) -> Arc<PodView> {
    let get = |key: &str| extra.get(key).cloned();
    let second = |key: &str| get(key).and_then(|value| value.as_i64());
    let cost = get("cost")
        .map(|cost| json!({"controller.kubernetes.io/pod-deletion-cost": cost.to_string()}));
    let owner = get("owner").map(|owner| {
        json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": owner, "controller": true}])
    });
    let ready = second("ready").map(
        |since| json!([{"type": "Ready", "status": "True", "lastTransitionTime": time(since)}]),
    );
    let restarts = json!([{"name": "c", "image": "", "imageID": "", "ready": true, "restartCount": second("restarts").unwrap_or(0)}]);
    Arc::new(
        serde_json::from_value(json!({
            "metadata": {
                "namespace": "default", "name": format!("pod-{uid}"), "uid": uid,
                "labels": get("labels"), "annotations": cost, "ownerReferences": owner,
                "creationTimestamp": time(second("created").unwrap_or(0)),
                "deletionTimestamp": second("deleted").map(time),
            },
            "spec": {"nodeName": get("node"), "containers": []},
            "status": {"phase": get("phase"), "conditions": ready, "containerStatuses": restarts,
                "podIP": get("ip")},
        }))
        .unwrap(),
    )
}

/// What the cache has of a pod.
pub(crate) fn view(pod: &Pod) -> PodView {
    PodView::decode(&json!(pod).to_string()).unwrap()
}

/// A request for a certificate in PEM, with a key that is thrown away.
pub(crate) fn certificate_request(names: &[&str], common_name: &str, groups: &[&str]) -> String {
    use rcgen::{CertificateParams, DnType, KeyPair};

    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    for group in groups {
        params.distinguished_name.push(DnType::OrganizationName, *group);
    }
    let key = KeyPair::generate().unwrap();
    params.serialize_request(&key).unwrap().pem().unwrap()
}

/// A CertificateSigningRequest `r` by `user`.
pub(crate) fn signing_request(
    signer: &str,
    user: &str,
    pem: &str,
    status: Value,
) -> Arc<k8s_openapi::api::certificates::v1::CertificateSigningRequest> {
    use k8s_openapi::ByteString;

    let purpose = if signer.ends_with("serving") { "server auth" } else { "client auth" };
    let groups = if user.starts_with("system:node:") { vec!["system:nodes"] } else { vec![] };
    let request = ByteString(pem.as_bytes().to_vec());
    Arc::new(
        serde_json::from_value(json!({
            "metadata": {"name": "r", "uid": "u", "creationTimestamp": time(0)},
            "spec": {"request": request, "signerName": signer, "username": user, "groups": groups,
                "usages": ["digital signature", purpose]},
            "status": status,
        }))
        .unwrap(),
    )
}

/// A seeded generator of the most extreme valid values.
pub(crate) struct Extremes(pub(crate) u64);

impl Extremes {
    pub(crate) fn of<T: Clone>(&mut self, all: &[T]) -> T {
        // SplitMix64.
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        all[(mixed >> 33) as usize % all.len()].clone()
    }

    pub(crate) fn flag(&mut self) -> bool {
        self.of(&[false, true])
    }

    pub(crate) fn count(&mut self) -> i32 {
        self.of(&[0, 1, 2, 3, 100, 1 << 30, i32::MAX - 1, i32::MAX])
    }

    pub(crate) fn seconds(&mut self) -> i64 {
        self.of(&[0, 1, 60, 1 << 31, i64::MAX / 1_000, i64::MAX])
    }

    /// A number, or a percentage up to 100.
    pub(crate) fn int_or_percent(&mut self) -> Value {
        let count = json!(self.count());
        self.of(&[count, json!("0%"), json!("1%"), json!("100%")])
    }

    pub(crate) fn time(&mut self) -> Value {
        self.of(&[json!("0001-01-01T00:00:00Z"), time(0), time(999), json!("9999-12-30T00:00:00Z")])
    }

    /// Gives a pod a name and any state.
    pub(crate) fn pod(&mut self, pod: &PodView, name: &str) -> Arc<PodView> {
        let mut pod = json!({"metadata": pod.metadata, "spec": pod.spec});
        (pod["metadata"]["name"], pod["metadata"]["uid"]) = (json!(name), json!(name));
        pod["metadata"]["creationTimestamp"] = self.time();
        if self.of(&[false, false, true]) {
            pod["metadata"]["deletionTimestamp"] = self.time();
            pod["metadata"]["deletionGracePeriodSeconds"] = json!(self.seconds());
        }
        let phase = self.of(&["Pending", "Running", "Running", "Succeeded", "Failed"]);
        let ready = self.of(&["True", "True", "False"]);
        pod["status"] = json!({"phase": phase, "startTime": self.time(),
            "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": self.time()}],
            "containerStatuses": [{"name": "c", "image": "", "imageID": "", "ready": true,
                "restartCount": self.count()}]});
        Arc::new(serde_json::from_value(pod).unwrap())
    }
}
