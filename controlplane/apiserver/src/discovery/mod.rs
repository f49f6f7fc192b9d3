//! Discovery: which groups, versions and resources there are.
//!
//! Owns: the documents at `/api`, `/apis` and below them, made from the kinds there are. Must
//! not know: requests beyond path and Accept. A newcomer's trap: `/api` and `/apis` answer two
//! different documents; clients since 1.26 ask for the aggregated one and cache it by its ETag.

mod accept;
mod aggregated;
mod plain;
mod priority;
mod remote;

use std::collections::BTreeMap;
use std::sync::Arc;

use http::header::{CONTENT_TYPE, ETAG, HeaderMap, HeaderValue, IF_NONE_MATCH, VARY};
use http::{StatusCode, header};
use kijabi_meta::catalogue::Catalogue;
use parking_lot::RwLock;
use serde_json::Value;

use crate::catalogue::Derived;
use crate::exchange::{self, Response};

pub use accept::Form;
pub(crate) use priority::priority;
pub use remote::RemoteVersion;

/// The documents of the kinds that are served.
#[derive(Debug)]
pub struct Discovery {
    server_address: String,
    documents: Derived<Documents>,
    merged: RwLock<Option<Merged>>,
}

/// The documents with the groups of other servers, and what they were made of.
#[derive(Debug)]
struct Merged {
    own: Arc<Documents>,
    remote: Arc<Vec<RemoteVersion>>,
    documents: Arc<Documents>,
}

#[derive(Debug)]
struct Documents {
    plain: BTreeMap<String, Value>,
    aggregated: BTreeMap<(&'static str, Form), Document>,
}

#[derive(Debug)]
struct Document {
    bytes: Vec<u8>,
    etag: HeaderValue,
}

impl Discovery {
    /// The documents of a server that others reach at `server_address` (`host:port`).
    pub fn new(server_address: &str) -> Self {
        Self {
            server_address: server_address.into(),
            documents: Derived::default(),
            merged: RwLock::default(),
        }
    }

    fn documents(
        &self,
        kinds: &Arc<Catalogue>,
        remote: &Arc<Vec<RemoteVersion>>,
    ) -> Arc<Documents> {
        let own = self.own_documents(kinds);
        if remote.is_empty() {
            return own;
        }
        if let Some(merged) = &*self.merged.read()
            && Arc::ptr_eq(&merged.own, &own)
            && Arc::ptr_eq(&merged.remote, remote)
        {
            return merged.documents.clone();
        }
        let documents = Arc::new(remote::merged(&own, remote, kinds));
        let merged = Merged { own, remote: remote.clone(), documents: documents.clone() };
        *self.merged.write() = Some(merged);
        documents
    }

    fn own_documents(&self, kinds: &Arc<Catalogue>) -> Arc<Documents> {
        self.documents.of(kinds, |_| {
            let mut all = BTreeMap::new();
            for form in [Form::AggregatedV2, Form::AggregatedV2Beta1] {
                all.insert(("/api", form), document(&aggregated::core(kinds, form)));
                all.insert(("/apis", form), document(&aggregated::groups(kinds, form)));
            }
            Documents { plain: plain::documents(kinds, &self.server_address), aggregated: all }
        })
    }

    /// The paths of all documents.
    pub fn paths(&self, kinds: &Arc<Catalogue>, remote: &Arc<Vec<RemoteVersion>>) -> Vec<String> {
        self.documents(kinds, remote).plain.keys().cloned().collect()
    }

    /// The answer at `path`, if there is a document. `remote` is what other servers answer for.
    pub fn answer(
        &self,
        kinds: &Arc<Catalogue>,
        remote: &Arc<Vec<RemoteVersion>>,
        path: &str,
        headers: &HeaderMap,
    ) -> Option<Response> {
        if !path.starts_with("/api") {
            return None;
        }
        let documents = self.documents(kinds, remote);
        let found = documents.plain.get(path)?;
        if !matches!(path, "/api" | "/apis") {
            return Some(exchange::json(StatusCode::OK, found));
        }
        let accepted = headers.get(header::ACCEPT).and_then(|v| v.to_str().ok()).unwrap_or("");
        let form = accept::form(accepted);
        let at = if path == "/api" { "/api" } else { "/apis" };
        let Some(document) = documents.aggregated.get(&(at, form)) else {
            let mut response = exchange::json(StatusCode::OK, found);
            response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
            return Some(response);
        };
        Some(aggregated_answer(document, form, headers))
    }
}

fn aggregated_answer(document: &Document, form: Form, headers: &HeaderMap) -> Response {
    let known = headers.get(IF_NONE_MATCH).is_some_and(|known| known == document.etag);
    let mut response = if known {
        exchange::with_type(StatusCode::NOT_MODIFIED, "", Vec::new())
    } else {
        exchange::with_type(StatusCode::OK, "", document.bytes.clone())
    };
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(form.content_type()));
    headers.insert(VARY, HeaderValue::from_static("Accept"));
    headers.insert(ETAG, document.etag.clone());
    response
}

fn document(value: &Value) -> Document {
    let bytes = serde_json::to_vec(value).expect("a JSON value always has a JSON form");
    let etag = etag_of(&bytes);
    Document { bytes, etag }
}

/// A quoted upper-case SHA-512, the form upstream's ETags have.
pub fn etag_of(bytes: &[u8]) -> HeaderValue {
    HeaderValue::from_str(&format!("\"{}\"", kijabi_meta::openapi::hash(bytes)))
        .expect("hexadecimal digits are plain ASCII")
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use serde_json::json;

    use super::*;

    const V2: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

    fn ask(path: &str, pairs: &[(header::HeaderName, &str)]) -> Option<Response> {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.insert(name, HeaderValue::from_str(value).unwrap());
        }
        Discovery::new("192.0.2.2:6443").answer(&Arc::default(), &Arc::default(), path, &headers)
    }

    async fn body(response: Response) -> Value {
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        serde_json::from_slice(&bytes).unwrap()
    }

    #[tokio::test]
    async fn plain_documents_list_what_the_table_serves() {
        let api = body(ask("/api", &[]).unwrap()).await;
        assert_eq!(api["versions"], json!(["v1"]));
        let apis = body(ask("/apis", &[]).unwrap()).await;
        assert_eq!(apis["groups"][0]["name"], "apiregistration.k8s.io");
        let apps = body(ask("/apis/apps/v1", &[]).unwrap()).await;
        let names: Vec<_> =
            apps["resources"].as_array().unwrap().iter().map(|r| &r["name"]).collect();
        assert!(names.contains(&&json!("deployments/scale")), "{names:?}");
        assert!(ask("/apis/nope", &[]).is_none());
        assert!(ask("/api/v2", &[]).is_none());
    }

    #[tokio::test]
    async fn an_aggregated_document_is_sent_once_and_then_known() {
        let accept = format!("{V2},application/json");
        let first = ask("/apis", &[(header::ACCEPT, &accept)]).unwrap();
        assert_eq!(first.headers()[CONTENT_TYPE], V2);
        let etag = first.headers()[ETAG].to_str().unwrap().to_owned();
        let all = body(first).await;
        assert_eq!(all["kind"], "APIGroupDiscoveryList");
        let again = ask("/apis", &[(header::ACCEPT, &accept), (IF_NONE_MATCH, &etag)]).unwrap();
        assert_eq!(again.status(), StatusCode::NOT_MODIFIED);
    }
}
