//! A cache on a real etcd whose connection breaks.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use kijabi_common::tasks::{self, Shutdown};
use kijabi_harness::ports::free_url;
use kijabi_harness::relay::Relay;
use kijabi_kinds::catalogue;

use super::*;
use crate::backend::storage::{Cas, Key};
use crate::testing::{connect, start_etcd};

fn key(name: &str) -> Key {
    Key::object("configmaps", "g", name).unwrap()
}

async fn write(client: &Client, name: &str) -> Revision {
    let value = format!(r#"{{"kind":"ConfigMap","metadata":{{"name":"{name}","namespace":"g"}}}}"#);
    match client.create(&key(name), value.into_bytes(), 0).await.unwrap() {
        Cas::Done(revision) => revision,
        Cas::Changed(there) => panic!("{there:?}"),
    }
}

async fn started(client: Client, shutdown: &Shutdown) -> Arc<WatchCache> {
    started_asking(client, shutdown, Arc::new(AtomicBool::new(false))).await
}

async fn started_asking(
    client: Client,
    shutdown: &Shutdown,
    supports_progress: Arc<AtomicBool>,
) -> Arc<WatchCache> {
    let config_maps = catalogue::lookup("", "v1", "configmaps").unwrap().into();
    let cache = WatchCache::new(config_maps, client, supports_progress).unwrap();
    tasks::spawn("cache", cache.clone().run(shutdown.clone()));
    cache.wait_fresh(Revision(0)).await.unwrap();
    cache
}

async fn next(watcher: &mut Watcher) -> WatchItem {
    tokio::time::timeout(Duration::from_secs(10), watcher.next()).await.expect("nothing in 10 s")
}

/// Waits longer than a reader would: the feed pauses between its tries.
async fn until_fresh(cache: &WatchCache, revision: Revision) {
    for _ in 0..5 {
        if cache.wait_fresh(revision).await.is_ok() {
            return;
        }
    }
    panic!("the cache did not catch up within 15 s");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_broken_connection_is_made_up_for_without_the_watchers_noticing() {
    let etcd = start_etcd();
    let relay = Relay::start(&etcd.url).await;
    let (direct, shutdown) = (connect(&etcd.url), Shutdown::new());
    let cache = started(connect(&relay.url), &shutdown).await;
    let mut watcher = cache.watch(Start::Now, Selection::default()).unwrap();
    relay.cut();
    let revision = write(&direct, "a").await;
    relay.heal();
    until_fresh(&cache, revision).await;
    let WatchItem::Events(events) = next(&mut watcher).await else { panic!("no event") };
    assert_eq!((events.len(), events[0].kind), (1, EventKind::Added));
    assert_eq!(events[0].entry.name(), "a");
    shutdown.trigger();
}

/// Whether the store can be asked for progress is found out after the caches have started.
#[tokio::test]
#[ignore = "needs etcd"]
async fn a_quiet_cache_learns_of_revisions_elsewhere_once_the_store_can_be_asked() {
    let etcd = start_etcd();
    let (client, shutdown) = (connect(&etcd.url), Shutdown::new());
    let supports_progress = Arc::new(AtomicBool::new(false));
    let cache = started_asking(client.clone(), &shutdown, supports_progress.clone()).await;
    // One change of its own: after that the feed waits.
    let own = write(&client, "a").await;
    until_fresh(&cache, own).await;
    supports_progress.store(true, std::sync::atomic::Ordering::Relaxed);
    let elsewhere = Key::object("secrets", "g", "s").unwrap();
    let Cas::Done(revision) = client.create(&elsewhere, b"{}".to_vec(), 0).await.unwrap() else {
        panic!("it is new")
    };
    cache.wait_fresh(revision).await.unwrap();
    shutdown.trigger();
}

/// CACHE-1: the missed events are lost, so every watch must end.
#[tokio::test]
#[ignore = "needs etcd"]
async fn a_gap_that_is_compacted_away_fills_the_cache_anew_and_ends_its_watchers() {
    let etcd = start_etcd();
    let relay = Relay::start(&etcd.url).await;
    let (direct, shutdown) = (connect(&etcd.url), Shutdown::new());
    let first = write(&direct, "a").await;
    let cache = started(connect(&relay.url), &shutdown).await;
    let mut watcher = cache.watch(Start::Now, Selection::default()).unwrap();
    relay.cut();
    direct.delete(&key("a"), first).await.unwrap();
    let last = write(&direct, "b").await;
    direct.compact(last).await.unwrap();
    relay.heal();
    until_fresh(&cache, last).await;
    assert!(matches!(next(&mut watcher).await, WatchItem::Ended));
    let names: Vec<_> = cache.snapshot(&Selection::default()).unwrap().entries;
    let names: Vec<_> = names.iter().map(|entry| entry.name()).collect();
    assert_eq!(names, ["b"]);
    let mut late = cache.watch(Start::After(first), Selection::default()).unwrap();
    let WatchItem::Failed(error) = next(&mut late).await else {
        panic!("an old version was taken")
    };
    assert_eq!(error.reason(), "Expired");
    shutdown.trigger();
}

#[tokio::test]
async fn a_cache_that_cannot_fill_says_so() {
    let client = connect(&free_url());
    let config_maps = catalogue::lookup("", "v1", "configmaps").unwrap().into();
    let cache = WatchCache::new(config_maps, client, Arc::new(AtomicBool::new(true))).unwrap();
    let error = cache.wait_fresh(Revision(0)).await.unwrap_err();
    assert_eq!((error.code(), error.to_string().as_str()), (429, "storage is (re)initializing"));
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_watch_of_what_is_no_longer_served_ends() {
    let etcd = start_etcd();
    let shutdown = Shutdown::new();
    let cache = started(connect(&etcd.url), &shutdown).await;
    let mut early = cache.watch(Start::Now, Selection::default()).unwrap();
    cache.close();
    let mut late = cache.watch(Start::Now, Selection::default()).unwrap();
    for watcher in [&mut early, &mut late] {
        assert!(matches!(next(watcher).await, WatchItem::Ended));
    }
    shutdown.trigger();
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn an_on_demand_cache_is_dormant_until_watched_and_when_idle() {
    let etcd = start_etcd();
    let (client, shutdown) = (connect(&etcd.url), Shutdown::new());
    let config_maps = catalogue::lookup("", "v1", "configmaps").unwrap().into();
    let cache = WatchCache::new(config_maps, client.clone(), Arc::default()).unwrap();
    cache.fill_on_demand();
    write(&client, "a").await;
    let (stop, later) =
        (shutdown.child(), kijabi_common::clock::now() + Duration::from_secs(3_600));
    let first = tasks::spawn("cache", cache.clone().run(stop.clone()));
    assert!(cache.is_dormant() && !cache.serves_reads());

    until_fresh(&cache, Revision(0)).await;
    let watcher = cache.watch(Start::Now, Selection::default()).unwrap();
    assert!(cache.serves_reads() && !cache.retire(later));
    drop(watcher);
    assert!(!cache.retire(later), "it was watched a moment ago");
    stop.trigger();
    first.await.unwrap();
    assert!(cache.retire(later + Duration::from_secs(3_600)));
    assert!(!cache.serves_reads() && cache.get("g", "a").unwrap().is_none());
    assert_eq!(cache.len(), 1, "for the metrics");

    tasks::spawn("cache", cache.clone().run(shutdown.clone()));
    until_fresh(&cache, write(&client, "b").await).await;
    assert_eq!(cache.snapshot(&Selection::default()).unwrap().entries.len(), 2);
    shutdown.trigger();
}
