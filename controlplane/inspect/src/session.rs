//! An API client that reads either the live cluster or its state at a past time.

mod credentials;
mod exec_plugin;
mod proxy;
mod transport;

use anyhow::Context as _;
use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE, USER_AGENT};
use http::{HeaderValue, Method, Request};
use jiff::Timestamp;
use kijabi_model::look::Look as _;
use kube::Client;
use kube::client::Body;
use kube::config::{Kubeconfig, KubeconfigError};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::cli::Connection;
use crate::{kubeconfig, limits, terminal};

const JSON: &str = "application/json";
pub(crate) const METADATA: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";
const METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
const AGENT: &str = concat!("kijabi/v", env!("CARGO_PKG_VERSION"));
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// An error response from the API server.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct ApiError {
    pub(crate) code: u16,
    pub(crate) message: String,
}

/// The HTTP status behind an error; none if the server did not answer.
pub(crate) fn code_of(error: &anyhow::Error) -> Option<u16> {
    error.downcast_ref::<ApiError>().map(|refusal| refusal.code)
}

/// A name as one segment of a path.
pub(crate) fn segment(name: &str) -> String {
    utf8_percent_encode(name, RESERVED).to_string()
}

/// The path with those of the parameters that are not empty.
pub(crate) fn with_query(path: &str, parameters: &[(&str, &str)]) -> String {
    let given = parameters.iter().filter(|(_, value)| !value.is_empty());
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(given).finish();
    if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") }
}

/// The path prefix under which the API is served as of `time`.
pub(crate) fn prefix_at(time: Timestamp) -> String {
    format!("/history/at/{time:.3}")
}

/// Redacts a parse error. The YAML parser quotes nearby lines, which in a kubeconfig hold credentials.
pub fn without_content(error: anyhow::Error) -> anyhow::Error {
    let Some(KubeconfigError::Parse(cause)) = error.downcast_ref::<KubeconfigError>() else {
        return error;
    };
    let place =
        cause.location().map(|at| format!(" at line {}, column {}", at.line(), at.column()));
    let context = error.chain().take_while(|it| !it.is::<KubeconfigError>());
    let mut parts: Vec<String> = context.map(ToString::to_string).collect();
    parts.push(format!("not a valid kubeconfig{}", place.unwrap_or_default()));
    anyhow::Error::msg(parts.join(": "))
}

#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) client: Client,
    /// Without a user and password, because it is printed.
    pub(crate) server: String,
    /// The name of the kubeconfig's context.
    pub(crate) context: String,
    /// From `--namespace` or the kubeconfig's context.
    pub(crate) namespace: String,
    /// The time as of which the Kubernetes API is read; `None` for the present.
    pub(crate) at: Option<Timestamp>,
}

impl Session {
    pub(crate) async fn open(flags: &Connection) -> anyhow::Result<Self> {
        Self::from_kubeconfig(kubeconfig::load(flags).map_err(without_content)?).await
    }

    pub(crate) async fn from_kubeconfig(kubeconfig: Kubeconfig) -> anyhow::Result<Self> {
        let context = kubeconfig.current_context.clone().unwrap_or_default();
        let config = kijabi_client::direct_config(kubeconfig).await;
        let mut config = config.context("cannot use the kubeconfig")?;
        config.headers.push((USER_AGENT, HeaderValue::from_static(AGENT)));
        let mut server = config.cluster_url.to_string().trim_end_matches('/').to_owned();
        let authority = config.cluster_url.authority().map(http::uri::Authority::as_str);
        if let Some((login, _)) = authority.and_then(|it| it.rsplit_once('@')) {
            server = server.replacen(&format!("{login}@"), "", 1);
        }
        let namespace = config.default_namespace.clone();
        let client = transport::client(config).await.context("cannot use the kubeconfig")?;
        Ok(Self { client, server, context, namespace, at: None })
    }

    /// The line that says which cluster is about to be changed.
    pub(crate) fn heading(&self) -> String {
        format!("Cluster: {} (context {})", self.server, self.context)
    }

    /// Names the cluster, asks, and fails unless the answer is yes.
    pub(crate) fn confirm(&self, question: &str) -> anyhow::Result<()> {
        terminal::remark(&self.heading());
        terminal::confirm(question)
    }

    /// The same user at another time.
    pub(crate) fn at(&self, at: Option<Timestamp>) -> Self {
        Self { at, ..self.clone() }
    }

