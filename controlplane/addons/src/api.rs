//! An untyped API client that addresses objects by path. Its errors are shown in Events.

use anyhow::{Result, anyhow};
use http::Method;
use k8s_openapi::api::core::v1::ObjectReference;
use kijabi_client::errors::{code_of, message_of};
use kijabi_client::events::{EventType, Recorder};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

/// The maximum length of an Event's message, in characters.
pub(crate) const MESSAGE_MAX: usize = 1_000;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');
pub(crate) const JSON: &str = "application/json";
const METADATA: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
pub(crate) const MERGE: &str = "application/merge-patch+json";
pub(crate) const ADDONS: &str = "/apis/k3s.cattle.io/v1/namespaces/kube-system/addons";

pub(crate) struct Api {
    pub(crate) client: kube::Client,
    pub(crate) events: Recorder,
}

/// A string's text; empty for anything else.
pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// An array's items; none for anything else.
pub(crate) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The path of a group version's discovery document.
pub(crate) fn root(api_version: &str) -> String {
    let escaped = |part| utf8_percent_encode(part, ESCAPED);
    match api_version.split_once('/') {
        Some((group, version)) => format!("/apis/{}/{}", escaped(group), escaped(version)),
        None => format!("/api/{}", escaped(api_version)),
    }
}

/// The path of an object; the namespace is empty for a cluster-scoped one.
pub(crate) fn path(api_version: &str, plural: &str, namespace: &str, name: &str) -> String {
    let scope = match namespace {
        "" => String::new(),
        _ => format!("/namespaces/{}", utf8_percent_encode(namespace, ESCAPED)),
    };
    format!("{}{scope}/{plural}/{}", root(api_version), utf8_percent_encode(name, ESCAPED))
}

/// The path of an object whose kind has a regular plural.
pub(crate) fn path_of(object: &Value) -> String {
    let (kind, metadata) = (text(&object["kind"]).to_lowercase(), &object["metadata"]);
    let plural =
        kind.strip_suffix("cy").map_or_else(|| format!("{kind}s"), |it| format!("{it}cies"));
    path(
        text(&object["apiVersion"]),
        &plural,
        text(&metadata["namespace"]),
        text(&metadata["name"]),
    )
}

pub(crate) async fn send(
    client: &kube::Client,
    method: Method,
    path: &str,
    body: Option<(&str, &Value)>,
) -> kube::Result<Value> {
    let (media, bytes) = body.map_or((JSON, String::new()), |(media, it)| (media, it.to_string()));
    let request = http::Request::builder().method(method).uri(path).header("content-type", media);
    client.request(request.body(bytes.into_bytes()).map_err(kube::Error::HttpError)?).await
}

/// Keeps only the server's message, because Events and conditions show the error as it is.
fn api_error(error: kube::Error) -> anyhow::Error {
    anyhow!(message_of(&error))
}

/// Maps the given HTTP status codes to `None`.
pub(crate) fn ignore_codes(codes: &[u16], answer: kube::Result<Value>) -> Result<Option<Value>> {
    match answer {
        Err(error) if codes.contains(&code_of(&error)) => Ok(None),
        answer => answer.map(Some).map_err(api_error),
    }
}

impl Api {
    pub(crate) async fn get(&self, path: &str) -> Result<Option<Value>> {
        ignore_codes(&[404], send(&self.client, Method::GET, path, None).await)
    }

    /// Like `get`, with `managedFields`, which the client drops if only JSON is accepted.
    pub(crate) async fn get_whole(&self, path: &str) -> Result<Option<Value>> {
        let request = http::Request::get(path).header("accept", "application/json, */*");
        let request = request.body(Vec::new())?;
        ignore_codes(&[404], self.client.request(request).await)
    }

    /// Lists object metadata, impersonating `user` if given. `None` if that is forbidden.
    pub(crate) async fn list_metadata(
        &self,
        path: &str,
        user: Option<&str>,
    ) -> Result<Option<Value>> {
        let mut request = http::Request::get(path).header("accept", METADATA);
        if let Some(user) = user {
            request = request.header("impersonate-user", user.as_bytes());
        }
        let request = request.body(Vec::new())?;
        ignore_codes(&[403], self.client.request(request).await)
    }

    /// Creates an object unless it already exists.
    pub(crate) async fn create(&self, object: &Value) -> Result<()> {
        let path = path_of(object);
        let collection = path.rsplit_once('/').unwrap_or_default().0;
        ignore_codes(
            &[409],
            send(&self.client, Method::POST, collection, Some((JSON, object))).await,
        )
        .map(drop)
    }

    /// Sends an object, and returns the status and the body of any answer. Adds the server's warnings.
    pub(crate) async fn write(
        &self,
        method: Method,
        path: &str,
        object: &Value,
        warnings: &mut Vec<String>,
    ) -> Result<(u16, Value)> {
        let request =
            http::Request::builder().method(method).uri(path).header("content-type", JSON);
        let request = request.body(object.to_string().into_bytes().into())?;
        let (head, body) = self.client.send(request).await.map_err(api_error)?.into_parts();
        let given = head.headers.get_all("warning").iter().filter_map(|it| it.to_str().ok());
        warnings.extend(
            given.filter_map(|it| serde_json::from_str::<String>(it.splitn(3, ' ').last()?).ok()),
        );
        let body = body.collect_bytes().await.map_err(api_error)?;
        let answer =
            serde_json::from_slice(&body).map_err(|_| anyhow!("the answer is {}", head.status))?;
        Ok((head.status.as_u16(), answer))
    }

    /// Server-side apply with `force`.
    pub(crate) async fn apply(&self, path: &str, manager: &str, object: &Value) -> Result<Value> {
        let path = format!("{path}?force=true&fieldManager={manager}");
        let body = Some(("application/apply-patch+yaml", object));
        send(&self.client, Method::PATCH, &path, body).await.map_err(api_error)
    }

    pub(crate) async fn merge(&self, path: &str, patch: &Value) -> Result<Value> {
        send(&self.client, Method::PATCH, path, Some((MERGE, patch))).await.map_err(api_error)
    }

    /// Deletes the object with this UID, if it is still there.
    pub(crate) async fn delete(&self, path: &str, uid: &str, propagation: &str) -> Result<()> {
        let options = json!({"preconditions": {"uid": uid}, "propagationPolicy": propagation});
        ignore_codes(
            &[404, 409],
            send(&self.client, Method::DELETE, path, Some((JSON, &options))).await,
        )
        .map(drop)
    }

    pub(crate) fn note(&self, object: &Value, kind: EventType, reason: &str, message: &str) {
        let (field, metadata) = (|it: &Value| Some(text(it).to_owned()), &object["metadata"]);
        let about = ObjectReference {
            api_version: field(&object["apiVersion"]),
            kind: field(&object["kind"]),
            namespace: field(&metadata["namespace"]),
            name: field(&metadata["name"]),
            uid: field(&metadata["uid"]),
            ..ObjectReference::default()
        };
        self.events.record(about, kind, reason, message.chars().take(MESSAGE_MAX).collect());
    }
}
