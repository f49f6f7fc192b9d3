//! A client for one machine's upgrade API, served on its kubelet port to administrators.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use http::{Method, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use k8s_openapi::api::core::v1::Node;
use kijabi_lifecycle::machine::{api, reachability};
use kijabi_lifecycle::program::{DIGEST_HEADER, PATH, State, Versions};
use kube::ResourceExt as _;
use serde::de::DeserializeOwned;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(1_800);
const ANSWER_BYTES_MAX: usize = 64 << 10;

pub(super) struct Remote {
    pub(super) name: String,
    config: kube::Config,
}

impl Remote {
    pub(super) async fn new(data: &Path, node: &Node) -> anyhow::Result<Self> {
        let mut config = reachability::agent_config(data, node).await?;
        config.connect_timeout = Some(Duration::from_secs(5));
        Ok(Self { name: node.name_any(), config })
    }

    pub(super) async fn state(&self) -> anyhow::Result<State> {
        // Without the parameter, a machine of 0.5.0 may start a canary that nobody has ordered.
        let request = http::Request::get(format!("{PATH}?orders-canary"));
        self.send(request.body(Vec::new().into())?, RESPONSE_TIMEOUT).await
    }

    pub(super) async fn stage(&self, file: Vec<u8>, digest: &str) -> anyhow::Result<Versions> {
        let request = http::Request::put(PATH).header(DIGEST_HEADER, digest);
        self.send(request.body(file.into())?, UPLOAD_TIMEOUT).await
    }

    /// The machine may stop before it responds, so only its state shows the outcome.
    pub(super) async fn order(
        &self,
        method: Method,
        path: &str,
        body: Vec<u8>,
    ) -> anyhow::Result<()> {
        let request = http::Request::builder().method(method).uri(path).body(body.into())?;
        match self.send(request, RESPONSE_TIMEOUT).await {
            Err(error) if error.is::<kube::Error>() => Ok(()),
            ordered => ordered,
        }
    }

    /// The error is a `kube::Error` if the connection has failed.
    async fn send<T: DeserializeOwned>(
        &self,
        request: http::Request<kube::client::Body>,
        patience: Duration,
    ) -> anyhow::Result<T> {
        let answer = async {
            let (head, body) = api::plain_client(&self.config)?.send(request).await?.into_parts();
            let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await;
            anyhow::Ok((head.status, body.map_err(kube::Error::Service)?.to_bytes()))
        };
        match tokio::time::timeout(patience, answer).await.context("no answer")?? {
            (StatusCode::OK, text) => Ok(serde_json::from_slice(&text)?),
            (StatusCode::NOT_FOUND, _) => {
                bail!("it runs a kubelet, `kijabi agent` or a release that is too old")
            }
            (_, text) => {
                bail!("{}", String::from_utf8_lossy(&text).trim().replace(char::is_control, " "))
            }
        }
    }
}

/// Whether the machine was unreachable or slow, as during a restart, rather than rejecting the request.
pub(super) fn is_unanswered(error: &anyhow::Error) -> bool {
    error.is::<kube::Error>() || error.is::<tokio::time::error::Elapsed>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_machine_has_not_refused() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", silent.local_addr().unwrap());
        let remote = Remote { name: "m".into(), config: kube::Config::new(url.parse().unwrap()) };
        let request = http::Request::get(PATH).body(Vec::new().into()).unwrap();
        let error = remote.send::<()>(request, Duration::from_millis(10)).await.unwrap_err();
        assert!(is_unanswered(&error), "{error:#}");
        assert!(!is_unanswered(&anyhow::anyhow!("it has opted out")));
    }
}
