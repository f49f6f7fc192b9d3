//! Serves and caches `/openapi/v2` and `/openapi/v3`, which `kijabi_kinds::openapi` generates.
//!
//! A v3 URL contains its document's hash, so the response is immutable. An outdated hash redirects
//! to the current one.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use http::StatusCode;
use http::header::{
    ACCEPT, CACHE_CONTROL, CONTENT_TYPE, ETAG, EXPIRES, HeaderMap, HeaderValue, IF_NONE_MATCH,
    LOCATION, VARY,
};
use kijabi_common::clock;
use kijabi_kinds::kind::KindRef;
use kijabi_kinds::openapi::{
    Served, V2_PROTOBUF_ACCEPT, V2_PROTOBUF_TYPE, hash, v2_document, v2_protobuf, v3_document,
    v3_index,
};

use crate::base::exchange::{self, Response};
use crate::base::limits::OPENAPI_CUSTOM_KINDS_MAX;
use crate::base::offload;
use crate::base::request::Query;
use crate::base::status::ApiError;
use crate::endpoints::discovery::{Apis, Derived, RemoteVersion};

const JSON: &str = "application/json";
const SECONDS_A_YEAR: u64 = 31_536_000;

/// The documents of the kinds that are served; made when first asked for.
#[derive(Debug, Default)]
pub(crate) struct OpenApi {
    /// JSON and protobuf.
    v2: Derived<(Document, Document)>,
    v3: Derived<Arc<Documents>>,
}

#[derive(Debug)]
struct Documents {
    index: Document,
    /// By path below `/openapi/v3/`, such as `apis/apps/v1`.
    versions: BTreeMap<String, GroupVersion>,
}

/// The document of one group and version, with the kinds that it describes.
#[derive(Clone, Debug)]
struct GroupVersion {
    kinds: Vec<KindRef>,
    hash: String,
    /// Absent if all kinds are custom. There may be any number of such documents and clients cache them,
    /// so they are made for each request, and their hash is that of their input.
    bytes: Option<Bytes>,
}

#[derive(Clone, Debug)]
struct Document {
    bytes: Bytes,
    hash: String,
}

impl Document {
    fn new(bytes: Vec<u8>) -> Self {
        let hash = hash(&bytes);
        Self { bytes: bytes.into(), hash }
    }
}

impl OpenApi {
    /// The document at `path`, if there is one.
    pub(crate) async fn answer(
        &self,
        apis: &Apis,
        path: &str,
        query: &Query,
        headers: &HeaderMap,
    ) -> Result<Option<Response>, ApiError> {
        if path == "/openapi/v2" {
            let make = |apis: &Apis, _| {
                let v2 = v2_document(&described(apis.kinds.kinds()));
                (Document::new(json_bytes(&v2)), Document::new(v2_protobuf(&v2)))
            };
            return Ok(Some(v2(&self.v2.of(apis, make).await?, headers)));
        }
        let documents = self.v3.of(apis, Documents::make).await?;
        if path == "/openapi/v3" {
            return Ok(Some(respond(&documents.index, JSON, headers)));
        }
        let name = path.strip_prefix("/openapi/v3/").unwrap_or_default();
        let Some(GroupVersion { kinds, hash, bytes }) = documents.versions.get(name).cloned()
        else {
            return Ok(None);
        };
        let bytes = match bytes {
            Some(bytes) => bytes,
            None => offload::run(usize::MAX, pin!(async { v3_bytes(&kinds) })).await,
        };
        Ok(Some(v3(name, &Document { bytes, hash }, query, headers)))
    }
}

fn v2((json, protobuf): &(Document, Document), headers: &HeaderMap) -> Response {
    let accept = headers.get(ACCEPT).and_then(|v| v.to_str().ok()).unwrap_or_default();
    for clause in accept.split(',').map(|one| one.split(';').next().unwrap_or("").trim()) {
        match clause {
            V2_PROTOBUF_ACCEPT | V2_PROTOBUF_TYPE => {
                return respond(protobuf, V2_PROTOBUF_TYPE, headers);
            }
            "" | "*/*" | "application/*" | JSON => return respond(json, JSON, headers),
            _ => {}
        }
    }
    exchange::text(StatusCode::NOT_ACCEPTABLE, "406: Not Acceptable\n")
}