    /// The time as of which this session reads.
    pub(crate) fn now(&self) -> Timestamp {
        let own = || Timestamp::from_millisecond(kijabi_common::clock::wall_ms() as i64);
        self.at.or_else(|| own().ok()).unwrap_or_default()
    }

    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        accept: &str,
        body: Vec<u8>,
    ) -> anyhow::Result<Bytes> {
        let prefix = self.at.filter(|_| path.starts_with("/api")).map(prefix_at);
        let request = Request::builder().method(method).uri(prefix.unwrap_or_default() + path);
        let request = request.header(ACCEPT, accept).header(CONTENT_TYPE, JSON);
        let request = request.body(Body::from(body))?;
        let exchange = async {
            let response = self.client.send(request).await?;
            Ok::<_, kube::Error>((response.status(), response.into_body().collect_bytes().await?))
        };
        let silent = || format!("no answer from {}", self.server);
        let answer = tokio::time::timeout(limits::REQUEST_TIMEOUT, exchange).await;
        let (status, body) = answer.with_context(silent)?.with_context(silent)?;
        if status.is_success() {
            return Ok(body);
        }
        let said: Value = serde_json::from_slice(&body).unwrap_or_default();
        let message = said["message"].as_str().map_or_else(|| status.to_string(), str::to_owned);
        Err(ApiError { code: status.as_u16(), message }.into())
    }

    pub(crate) async fn bytes(&self, path: &str, accept: &str) -> anyhow::Result<Bytes> {
        self.send(Method::GET, path, accept, Vec::new()).await
    }

    pub(crate) async fn read<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        let body = self.bytes(path, JSON).await?;
        let unreadable = || format!("cannot read the answer to {path}");
        // Decode from `str`: the binary already contains that instance of each kind's decoder.
        let text = std::str::from_utf8(&body).with_context(unreadable)?;
        serde_json::from_str(text).with_context(unreadable)
    }

    pub(crate) async fn get(&self, path: &str) -> anyhow::Result<Value> {
        self.read(path).await
    }

    /// The object, or none if it does not exist.
    pub(crate) async fn find(&self, path: &str) -> anyhow::Result<Option<Value>> {
        match self.get(path).await {
            Err(error) if code_of(&error) == Some(404) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Whether the object is known not to exist. Its content is not fetched.
    pub(crate) async fn is_missing(&self, path: &str) -> bool {
        self.bytes(path, METADATA).await.is_err_and(|error| code_of(&error) == Some(404))
    }

    pub(crate) async fn list(
        &self,
        path: &str,
        parameters: &[(&str, &str)],
    ) -> anyhow::Result<Vec<Value>> {
        self.get(&with_query(path, parameters)).await.map(items)
    }

    pub(crate) async fn list_metadata(&self, path: &str) -> anyhow::Result<Vec<Value>> {
        Ok(items(serde_json::from_slice(&self.bytes(path, METADATA_LIST).await?)?))
    }

    pub(crate) async fn write(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<()> {
        let body = body.map(|body| body.to_string().into_bytes()).unwrap_or_default();
        self.send(method, path, JSON, body).await.map(drop)
    }

    /// The end of a container's log.
    pub(crate) async fn log(
        &self,
        pod: &Value,
        container: &str,
        previous: bool,
        (lines, bytes): (usize, usize),
    ) -> anyhow::Result<String> {
        let meta = &pod["metadata"];
        let path = core_path(meta.text("namespace"), "pods", meta.text("name")) + "/log";
        let (lines, bytes) = (lines.to_string(), bytes.to_string());
        let parameters = [
            ("container", container),
            ("previous", if previous { "true" } else { "" }),
            ("tailLines", &lines),
            ("limitBytes", &bytes),
        ];
        let body = self.bytes(&with_query(&path, &parameters), "*/*").await?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }
}

pub(crate) fn items(mut list: Value) -> Vec<Value> {
    match list.get_mut("items").map(Value::take) {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    }
}

/// The path of a collection or, with a name, of an object. The namespace may be empty.
pub(crate) fn api_path(api_version: &str, namespace: &str, plural: &str, name: &str) -> String {
    let root = if api_version.contains('/') { "apis" } else { "api" };
    let mut path = format!("/{root}/{api_version}");
    let scope = if namespace.is_empty() { "" } else { "namespaces" };
    for part in [scope, namespace, plural, name].into_iter().filter(|part| !part.is_empty()) {
        path.push('/');
        path.push_str(&segment(part));
    }
    path
}

/// `api_path` for the core group.
pub(crate) fn core_path(namespace: &str, plural: &str, name: &str) -> String {
    api_path("v1", namespace, plural, name)
}
