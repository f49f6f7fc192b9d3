//! A server with a mutating webhook that stamps each write, and a conversion webhook.

use std::io;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use kijabi_common::tasks;
use kijabi_net::tls;
use kijabi_simulation::kernel::names::fixed_address;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::machine::{MACHINES, now};
use crate::object::{STAMP, items};

/// Where the server listens. It runs on the users' machine.
pub(crate) fn client_config(cluster: &Cluster) -> Value {
    let url = format!("https://{}:443/", fixed_address(MACHINES));
    json!({"url": url, "caBundle": STANDARD.encode(cluster.pki.ca_pem())})
}

/// The fixture that has a namespace's `resources` stamped.
pub(crate) fn stamping(resources: &[String]) -> Value {
    let resources: Vec<_> = resources.iter().filter_map(|it| it.rsplit('/').next()).collect();
    let rule = json!({"operations": ["CREATE", "UPDATE"], "apiGroups": ["*"], "apiVersions": ["*"],
        "resources": resources, "scope": "Namespaced"});
    let webhook = json!({"name": "stamp.example.com", "clientConfig": "$WEBHOOK", "rules": [rule],
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "$NS"}},
        "admissionReviewVersions": ["v1"], "sideEffects": "None"});
    json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration",
        "metadata": {"name": "$NS"}, "webhooks": [webhook]})
}

pub(crate) async fn serve(cluster: Arc<Cluster>) {
    let address = fixed_address(MACHINES);
    let pair = cluster.pki.node_serving("webhooks", &[address.into()]).expect("a certificate");
    let identity = tls::Identity::from_pem(pair.cert_pem.as_bytes(), pair.key_pem.as_bytes());
    let config = tls::server(identity.expect("a pair").resolver(), None, &["http/1.1"]);
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = tokio::net::TcpListener::bind((address, 443)).await.expect("a free port");
    loop {
        let (stream, _) = listener.accept().await.expect("a connection");
        let (acceptor, cluster) = (acceptor.clone(), cluster.clone());
        tasks::spawn("webhook", async move {
            let Ok(stream) = acceptor.accept(stream).await else { return };
            let service = hyper::service::service_fn(move |it| answer(cluster.clone(), it));
            let server = hyper::server::conn::http1::Builder::new();
            let _ = server.serve_connection(TokioIo::new(stream), service).await;
        });
    }
}

async fn answer(
    cluster: Arc<Cluster>,
    request: Request<Incoming>,
) -> io::Result<Response<Full<Bytes>>> {
    if now() < *cluster.webhooks_fail_until.lock() {
        return Err(io::Error::other("the webhooks are down"));
    }
    let body = request.into_body().collect().await.map_err(io::Error::other)?.to_bytes();
    let mut review: Value = serde_json::from_slice(&body)?;
    let request = review["request"].take();
    review["response"] =
        if review["kind"] == "ConversionReview" { convert(&request) } else { stamp(&request) };
    let response = Response::builder().header("content-type", "application/json");
    response.body(Full::from(review.to_string())).map_err(io::Error::other)
}

fn convert(request: &Value) -> Value {
    let mut objects = items(&request["objects"]).to_vec();
    for object in &mut objects {
        object["apiVersion"] = request["desiredAPIVersion"].clone();
    }
    json!({"uid": request["uid"], "result": {"status": "Success"}, "convertedObjects": objects})
}

fn stamp(request: &Value) -> Value {
    let patch = ["labels", "annotations"].map(|field| {
        let mut value = request["object"]["metadata"][field].clone();
        value[STAMP] = request["uid"].clone();
        json!({"op": "add", "path": format!("/metadata/{field}"), "value": value})
    });
    let patch = STANDARD.encode(json!(patch).to_string());
    json!({"uid": request["uid"], "allowed": true, "patchType": "JSONPatch", "patch": patch})
}
