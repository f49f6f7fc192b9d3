//! Two servers charge quotas in one in-memory store.

use std::collections::BTreeMap;

use jiff::Timestamp;
use kijabi_common::tasks;
use parking_lot::Mutex;
use serde_json::json;

use super::super::{ObjectAt, Swapped};
use super::*;
use crate::backend::cache::View as _;

/// One quota and its revisions.
#[derive(Default)]
struct Store {
    quota: Mutex<Option<Value>>,
    followers: Mutex<Vec<Arc<Quotas>>>,
}

impl Store {
    /// Stores a quota and notifies the views.
    fn put(&self, mut quota: Value) -> Value {
        let mut there = self.quota.lock();
        let last = there.as_ref().map_or(0, revision);
        quota["metadata"]["resourceVersion"] = (last + 1).to_string().into();
        *there = Some(quota.clone());
        quota
    }

    fn used(&self) -> Value {
        self.quota.lock().as_ref().unwrap()["status"]["used"]["pods"].clone()
    }
}

fn revision(quota: &Value) -> i64 {
    quota["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
}

impl Objects for Store {
    fn get<'a>(&'a self, _: ObjectAt<'a>) -> BoxFuture<'a, Result<Option<Arc<Value>>, ApiError>> {
        Box::pin(async { Ok(self.quota.lock().clone().map(Arc::new)) })
    }

    fn get_live<'a>(
        &'a self,
        at: ObjectAt<'a>,
    ) -> BoxFuture<'a, Result<Option<Arc<Value>>, ApiError>> {
        self.get(at)
    }

    fn list<'a>(
        &'a self,
        _: &'a str,
        _: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Arc<Value>>, ApiError>> {
        Box::pin(async { Ok(self.quota.lock().clone().map(Arc::new).into_iter().collect()) })
    }

    fn list_live<'a>(
        &'a self,
        group: &'a str,
        plural: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Arc<Value>>, ApiError>> {
        self.list(group, plural)
    }

    fn catch_up<'a>(&'a self, _: &'a str, _: &'a str) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(async {
            let now = self.quota.lock().clone();
            for view in self.followers.lock().iter() {
                view.change("g/q", now.as_ref());
            }
            Ok(())
        })
    }

    fn swap<'a>(
        &'a self,
        _: ObjectAt<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<Swapped, ApiError>> {
        Box::pin(async move {
            tokio::task::yield_now().await;
            let there = self.quota.lock().clone();
            Ok(match there {
                Some(there) if revision(&there) == revision(object) => {
                    Swapped::Done(self.put(object.clone()))
                }
                there => Swapped::Changed(there),
            })
        })
    }

    fn pods_on<'a>(
        &'a self,
        _: &'a str,
        _: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Arc<Value>>, ApiError>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}

fn quota(pods: u32, used: u32) -> Value {
    let amount = |number: u32| json!({"pods": number.to_string()});
    json!({"metadata": {"namespace": "g", "name": "q"},
        "status": {"hard": amount(pods), "used": amount(used)}})
}

fn servers(store: &Arc<Store>, count: usize) -> Vec<Arc<Evaluator>> {
    let server = |_| {
        let quotas = Arc::new(Quotas::default());
        quotas.change("g/q", store.quota.lock().as_ref());
        store.followers.lock().push(quotas.clone());
        Arc::new(Evaluator::new(quotas, store.clone()))
    };
    (0..count).map(server).collect()
}

fn pod() -> UsageChange {
    let now = Charge::of("", "pods", &json!({"spec": {}}), Timestamp::UNIX_EPOCH);
    UsageChange { now, before: None, dry_run: false }
}

#[tokio::test]
async fn two_servers_together_never_exceed_the_quota() {
    let store = Arc::new(Store::default());
    store.put(quota(30, 0));
    let servers = servers(&store, 2);
    let asks = (0..100).map(|number| {
        let server = servers[number % 2].clone();
        tasks::spawn("create", async move { server.charge("g", pod()).await })
    });
    let mut answers: BTreeMap<bool, usize> = BTreeMap::new();
    for ask in asks.collect::<Vec<_>>() {
        *answers.entry(ask.await.unwrap().is_ok()).or_default() += 1;
    }
    assert_eq!((answers[&true], answers[&false]), (30, 70));
    assert_eq!(store.used(), "30");
}

#[tokio::test]
async fn a_stale_quota_is_reread_before_rejecting() {
    let store = Arc::new(Store::default());
    store.put(quota(1, 1));
    let servers = servers(&store, 1);
    let refused = servers[0].charge("g", pod()).await.unwrap_err();
    let text = "exceeded quota: q, requested: pods=1, used: pods=1, limited: pods=1";
    assert!(matches!(refused, Refused::Quota(why) if why == text));
    store.put(quota(1, 0));
    assert!(servers[0].charge("g", UsageChange { dry_run: true, ..pod() }).await.is_ok());
    assert_eq!(store.used(), "0");
    assert!(servers[0].charge("g", pod()).await.is_ok());
    assert_eq!(store.used(), "1");
    *store.quota.lock() = None;
    assert!(servers[0].charge("g", pod()).await.is_ok(), "a quota that is gone limits nobody");
}

#[tokio::test]
async fn a_quota_that_was_deleted_does_not_come_back_with_a_late_write() {
    let quotas = Quotas::default();
    let mut written = quota(1, 1);
    written["metadata"]["resourceVersion"] = "5".into();
    quotas.change("g/q", Some(&written));
    quotas.change("g/q", None);
    quotas.update("g", Arc::new(view::StoredQuota::of(written.clone())));
    assert!(quotas.has_none("g"));
    // What was listed may be older than what this server wrote.
    quotas.change("g/q", Some(&written));
    let mut listed = quota(1, 0);
    listed["metadata"]["resourceVersion"] = "4".into();
    quotas.replace(&[("g/q", listed.clone())]);
    assert_eq!(quotas.of("g")[0].revision, 5);
    quotas.replace(&[("h/q", listed)]);
    assert!(quotas.has_none("g") && !quotas.has_none("h"));
}

#[tokio::test]
async fn a_quota_counts_before_the_cache_has_shown_it() {
    let uncounted = json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "1"}}});
    for cached in [None, Some(&uncounted)] {
        let store = Arc::new(Store::default());
        store.put(quota(1, 1));
        let quotas = Arc::new(Quotas::default());
        quotas.change("g/q", cached);
        store.followers.lock().push(quotas.clone());
        let plugin = ResourceQuota::new(quotas, store);
        let (user, kind) =
            (crate::base::user::User::default(), kijabi_kinds::catalogue::lookup("", "v1", "pods"));
        let attributes = Attributes::new(&user, Operation::Create, kind.unwrap());
        let attributes = Attributes { namespace: "g", name: "p", ..attributes };
        let refused = plugin.validate(&attributes, Some(&json!({"spec": {}}))).await.unwrap_err();
        assert!(refused.to_string().contains("exceeded quota: q"), "{refused}");
    }
}