impl Documents {
    /// The documents of groups and versions whose kinds are the same as before are used again.
    fn make(apis: &Apis, before: Option<Arc<Self>>) -> Arc<Self> {
        let mut by_path: BTreeMap<String, Vec<KindRef>> = BTreeMap::new();
        for kind in apis.kinds.kinds() {
            let prefix = if kind.group.is_empty() { "api" } else { "apis" };
            by_path
                .entry(format!("{prefix}/{}", kind.api_version()))
                .or_default()
                .push(kind.clone());
        }
        let mut versions: BTreeMap<String, GroupVersion> = BTreeMap::new();
        for (path, kinds) in by_path {
            let known = before.as_ref().and_then(|before| before.versions.get(&path));
            let known = known.filter(|known| known.describes(&kinds)).cloned();
            // The core group comes first. Its hash changes with the way documents are written.
            let salt = versions.values().next().map_or("", |core| &core.hash);
            let version = known.unwrap_or_else(|| GroupVersion::new(kinds, salt));
            versions.insert(path, version);
        }
        let mut index =
            v3_index(versions.iter().map(|(path, one)| (path.as_str(), one.hash.as_str())));
        for (name, url) in apis.remote.iter().filter_map(RemoteVersion::openapi) {
            index["paths"][name] = serde_json::json!({"serverRelativeURL": url});
        }
        Arc::new(Self { index: Document::new(json_bytes(&index)), versions })
    }
}

impl GroupVersion {
    fn new(kinds: Vec<KindRef>, salt: &str) -> Self {
        let bytes = kinds.iter().any(|kind| kind.custom.is_none()).then(|| v3_bytes(&kinds));
        let hash = match &bytes {
            Some(bytes) => hash(bytes),
            None => hash(format!("{salt}{:?}", described(&kinds)).as_bytes()),
        };
        Self { kinds, hash, bytes }
    }

    fn describes(&self, kinds: &[KindRef]) -> bool {
        self.kinds.len() == kinds.len() && self.kinds.iter().zip(kinds).all(|(a, b)| a.is(b))
    }
}

/// The kinds that fit into one document. Built-in kinds come first in `kinds`.
fn described(kinds: &[KindRef]) -> Vec<Served> {
    let room = kinds.partition_point(|kind| kind.custom.is_none()) + OPENAPI_CUSTOM_KINDS_MAX;
    if kinds.len() > room {
        tracing::warn!(
            omitted = kinds.len() - room,
            "too many custom kinds for an OpenAPI document"
        );
    }
    kinds.iter().take(room).map(|kind| Served::from(&**kind)).collect()
}

fn v3_bytes(kinds: &[KindRef]) -> Bytes {
    json_bytes(&v3_document(&described(kinds))).into()
}

fn json_bytes(value: &serde_json::Value) -> Vec<u8> {
    serde_json::to_vec(value).expect("a JSON value always has a JSON form")
}

/// The document, or 304 Not Modified.
fn respond(document: &Document, content_type: &'static str, headers: &HeaderMap) -> Response {
    let etag = HeaderValue::from_str(&format!("\"{}\"", document.hash))
        .expect("hexadecimal digits are plain ASCII");
    let known = headers.get(IF_NONE_MATCH).is_some_and(|known| known == etag);
    let (status, bytes) = if known {
        (StatusCode::NOT_MODIFIED, Bytes::new())
    } else {
        (StatusCode::OK, document.bytes.clone())
    };
    let mut response = exchange::with_type(status, content_type, bytes);
    let headers = response.headers_mut();
    headers.insert(ETAG, etag);
    headers.insert(VARY, HeaderValue::from_static("Accept-Encoding, Accept"));
    response
}

