//! The discovery documents at `/api`, `/apis` and below.
//!
//! The two roots have a legacy and an aggregated form. Clients since 1.26 request the aggregated
//! one and cache it by ETag.

mod accept;
mod aggregated;
mod derived;
mod plain;
mod priority;
mod remote;

use bytes::Bytes;
use http::header::{ETAG, HeaderMap, HeaderValue, IF_NONE_MATCH, VARY};
use http::{StatusCode, header};
use serde_json::Value;

use crate::base::exchange::{self, Response};
use crate::base::status::ApiError;

pub(crate) use accept::Form;
pub(crate) use derived::{Apis, Derived};
pub(crate) use priority::priority;
pub(crate) use remote::RemoteVersion;

/// The documents of the kinds that are served. Those at `/api` and `/apis` are cached, by [`Form`].
#[derive(Debug, Default)]
pub(crate) struct Discovery {
    server_address: String,
    core: [Derived<Document>; 3],
    groups: [Derived<Document>; 3],
}

#[derive(Clone, Debug)]
struct Document {
    bytes: Bytes,
    etag: HeaderValue,
}

impl Discovery {
    /// The documents of a server that others reach at `server_address` (`host:port`).
    pub(crate) fn new(server_address: &str) -> Self {
        Self { server_address: server_address.into(), ..Self::default() }
    }

    /// The paths of all documents.
    pub(crate) fn paths(apis: &Apis) -> Vec<String> {
        let mut paths = vec!["/api".to_owned(), "/api/v1".to_owned(), "/apis".to_owned()];
        for group in plain::group_names(apis) {
            paths.push(format!("/apis/{group}"));
            let versions = apis.kinds.versions(group).into_iter();
            paths.extend(versions.map(|version| format!("/apis/{group}/{version}")));
        }
        paths
    }

    /// The discovery document at `path`, if there is one.
    pub(crate) async fn answer(
        &self,
        apis: &Apis,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<Option<Response>, ApiError> {
        let found = match path.split('/').skip(1).collect::<Vec<_>>()[..] {
            ["api" | "apis"] => return self.root(apis, path == "/api", headers).await.map(Some),
            ["apis", "", ..] => None,
            ["api", version] => plain::resources(&apis.kinds, "", version),
            ["apis", group] => plain::group(apis, group),
            ["apis", group, version] => plain::resources(&apis.kinds, group, version),
            _ => None,
        };
        Ok(found.map(|found| exchange::json(StatusCode::OK, &found)))
    }

    async fn root(
        &self,
        apis: &Apis,
        is_core: bool,
        headers: &HeaderMap,
    ) -> Result<Response, ApiError> {
        let accepted = headers.get(header::ACCEPT).and_then(|v| v.to_str().ok()).unwrap_or("");
        let (form, address) = (accept::form(accepted), self.server_address.clone());
        let make = move |apis: &Apis, _| {
            let text = match (form, is_core) {
                (Form::Plain, true) => plain::core(&apis.kinds, &address).to_string(),
                (Form::Plain, false) => plain::groups(apis),
                (_, true) => aggregated::core(apis, form),
                (_, false) => aggregated::groups(apis, form),
            };
            Document { etag: etag_of(text.as_bytes()), bytes: text.into() }
        };
        let cached = if is_core { &self.core } else { &self.groups };
        let Document { bytes, etag } = cached[form as usize].of(apis, make).await?;
        let mut response = if headers.get(IF_NONE_MATCH) == Some(&etag) {
            exchange::with_type(StatusCode::NOT_MODIFIED, form.content_type(), Bytes::new())
        } else {
            exchange::with_type(StatusCode::OK, form.content_type(), bytes)
        };
        response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
        if form != Form::Plain {
            response.headers_mut().insert(ETAG, etag);
        }
        Ok(response)
    }
}

/// A JSON array, written item by item: as one `Value` it would take many times the memory.
fn json_array(items: impl Iterator<Item = Value>) -> String {
    format!("[{}]", items.map(|item| item.to_string()).collect::<Vec<_>>().join(","))
}

/// A quoted upper-case SHA-512, the form upstream's ETags have.
fn etag_of(bytes: &[u8]) -> HeaderValue {
    HeaderValue::from_str(&format!("\"{}\"", kijabi_kinds::openapi::hash(bytes)))
        .expect("hexadecimal digits are plain ASCII")
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use serde_json::json;

    use super::*;

    const V2: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

    async fn ask(path: &str, pairs: &[(header::HeaderName, &str)]) -> Option<Response> {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.insert(name, HeaderValue::from_str(value).unwrap());
        }
        Discovery::new("192.0.2.2:6443").answer(&Apis::default(), path, &headers).await.unwrap()
    }

    async fn body(response: Response) -> Value {
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        serde_json::from_slice(&bytes).unwrap()
    }

    #[tokio::test]
    async fn plain_documents_list_what_the_table_serves() {
        let api = body(ask("/api", &[]).await.unwrap()).await;
        assert_eq!(api["versions"], json!(["v1"]));
        let apis = body(ask("/apis", &[]).await.unwrap()).await;
        assert_eq!(apis["groups"][0]["name"], "apiregistration.k8s.io");
        let apps = body(ask("/apis/apps/v1", &[]).await.unwrap()).await;
        let names: Vec<_> =
            apps["resources"].as_array().unwrap().iter().map(|r| &r["name"]).collect();
        assert!(names.contains(&&json!("deployments/scale")), "{names:?}");
        assert!(ask("/apis/nope", &[]).await.is_none());
        assert!(ask("/api/v2", &[]).await.is_none());
    }

    #[tokio::test]
    async fn aggregated_discovery_honours_if_none_match() {
        let accept = format!("{V2},application/json");
        let first = ask("/apis", &[(header::ACCEPT, &accept)]).await.unwrap();
        assert_eq!(first.headers()[header::CONTENT_TYPE], V2);
        let etag = first.headers()[ETAG].to_str().unwrap().to_owned();
        let all = body(first).await;
        assert_eq!(all["kind"], "APIGroupDiscoveryList");
        let again =
            ask("/apis", &[(header::ACCEPT, &accept), (IF_NONE_MATCH, &etag)]).await.unwrap();
        assert_eq!(again.status(), StatusCode::NOT_MODIFIED);
    }
}
