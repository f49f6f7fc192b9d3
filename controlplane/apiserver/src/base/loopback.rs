//! The loopback client, for the server's in-process requests to itself.
//!
//! These skip authentication and authorization, but not admission, defaulting or validation.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, header};
use http_body_util::BodyExt as _;
use serde_json::Value;

use crate::base::body;
use crate::base::exchange::{ApiRequest, ResourceHandler, Warnings};
use crate::base::request::RequestInfo;
use crate::base::user::{API_SERVER, MASTERS, User};

/// The server's user agent, and so the manager of the fields that it sets.
pub(crate) const PROGRAM: &str = "kube-apiserver";
const USER_AGENT: HeaderValue = HeaderValue::from_static(PROGRAM);

tokio::task_local! {
    static WITHOUT_ADMISSION: ();
}

/// Whether this task serves [`Loopback::delete_without_admission`].
pub(crate) fn skips_admission() -> bool {
    WITHOUT_ADMISSION.try_with(|()| ()).is_ok()
}

/// A failed loopback request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {message}")]
pub(crate) struct Refused {
    /// The HTTP status code.
    pub(crate) code: u16,
    /// The Status' message.
    pub(crate) message: String,
}

/// The server's own client.
#[derive(Clone)]
pub(crate) struct Loopback(Arc<dyn ResourceHandler>);

impl Loopback {
    /// A client of `handler`.
    pub(crate) fn new(handler: Arc<dyn ResourceHandler>) -> Self {
        Self(handler)
    }

    /// GET; `None` if there is no such object.
    pub(crate) async fn get(&self, path: &str) -> Result<Option<Value>, Refused> {
        match self.send(Method::GET, path, None).await {
            Ok(found) => parse(&found).map(Some),
            Err(refused) if refused.code == 404 => Ok(None),
            Err(refused) => Err(refused),
        }
    }

    /// The objects of a collection, each with its kind.
    pub(crate) async fn list(&self, path: &str) -> Result<Vec<Value>, Refused> {
        let mut list = self.get(path).await?.unwrap_or_default();
        let Value::Array(mut items) = list["items"].take() else { return Ok(Vec::new()) };
        let kind = list["kind"].as_str().and_then(|kind| kind.strip_suffix("List"));
        for item in &mut items {
            item["kind"] = kind.into();
            item["apiVersion"] = list["apiVersion"].clone();
        }
        Ok(items)
    }

    /// POST; an object that is there already is no error.
    pub(crate) async fn ensure(&self, path: &str, object: &Value) -> Result<(), Refused> {
        match self.send(Method::POST, path, Some(object)).await {
            Ok(_) => Ok(()),
            Err(refused) if refused.code == 409 => Ok(()),
            Err(refused) => Err(refused),
        }
    }

    /// PUT.
    pub(crate) async fn update(&self, path: &str, object: &Value) -> Result<Value, Refused> {
        parse(&self.send(Method::PUT, path, Some(object)).await?)
    }

    /// A forced server-side apply.
    pub(crate) async fn apply(
        &self,
        path: &str,
        manager: &str,
        config: &Value,
    ) -> Result<Value, Refused> {
        let target = format!("{path}?force=true&fieldManager={manager}");
        parse(&self.send(Method::PATCH, &target, Some(config)).await?)
    }

    /// DELETE; an object that is gone already is no error.
    pub(crate) async fn delete(&self, path: &str) -> Result<(), Refused> {
        match self.send(Method::DELETE, path, None).await {
            Ok(_) => Ok(()),
            Err(refused) if refused.code == 404 => Ok(()),
            Err(refused) => Err(refused),
        }
    }

    /// Deletes without calling webhooks or policies. Finalizers still apply.
    pub(crate) async fn delete_without_admission(&self, path: &str) -> Result<(), Refused> {
        WITHOUT_ADMISSION.scope((), self.delete(path)).await
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        object: Option<&Value>,
    ) -> Result<Bytes, Refused> {
        let (path, query) =
            path.split_once('?').map_or((path, None), |(path, query)| (path, Some(query)));
        let info = RequestInfo::parse(&method, path, query)
            .map_err(|error| Refused { code: 400, message: error.to_string() })?;
        let mut headers = HeaderMap::new();
        let json = HeaderValue::from_static("application/json");
        headers.insert(header::ACCEPT, json.clone());
        headers.insert(header::USER_AGENT, USER_AGENT);
        let mut bytes = Vec::new();
        if let Some(object) = object {
            let apply = HeaderValue::from_static("application/apply-patch+yaml");
            headers
                .insert(header::CONTENT_TYPE, if method == Method::PATCH { apply } else { json });
            bytes = serde_json::to_vec(object).expect("a JSON value always has a JSON form");
        }
        let user =
            User { name: API_SERVER.into(), groups: vec![MASTERS.into()], ..User::default() };
        let warnings = Warnings::default();
        let body = body::full(bytes);
        let response = self
            .0
            .handle(ApiRequest { info, user, method, headers, body, warnings, upgrade: None })
            .await;
        let code = response.status();
        let payload = response.into_body().collect().await.map_err(unreadable)?.to_bytes();
        if code.is_success() {
            return Ok(payload);
        }
        let message = parse(&payload)?["message"].as_str().unwrap_or_default().to_owned();
        Err(Refused { code: code.as_u16(), message })
    }
}

fn parse(payload: &[u8]) -> Result<Value, Refused> {
    serde_json::from_slice(payload).map_err(unreadable)
}

fn unreadable(error: impl std::fmt::Display) -> Refused {
    Refused { code: 500, message: error.to_string() }
}
