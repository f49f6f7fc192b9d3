//! Sends the administrator's requests, each to a random API server.

use std::time::Duration;

use kijabi_client::errors::code_of;
use kijabi_common::rng;
use serde_json::Value;

const PATIENCE: Duration = Duration::from_secs(5);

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

    /// The error has the status code, which is 0 without an answer, and the message.
    pub(crate) async fn send(
        &self,
        method: &str,
        path: &str,
        body: &Value,
    ) -> Result<String, (u16, String)> {
        let answer = match tokio::time::timeout(
            PATIENCE,
            self.any().request_text(request(method, path, body)),
        )
        .await
        {
            Ok(answer) => {
                answer.map_err(|error| (code_of(&error), kijabi_client::message_of(&error)))
            }
            Err(_) => Err((0, "no answer".to_owned())),
        };
        if method != "GET" {
            tracing::info!("{method} {path} {:?} {body}", answer.as_ref().map(drop));
        }
        answer
    }

    /// A write that may fail.
    pub(crate) async fn attempt(&self, method: &str, path: &str, body: &Value) {
        drop(self.send(method, path, body).await);
    }
}
