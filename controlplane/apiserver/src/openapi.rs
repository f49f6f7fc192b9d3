//! `/openapi/v2` and `/openapi/v3`: what clients check their manifests against.
//!
//! Owns: the addresses, the forms and the caching of the documents. Must not know: what is in them
//! (`kijabi_meta::openapi`). A newcomer's trap: a v3 document's address has its hash in it, so the
//! answer may be cached for ever; an address with an old hash leads to the present one.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use http::StatusCode;
use http::header::{
    ACCEPT, CACHE_CONTROL, CONTENT_TYPE, ETAG, EXPIRES, HeaderMap, HeaderValue, IF_NONE_MATCH,
    LOCATION, VARY,
};
use kijabi_base::{clock, tasks};
use kijabi_meta::catalogue::Catalogue;
use kijabi_meta::kind::KindRef;
use kijabi_meta::openapi::{
    Served, V2_PROTOBUF_ACCEPT, V2_PROTOBUF_TYPE, hash, v2_document, v2_protobuf, v3_document,
    v3_index,
};

use crate::catalogue::Derived;
use crate::discovery::RemoteVersion;
use crate::exchange::{self, Response};
use crate::request::Query;

const JSON: &str = "application/json";
const SECONDS_A_YEAR: u64 = 31_536_000;

/// The documents of the kinds that are served; made when first asked for.
#[derive(Debug, Default)]
pub struct OpenApi(Derived<Documents>);

#[derive(Debug)]
struct Documents {
    kinds: Arc<Catalogue>,
    /// JSON and protobuf. Few clients still ask for it, and it takes long to make.
    v2: OnceLock<(Document, Document)>,
    index: Document,
    /// By path below `/openapi/v3/`, such as `apis/apps/v1`.
    v3: BTreeMap<String, GroupVersion>,
}

/// The document of one group and version, with the kinds that it was made of.
#[derive(Clone, Debug)]
struct GroupVersion {
    kinds: Vec<KindRef>,
    document: Document,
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
    /// Makes what [`OpenApi::answer`] needs for `path`, on a thread where it holds up nobody.
    pub async fn ready(self: &Arc<Self>, kinds: &Arc<Catalogue>, path: &str) {
        if !path.starts_with("/openapi/v") {
            return;
        }
        let (this, kinds, is_v2) = (self.clone(), kinds.clone(), path == "/openapi/v2");
        let making = tasks::blocking(move || {
            let documents = this.documents(&kinds);
            if is_v2 {
                documents.v2();
            }
        });
        if let Err(error) = making.await {
            tracing::error!(%error, "the OpenAPI documents cannot be made");
        }
    }

    fn documents(&self, kinds: &Arc<Catalogue>) -> Arc<Documents> {
        self.0.of(kinds, |before| Documents::make(kinds, before))
    }

    /// The answer at `path`, if it is one of these. `remote` is what other servers answer for.
    pub fn answer(
        &self,
        kinds: &Arc<Catalogue>,
        remote: &[RemoteVersion],
        path: &str,
        query: &Query,
        headers: &HeaderMap,
    ) -> Option<Response> {
        if !path.starts_with("/openapi/v") {
            return None;
        }
        let documents = self.documents(kinds);
        match path {
            "/openapi/v2" => Some(v2(&documents, headers)),
            "/openapi/v3" if remote.iter().any(|one| one.openapi().is_some()) => {
                Some(respond(&with_remote(&documents.index, remote), JSON, headers))
            }
            "/openapi/v3" => Some(respond(&documents.index, JSON, headers)),
            _ => {
                let name = path.strip_prefix("/openapi/v3/")?;
                let found = documents.v3.get(name)?;
                Some(v3(name, &found.document, query, headers))
            }
        }
    }
}

/// The index with the documents of other servers.
fn with_remote(index: &Document, remote: &[RemoteVersion]) -> Document {
    let mut index: serde_json::Value = serde_json::from_slice(&index.bytes).unwrap_or_default();
    for (name, url) in remote.iter().filter_map(RemoteVersion::openapi) {
        index["paths"][name] = serde_json::json!({"serverRelativeURL": url});
    }
    Document::new(json_bytes(&index))
}

fn v2(documents: &Documents, headers: &HeaderMap) -> Response {
    let accept = headers.get(ACCEPT).and_then(|v| v.to_str().ok()).unwrap_or_default();
    for clause in accept.split(',').map(|one| one.split(';').next().unwrap_or("").trim()) {
        match clause {
            V2_PROTOBUF_ACCEPT | V2_PROTOBUF_TYPE => {
                return respond(&documents.v2().1, V2_PROTOBUF_TYPE, headers);
            }
            "" | "*/*" | "application/*" | JSON => {
                return respond(&documents.v2().0, JSON, headers);
            }
            _ => {}
        }
    }
    exchange::text(StatusCode::NOT_ACCEPTABLE, "406: Not Acceptable\n")
}

