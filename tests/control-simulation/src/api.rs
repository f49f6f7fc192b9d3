//! Sends the administrator's requests, each to a random API server.

use std::time::Duration;

use http::HeaderValue;
use kijabi_common::rng;
use kijabi_model::codec::{decode_stored, protobuf};
use kube::client::Body;
use serde_json::{Value, json};

use crate::object::{Object, text};

const PATIENCE: Duration = Duration::from_secs(5);
const PROTOBUF_OR_JSON: &str = "application/vnd.kubernetes.protobuf, application/json";

/// The error has the status code, which is 0 without an answer, and the message.
pub(crate) type Answer = Result<Value, (u16, String)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    Create,
    Replace,
    Patch,
    Apply,
}

#[derive(Clone)]
pub(crate) struct Api(pub(crate) Vec<kube::Client>);

pub(crate) fn request(method: &str, path: &str, body: &Value) -> http::Request<Vec<u8>> {
    let media = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
    let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
    http::Request::builder()
        .method(method)
        .uri(path)
        .header("content-type", media)
        .body(body)
        .expect("a valid path")
}

impl Api {
    pub(crate) fn any(&self) -> &kube::Client {
        &self.0[rng::below(self.0.len() as u64) as usize]
    }

    pub(crate) async fn send(&self, method: &str, path: &str, body: &Value) -> Answer {
        self.exchange(request(method, path, body), body).await
    }

    /// Half of the objects and answers that have a protobuf form travel in it.
    pub(crate) async fn write(&self, verb: Verb, target: &Object, body: &Value) -> Answer {
        let (method, path) = match verb {
            Verb::Create => ("POST", target.collection()),
            Verb::Replace => ("PUT", target.path()),
            Verb::Patch => ("PATCH", target.path()),
            Verb::Apply => ("PATCH", format!("{}?fieldManager=user&force=true", target.path())),
        };
        let mut request = request(method, &path, body);
        let mut media = (verb == Verb::Apply).then_some("application/apply-patch+yaml");
        if method != "PATCH"
            && rng::below(2) == 0
            && let Some(bytes) = protobuf::encode_named(body)
        {
            (*request.body_mut(), media) = (bytes, Some(protobuf::MEDIA_TYPE));
        }
        if let Some(media) = media {
            request.headers_mut().insert("content-type", HeaderValue::from_static(media));
        }
        if rng::below(2) == 0 {
            request.headers_mut().insert("accept", HeaderValue::from_static(PROTOBUF_OR_JSON));
        }
        self.exchange(request, body).await
    }

    async fn exchange(&self, request: http::Request<Vec<u8>>, body: &Value) -> Answer {
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let call = async {
            let response = self.any().send(request.map(Body::from)).await.ok()?;
            Some((response.status(), response.into_body().collect_bytes().await.ok()?))
        };
        let answer = match tokio::time::timeout(PATIENCE, call).await {
            Ok(Some((code, bytes))) => {
                let value = if bytes.starts_with(protobuf::PREFIX) {
                    decode_stored(&bytes).expect("valid protobuf")
                } else {
                    serde_json::from_slice(&bytes)
                        .unwrap_or_else(|_| json!({"message": String::from_utf8_lossy(&bytes)}))
                };
                if code.is_success() {
                    Ok(value)
                } else {
                    Err((code.as_u16(), text(&value["message"]).to_owned()))
                }
            }
            _ => Err((0, "no answer".to_owned())),
        };
        if method != "GET" {
            tracing::info!("{method} {uri} {:?} {body}", answer.as_ref().map(drop));
        }
        answer
    }

    /// A write that may fail.
    pub(crate) async fn attempt(&self, method: &str, path: &str, body: &Value) {
        drop(self.send(method, path, body).await);
    }
}