// Differs from Kubernetes: v3 documents are served as JSON, not as protobuf.
fn v3(name: &str, document: &Document, query: &Query, headers: &HeaderMap) -> Response {
    match query.get("hash") {
        Some(asked) if asked != document.hash => {
            let place = format!("/openapi/v3/{name}?hash={}", document.hash);
            let mut response = exchange::with_type(StatusCode::MOVED_PERMANENTLY, JSON, "");
            if let Ok(place) = HeaderValue::from_bytes(place.as_bytes()) {
                response.headers_mut().insert(LOCATION, place);
            }
            response.headers_mut().remove(CONTENT_TYPE);
            response
        }
        Some(_) => {
            let mut response = respond(document, JSON, headers);
            let headers = response.headers_mut();
            headers.insert(CACHE_CONTROL, HeaderValue::from_static("public, immutable"));
            if let Ok(expires) = HeaderValue::from_str(&http_date(SECONDS_A_YEAR)) {
                headers.insert(EXPIRES, expires);
            }
            response
        }
        None => respond(document, JSON, headers),
    }
}

/// The time that many seconds from now, as HTTP writes it.
fn http_date(seconds: u64) -> String {
    let at = (clock::wall_ms() / 1_000 + seconds) as i64;
    let at = jiff::Timestamp::from_second(at).unwrap_or(jiff::Timestamp::MAX);
    at.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string()
}

#[cfg(test)]
mod tests {
    use http::HeaderName;
    use http_body_util::BodyExt as _;

    use super::*;

    async fn ask(api: &OpenApi, target: &str, pairs: &[(HeaderName, &str)]) -> Response {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.insert(name, HeaderValue::from_str(value).unwrap());
        }
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        static APIS: std::sync::LazyLock<Apis> = std::sync::LazyLock::new(Apis::default);
        api.answer(&APIS, path, &Query::parse(query), &headers).await.unwrap().unwrap()
    }

    #[tokio::test]
    async fn every_address_in_the_index_leads_to_a_document_that_may_be_kept() {
        let api = OpenApi::default();
        let index =
            ask(&api, "/openapi/v3", &[]).await.into_body().collect().await.unwrap().to_bytes();
        let index: serde_json::Value = serde_json::from_slice(&index).unwrap();
        let paths = index["paths"].as_object().unwrap();
        assert!(paths.contains_key("apis/apps/v1"), "{paths:?}");
        for entry in paths.values() {
            let url = entry["serverRelativeURL"].as_str().unwrap();
            let response = ask(&api, url, &[]).await;
            assert_eq!(response.status(), StatusCode::OK, "{url}");
            assert_eq!(response.headers()[CACHE_CONTROL], "public, immutable");
        }
    }

    #[tokio::test]
    async fn an_old_hash_leads_to_the_present_one() {
        let response = ask(&OpenApi::default(), "/openapi/v3/api/v1?hash=OLD", &[]).await;
        assert_eq!(response.status(), StatusCode::MOVED_PERMANENTLY);
        let place = response.headers()[LOCATION].to_str().unwrap();
        assert!(
            place.starts_with("/openapi/v3/api/v1?hash=") && !place.ends_with("OLD"),
            "{place}"
        );
    }

    #[tokio::test]
    async fn the_v2_document_has_the_form_that_is_asked_for_and_is_sent_once() {
        let api = OpenApi::default();
        let first = ask(&api, "/openapi/v2", &[(ACCEPT, V2_PROTOBUF_ACCEPT)]).await;
        assert_eq!(first.headers()[CONTENT_TYPE], V2_PROTOBUF_TYPE);
        let etag = first.headers()[ETAG].to_str().unwrap().to_owned();
        let again =
            ask(&api, "/openapi/v2", &[(ACCEPT, V2_PROTOBUF_ACCEPT), (IF_NONE_MATCH, &etag)]).await;
        assert_eq!(again.status(), StatusCode::NOT_MODIFIED);
        assert_eq!(ask(&api, "/openapi/v2", &[]).await.headers()[CONTENT_TYPE], JSON);
        let odd = ask(&api, "/openapi/v2", &[(ACCEPT, "text/html")]).await;
        assert_eq!(odd.status(), StatusCode::NOT_ACCEPTABLE);
    }
}
