//! `/history/failures`: reports and lists recent failures, authorizing each one.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kijabi_common::clock::{self, Instant};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::peers::Peers;
use super::routes::{FAILURES_PATH, HistoryRoutes, permission};
use crate::backend::objects::{ObjectAt, Objects as _};
use crate::base::body;
use crate::base::exchange::ApiRequest;
use crate::base::failures::{Failure, Failures, Source};
use crate::base::request::RequestInfo;
use crate::base::status::ApiError;
use crate::base::user::{AUTHENTICATED, User};

const REPORT_ITEMS_MAX: usize = 256;
const REPORT_BYTES_MAX: usize = 256 << 10;
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the other servers' answers are reused, so that readers cannot flood them.
const PEER_CACHE_TIME: Duration = Duration::from_secs(2);
const VERBS: [&str; 8] =
    ["get", "list", "watch", "create", "update", "patch", "delete", "deletecollection"];

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct List {
    items: Vec<Failure>,
    /// API servers that did not answer.
    unreached: usize,
}

/// The failures of all API servers.
#[derive(Debug)]
pub(crate) struct ClusterFailures {
    pub(crate) own: Arc<Failures>,
    peers: Peers,
    cached: Mutex<Option<(Instant, List)>>,
}

impl ClusterFailures {
    pub(crate) fn new(own: Arc<Failures>, peers: Peers) -> Arc<Self> {
        Arc::new(Self { own, peers, cached: Mutex::default() })
    }

    async fn of_peers(&self) -> List {
        let mut cached = self.cached.lock().await;
        if let Some((_, list)) = cached.as_ref().filter(|it| it.0.elapsed() < PEER_CACHE_TIME) {
            return list.clone();
        }
        let asked = self.peers.addresses().await.into_iter().map(|peer| async move {
            let response =
                self.peers.get(peer, &format!("{FAILURES_PATH}?local=true")).await.ok()?;
            let whole = http_body_util::BodyExt::collect(response.into_body()).await.ok()?;
            serde_json::from_slice::<List>(&whole.to_bytes()).ok()
        });
        let mut all = List::default();
        for answer in join_all(asked.map(|it| tokio::time::timeout(PEER_TIMEOUT, it))).await {
            match answer {
                Ok(Some(list)) => all.items.extend(list.items),
                _ => all.unreached += 1,
            }
        }
        cached.insert((clock::now(), all)).1.clone()
    }
}

fn place(failure: &Failure) -> ObjectAt<'_> {
    let (plural, group) = failure.resource.split_once('.').unwrap_or((&failure.resource, ""));
    ObjectAt { group, plural, namespace: &failure.namespace, name: &failure.name }
}

pub(super) fn log_permission(namespace: &str) -> RequestInfo {
    RequestInfo { subresource: "log".into(), ..permission("get", "", "pods", namespace, "") }
}

/// An error that a workload received counts as its log. An admission message may also quote the
/// object.
fn read_permissions(failure: &Failure) -> Vec<RequestInfo> {
    let at = place(failure);
    match (failure.source, &failure.request) {
        (Source::Ingress | Source::Webhook, _) => {
            vec![permission("list", at.group, at.plural, at.namespace, "")]
        }
        (Source::Admission, Some(it)) => {
            vec![
                log_permission(at.namespace),
                permission("list", &it.group, &it.resource, &it.namespace, ""),
            ]
        }
        _ => vec![log_permission(at.namespace)],
    }
}

impl HistoryRoutes {
    pub(super) async fn failures(&self, request: ApiRequest) -> Result<Value, ApiError> {
        let ApiRequest { user, info, body, .. } = request;
        match (info.verb, info.at) {
            ("get", None) => self.list_failures(&user, info.query.flag("local")).await,
            ("post", None) => self.take_report(&user, &body::read(body).await?).await,
            _ => Err(ApiError::method_not_allowed()),
        }
    }

    async fn list_failures(&self, user: &User, is_local: bool) -> Result<Value, ApiError> {
        let List { items, unreached } =
            if is_local { List::default() } else { self.failures.of_peers().await };
        let (mut shown, mut decisions) = (Vec::new(), HashMap::new());
        'failures: for failure in
            items.into_iter().chain(self.failures.own.recent(clock::wall_ms()))
        {
            for needed in read_permissions(&failure) {
                let key = (
                    needed.verb,
                    [&needed.api_group, &needed.resource, &needed.namespace].map(String::clone),
                );
                let may = match decisions.get(&key) {
                    Some(may) => *may,
                    None => self.authorizer.allows(user, &needed).await?,
                };
                decisions.insert(key, may);
                if !may {
                    continue 'failures;
                }
            }
            if self.object_of(&failure).await.is_some() && !self.is_granted_since(&failure).await {
                shown.push(failure);
            }
        }
        Ok(json!(List { items: shown, unreached }))
    }

    /// The object that failed, but no later one of its name: that may be another tenant's.
    async fn object_of(&self, failure: &Failure) -> Option<Arc<Value>> {
        let object = self.registry.get(place(failure)).await.ok()??;
        let is_it = match failure.uid.as_str() {
            "" => {
                super::parse_time(object["metadata"]["creationTimestamp"].as_str()?).ok()?
                    <= failure.last
            }
            uid => object["metadata"]["uid"] == uid,
        };
        is_it.then_some(object)
    }

    async fn is_granted_since(&self, failure: &Failure) -> bool {
        let (Source::Authorization, Some(it)) = (failure.source, &failure.request) else {
            return false;
        };
        let verb = VERBS.into_iter().find(|verb| *verb == it.verb).unwrap_or_default();
        let info = RequestInfo {
            subresource: it.subresource.clone(),
            ..permission(verb, &it.group, &it.resource, &it.namespace, &it.name)
        };
        let mut account = User::of_account(&failure.namespace, &it.account, "");
        account.groups.push(AUTHENTICATED.into());
        self.authorizer.allows(&account, &info).await.unwrap_or(false)
    }

    /// A report requires permission to patch the object's status. A node may report only its own
    /// pods.
    async fn take_report(&self, user: &User, body: &[u8]) -> Result<Value, ApiError> {
        if body.len() > REPORT_BYTES_MAX {
            return Err(ApiError::entity_too_large(format!(
                "a report may have {REPORT_BYTES_MAX} bytes"
            )));
        }
        let items: Vec<Failure> = serde_json::from_slice(body)
            .map_err(|error| ApiError::bad_request(error.to_string()))?;
        if items.len() > REPORT_ITEMS_MAX {
            return Err(ApiError::entity_too_large(format!(
                "a report may have {REPORT_ITEMS_MAX} items"
            )));
        }
        for item in items {
            let resource = match item.source {
                Source::Ingress => "ingresses.networking.k8s.io",
                Source::Dns => "pods",
                _ => return Err(ApiError::bad_request("the source must be ingress or dns")),
            };
            let item = Failure { resource: resource.into(), request: None, last: 0, ..item };
            let at = place(&item);
            let needed = RequestInfo {
                subresource: "status".into(),
                ..permission("patch", at.group, at.plural, at.namespace, at.name)
            };
            self.authorizer.authorize(user, &needed).await?;
            let object = self.object_of(&item).await;
            if object
                .is_some_and(|it| user.node().is_none_or(|node| it["spec"]["nodeName"] == node))
            {
                self.failures.own.add(item);
            }
        }
        Ok(json!({}))
    }
}
