//! Answers in protobuf and gzip, as clients in Go ask for them. The envelopes are read with an
//! implementation of protobuf that shares nothing with the server's.

use std::io::Read as _;

use http::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE};
use kijabi_meta::codec::{self, Expected, Media};
use prost::Message as _;

use super::*;

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const METADATA: &str =
    "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
const TABLE: &str = "application/json;as=Table;g=meta.k8s.io;v=v1";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// `runtime.Unknown`, around every object.
#[derive(Clone, PartialEq, prost::Message)]
struct Envelope {
    #[prost(message, optional, tag = "1")]
    types: Option<Types>,
    #[prost(bytes = "vec", tag = "2")]
    raw: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Types {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    kind: String,
}

/// `metav1.WatchEvent`.
#[derive(Clone, PartialEq, prost::Message)]
struct WatchEvent {
    #[prost(string, tag = "1")]
    event: String,
    #[prost(message, optional, tag = "2")]
    object: Option<RawExtension>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RawExtension {
    #[prost(bytes = "vec", tag = "1")]
    raw: Vec<u8>,
}

/// `metav1.Status`, as far as it is looked at.
#[derive(Clone, PartialEq, prost::Message)]
struct Status {
    #[prost(string, tag = "3")]
    message: String,
    #[prost(string, tag = "4")]
    reason: String,
    #[prost(int32, tag = "6")]
    code: i32,
}

fn opened(bytes: &[u8]) -> (String, Envelope) {
    let envelope = Envelope::decode(bytes.strip_prefix(b"k8s\0").expect("the prefix")).unwrap();
    let types = envelope.types.clone().unwrap();
    (format!("{} {}", types.api_version, types.kind), envelope)
}

/// The object in an answer, read with the decoder of requests.
fn object(bytes: &[u8], version: &str, kind: &str) -> Value {
    let (group, version) = version.split_once('/').unwrap_or(("", version));
    codec::decode(bytes, Media::Protobuf, Expected { group, version, kind }).unwrap().object
}

async fn body(response: Response<Incoming>) -> (u16, String, Bytes) {
    let code = response.status().as_u16();
    let media = response.headers()[CONTENT_TYPE].to_str().unwrap().to_owned();
    (code, media, response.into_body().collect().await.unwrap().to_bytes())
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_get_the_form_that_they_ask_for() {
    let cluster = Cluster::start(|_| {}).await;
    let plain = cluster.admin();
    let typed = cluster.admin().with_header(ACCEPT, "application/vnd.kubernetes.protobuf");
    objects_lists_and_errors(&plain, &typed).await;
    a_watch(&plain, &typed).await;
    large_answers_are_compressed(&cluster).await;
    forms_that_are_not_had(&cluster, &plain, &typed).await;
}

async fn objects_lists_and_errors(plain: &Client, typed: &Client) {
    let map = json!({"metadata": {"name": "a", "labels": {"l": "x"}}, "data": {"k": "v"}});
    let (code, media, created) = body(typed.open("POST", CONFIG_MAPS, Some(&map)).await).await;
    assert_eq!(
        (code, media.as_str(), opened(&created).0.as_str()),
        (201, PROTOBUF, "v1 ConfigMap")
    );
    for (target, kind) in [
        (format!("{CONFIG_MAPS}/a"), "ConfigMap"),
        (CONFIG_MAPS.to_owned(), "ConfigMapList"),
        ("/api/v1/namespaces/default/services/kubernetes".into(), "Service"),
        ("/apis/discovery.k8s.io/v1/endpointslices".into(), "EndpointSliceList"),
        ("/apis/rbac.authorization.k8s.io/v1/clusterroles/admin".into(), "ClusterRole"),
    ] {
        let (_, shown) = plain.get(&target).await;
        let version = shown["apiVersion"].as_str().unwrap();
        // Twice: the second list is made of what the first one has left.
        for _ in 0..2 {
            let (code, media, bytes) = body(typed.open("GET", &target, None).await).await;
            assert_eq!((code, media.as_str()), (200, PROTOBUF), "{target}");
            assert_eq!(opened(&bytes).0, format!("{version} {kind}"));
            let mut decoded = object(&bytes, version, kind);
            if kind.ends_with("List") {
                // A list has the store's revision, which the server's own writes advance.
                assert!(decoded["metadata"]["resourceVersion"].is_string(), "{target}");
                decoded["metadata"] = shown["metadata"].clone();
            }
            assert_eq!(decoded, shown, "{target}");
        }
    }
    let (code, media, bytes) =
        body(typed.open("GET", &format!("{CONFIG_MAPS}/b"), None).await).await;
    let (types, envelope) = opened(&bytes);
    let status = Status::decode(&envelope.raw[..]).unwrap();
    assert_eq!((code, media.as_str(), types.as_str()), (404, PROTOBUF, "v1 Status"));
    assert_eq!((status.code, status.reason.as_str()), (404, "NotFound"));
    assert_eq!(status.message, "configmaps \"b\" not found");
}

async fn a_watch(plain: &Client, typed: &Client) {
    let response = typed.open("GET", &format!("{CONFIG_MAPS}?watch=1"), None).await;
    assert_eq!(response.headers()[CONTENT_TYPE], format!("{PROTOBUF};stream=watch"));
    let (mut stream, mut buffered) = (response.into_body(), Vec::new());
    let mut seen = Vec::new();
    while seen.last() != Some(&"DELETED a".to_owned()) {
        if seen.len() == 1 {
            plain.send("DELETE", &format!("{CONFIG_MAPS}/a"), None).await;
        }
        let frame = tokio::time::timeout(Duration::from_secs(10), stream.frame()).await;
        let frame = frame.expect("no event within 10 s").expect("the watch ended").unwrap();
        buffered.extend_from_slice(&frame.into_data().unwrap());
        while let Some((length, rest)) = buffered.split_first_chunk::<4>() {
            let length = u32::from_be_bytes(*length) as usize;
            let Some(event) = rest.get(..length) else { break };
            let event = WatchEvent::decode(event).unwrap();
            let map = object(&event.object.unwrap().raw, "v1", "ConfigMap");
            assert_eq!(map["data"], json!({"k": "v"}));
            seen.push(format!("{} {}", event.event, map["metadata"]["name"].as_str().unwrap()));
            buffered.drain(..length + 4);
        }
    }
    assert_eq!(seen, ["ADDED a", "DELETED a"]);
}

async fn large_answers_are_compressed(cluster: &Cluster) {
    let go = cluster.admin().with_header(ACCEPT_ENCODING, "gzip");
    let map = json!({"metadata": {"name": "large"}, "data": {"k": "x".repeat(200_000)}});
    assert_eq!(go.post(CONFIG_MAPS, map).await.0, 201);
    let response = go.open("GET", &format!("{CONFIG_MAPS}/large"), None).await;
    assert_eq!(response.headers()[CONTENT_ENCODING], "gzip");
    let bytes = body(response).await.2;
    let mut text = String::new();
    flate2::read::GzDecoder::new(&bytes[..]).read_to_string(&mut text).unwrap();
    let map: Value = serde_json::from_str(&text).unwrap();
    assert!(bytes.len() < 10_000 && map["data"]["k"].as_str().unwrap().len() == 200_000);
}

async fn forms_that_are_not_had(cluster: &Cluster, plain: &Client, typed: &Client) {
    custom::define(plain).await;
    let created = plain.post(custom::WIDGETS, custom::widget("w", json!({"size": 1}))).await;
    assert_eq!(created.0, 201);
    let types = "only the following media types are accepted: application/json, application/yaml, application/vnd.kubernetes.protobuf";
    let (code, media, bytes) = body(typed.open("GET", custom::WIDGETS, None).await).await;
    let status = Status::decode(&opened(&bytes).1.raw[..]).unwrap();
    assert_eq!((code, media.as_str(), status.message.as_str()), (406, PROTOBUF, types));
    // Custom resources are in protobuf only as metadata, and clients name several forms for them.
    let either =
        cluster.admin().with_header(ACCEPT, "application/vnd.kubernetes.protobuf,application/json");
    assert_eq!(either.get(custom::WIDGETS).await.1["items"][0]["metadata"]["name"], "w");
    let metadata = cluster.admin().with_header(ACCEPT, METADATA);
    let (_, _, bytes) = body(metadata.open("GET", custom::WIDGETS, None).await).await;
    let list = object(&bytes, "meta.k8s.io/v1", "PartialObjectMetadataList");
    assert_eq!(list["items"][0]["metadata"]["name"], "w");
    // A review has no Table form.
    let table = cluster.admin().with_header(ACCEPT, TABLE);
    let review = json!({"spec": {"nonResourceAttributes": {"path": "/", "verb": "get"}}});
    let target = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let (code, refused) = table.post(target, review).await;
    assert_eq!((code, refused["message"].as_str()), (406, Some(types)));
}