impl Documents {
    /// The documents of groups and versions whose kinds are the same as before are used again.
    fn make(kinds: &Arc<Catalogue>, before: Option<&Self>) -> Self {
        let mut by_path: BTreeMap<String, Vec<KindRef>> = BTreeMap::new();
        for kind in kinds.kinds() {
            let path = if kind.group.is_empty() {
                format!("api/{}", kind.version)
            } else {
                format!("apis/{}/{}", kind.group, kind.version)
            };
            by_path.entry(path).or_default().push(kind.clone());
        }
        let same = |a: &[KindRef], b: &[KindRef]| {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| a.is(b))
        };
        let document = |path: &String, kinds: Vec<KindRef>| {
            let known = before.and_then(|before| before.v3.get(path));
            if let Some(known) = known.filter(|known| same(&known.kinds, &kinds)) {
                return known.clone();
            }
            let served: Vec<Served> = kinds.iter().map(|kind| Served::from(&**kind)).collect();
            GroupVersion { document: Document::new(json_bytes(&v3_document(&served))), kinds }
        };
        let v3: BTreeMap<String, GroupVersion> = by_path
            .into_iter()
            .map(|(path, kinds)| {
                let made = document(&path, kinds);
                (path, made)
            })
            .collect();
        let index = v3.iter().map(|(path, one)| (path.as_str(), one.document.hash.as_str()));
        let index = Document::new(json_bytes(&v3_index(index)));
        Self { kinds: kinds.clone(), v2: OnceLock::new(), index, v3 }
    }

    fn v2(&self) -> &(Document, Document) {
        self.v2.get_or_init(|| {
            let all: Vec<Served> =
                self.kinds.kinds().iter().map(|kind| Served::from(&**kind)).collect();
            let v2 = v2_document(&all);
            (Document::new(json_bytes(&v2)), Document::new(v2_protobuf(&v2)))
        })
    }
}

fn json_bytes(value: &serde_json::Value) -> Vec<u8> {
    serde_json::to_vec(value).expect("a JSON value always has a JSON form")
}

/// The document, or that it has not changed.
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
            if let Ok(place) = HeaderValue::from_str(&place) {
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

    fn ask(api: &OpenApi, target: &str, pairs: &[(HeaderName, &str)]) -> Response {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.insert(name, HeaderValue::from_str(value).unwrap());
        }
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        static KINDS: OnceLock<Arc<Catalogue>> = OnceLock::new();
        let kinds = KINDS.get_or_init(Arc::default);
        api.answer(kinds, &[], path, &Query::parse(query), &headers).unwrap()
    }

    #[tokio::test]
    async fn every_address_in_the_index_leads_to_a_document_that_may_be_kept() {
        let api = OpenApi::default();
        let index = ask(&api, "/openapi/v3", &[]).into_body().collect().await.unwrap().to_bytes();
        let index: serde_json::Value = serde_json::from_slice(&index).unwrap();
        let paths = index["paths"].as_object().unwrap();
        assert!(paths.contains_key("apis/apps/v1"), "{paths:?}");
        for entry in paths.values() {
            let url = entry["serverRelativeURL"].as_str().unwrap();
            let response = ask(&api, url, &[]);
            assert_eq!(response.status(), StatusCode::OK, "{url}");
            assert_eq!(response.headers()[CACHE_CONTROL], "public, immutable");
        }
    }

    #[test]
    fn an_old_hash_leads_to_the_present_one() {
        let response = ask(&OpenApi::default(), "/openapi/v3/api/v1?hash=OLD", &[]);
        assert_eq!(response.status(), StatusCode::MOVED_PERMANENTLY);
        let place = response.headers()[LOCATION].to_str().unwrap();
        assert!(
            place.starts_with("/openapi/v3/api/v1?hash=") && !place.ends_with("OLD"),
            "{place}"
        );
    }

    #[test]
    fn the_v2_document_has_the_form_that_is_asked_for_and_is_sent_once() {
        let api = OpenApi::default();
        let first = ask(&api, "/openapi/v2", &[(ACCEPT, V2_PROTOBUF_ACCEPT)]);
        assert_eq!(first.headers()[CONTENT_TYPE], V2_PROTOBUF_TYPE);
        let etag = first.headers()[ETAG].to_str().unwrap().to_owned();
        let again =
            ask(&api, "/openapi/v2", &[(ACCEPT, V2_PROTOBUF_ACCEPT), (IF_NONE_MATCH, &etag)]);
        assert_eq!(again.status(), StatusCode::NOT_MODIFIED);
        assert_eq!(ask(&api, "/openapi/v2", &[]).headers()[CONTENT_TYPE], JSON);
        let odd = ask(&api, "/openapi/v2", &[(ACCEPT, "text/html")]);
        assert_eq!(odd.status(), StatusCode::NOT_ACCEPTABLE);
    }
}
