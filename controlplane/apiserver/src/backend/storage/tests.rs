//! The client against a real etcd: what its callers rely on.

use std::time::Duration;

use kijabi_harness::poll::eventually;
use kijabi_harness::ports::free_url;
use kijabi_harness::relay::Relay;

use super::*;
use crate::base::limits::STORE_RESPONSE_BYTES_MAX;
use crate::testing::{connect, start_etcd};

fn key(name: &str) -> Key {
    Key::object("pods", "g", name).unwrap()
}

fn value(text: &str) -> Vec<u8> {
    text.as_bytes().to_vec()
}

#[track_caller]
fn done(outcome: Cas) -> Revision {
    match outcome {
        Cas::Done(revision) => revision,
        Cas::Changed(there) => panic!("changed: {there:?}"),
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn compare_and_swap_succeeds_once_and_returns_the_conflicting_value() {
    let etcd = start_etcd();
    let client = connect(&etcd.url);
    let a = key("a");
    let first = done(client.create(&a, value("1"), 0).await.unwrap());
    let Cas::Changed(Some(there)) = client.create(&a, value("2"), 0).await.unwrap() else {
        panic!("created twice");
    };
    assert_eq!((&there.value[..], there.revision), (&b"1"[..], first));
    let second = done(client.replace(&a, first, value("2"), 0).await.unwrap());
    assert!(matches!(
        client.replace(&a, first, value("3"), 0).await.unwrap(),
        Cas::Changed(Some(_))
    ));
    assert!(matches!(client.delete(&a, first).await.unwrap(), Cas::Changed(Some(_))));
    done(client.delete(&a, second).await.unwrap());
    assert_eq!(client.delete(&a, second).await.unwrap(), Cas::Changed(None));
    assert_eq!(client.get(&a).await.unwrap().0, None);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn pages_are_read_at_one_revision() {
    let etcd = start_etcd();
    let client = connect(&etcd.url);
    for name in ["a", "b", "c"] {
        done(client.create(&key(name), value(name), 0).await.unwrap());
    }
    let range = KeyRange::resource("pods", "g").unwrap();
    let first = client.page(&range, range.start(), 2, None).await.unwrap();
    assert!(first.has_more());
    let (record, _) = client.get(&key("c")).await.unwrap();
    done(client.delete(&key("c"), record.unwrap().revision).await.unwrap());
    let from = range.key_at("b\0");
    let rest = client.page(&range, from.clone(), 2, Some(first.revision)).await.unwrap();
    assert_eq!((rest.records.len(), rest.has_more()), (1, false));
    assert_eq!(client.page(&range, from, 2, None).await.unwrap().records.len(), 0);
    let future = client.page(&range, range.start(), 0, Some(Revision(1_000))).await;
    assert_eq!(future.unwrap_err(), StoreError::FutureRevision);
    assert_eq!(client.latest_write(&range).await.unwrap(), Revision(3));
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_range_of_large_objects_is_read_in_answers_of_bounded_size() {
    let etcd = start_etcd();
    let client = connect(&etcd.url);
    let large = vec![b'x'; 1 << 20];
    let count = (STORE_RESPONSE_BYTES_MAX >> 20) + 1;
    let range = KeyRange::resource("pods", "g").unwrap();
    let before = client.current_revision(&range).await.unwrap();
    for n in 0..count {
        done(client.create(&key(&format!("{n:03}")), large.clone(), 0).await.unwrap());
    }
    let whole = client.page(&range, range.start(), 0, None).await;
    assert!(
        matches!(whole, Err(StoreError::AnswerTooLarge(_))),
        "{:?}",
        whole.map(|page| page.count)
    );

    let mut pages = Pages::new(&client, &range);
    let mut seen = 0;
    while let Some(page) = pages.next().await.unwrap() {
        assert!(page.records.len() << 20 < STORE_RESPONSE_BYTES_MAX);
        seen += page.records.len();
    }
    assert_eq!(seen, count);

    // A watch's backlog also arrives in fragments.
    let mut feed = Feed::open(&client, &range, before).await.unwrap();
    let mut told = 0;
    while told < count {
        let item = tokio::time::timeout(Duration::from_secs(30), feed.next()).await.unwrap();
        told += item.unwrap().changes.len();
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_feed_tells_each_change_in_order() {
    let etcd = start_etcd();
    let client = connect(&etcd.url);
    let range = KeyRange::resource("pods", "").unwrap();
    let start = client.current_revision(&range).await.unwrap();
    let mut feed = Feed::open(&client, &range, start).await.unwrap();
    let first = done(client.create(&key("a"), value("1"), 0).await.unwrap());
    let second = done(client.replace(&key("a"), first, value("2"), 0).await.unwrap());
    done(client.delete(&key("a"), second).await.unwrap());
    let mut changes = Vec::new();
    while changes.len() < 3 {
        let item = tokio::time::timeout(Duration::from_secs(10), feed.next()).await.unwrap();
        changes.extend(item.unwrap().changes);
    }
    let text = |record: &Record| String::from_utf8_lossy(&record.value).into_owned();
    let told: Vec<_> = changes.iter().map(|change| change.now.as_ref().map(text)).collect();
    assert_eq!(told, [Some("1".to_owned()), Some("2".to_owned()), None]);
    assert!(changes.iter().all(|change| change.key == key("a").bytes()));
    assert_eq!(changes[0].revision, first);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_feed_from_a_compacted_revision_says_so() {
    let etcd = start_etcd();
    let client = connect(&etcd.url);
    let first = done(client.create(&key("a"), value("1"), 0).await.unwrap());
    let second = done(client.replace(&key("a"), first, value("2"), 0).await.unwrap());
    client.compact(second).await.unwrap();
    let range = KeyRange::resource("pods", "").unwrap();
    let mut feed = Feed::open(&client, &range, Revision(1)).await.unwrap();
    assert_eq!(feed.next().await.unwrap_err(), StoreError::Compacted);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn objects_share_a_lease_and_expire_with_it() {
    let etcd = start_etcd();
    let client = connect(&etcd.url);
    let pool = LeasePool::new(1);
    let lease = pool.lease(&client).await.unwrap();
    assert_eq!(pool.lease(&client).await.unwrap(), lease);
    done(client.create(&key("a"), value("1"), lease).await.unwrap());
    eventually("it expires", async || client.get(&key("a")).await.unwrap().0.is_none()).await;
}

#[tokio::test]
async fn a_store_that_is_not_there_is_unavailable_and_bad_addresses_are_refused() {
    let client = connect(&free_url());
    assert!(matches!(client.get(&key("a")).await, Err(StoreError::Unavailable(_))));
    for bad in ["127.0.0.1:2379", "ftp://x", ""] {
        assert!(Client::connect(&[bad.to_owned()], &Default::default(), &[]).is_err(), "{bad:?}");
    }
    assert!(Client::connect(&[], &Default::default(), &[]).is_err());
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_dead_endpoint_beside_a_living_one_costs_no_request() {
    let etcd = start_etcd();
    let endpoints = [free_url(), etcd.url.clone()];
    let client = Client::connect(&endpoints, &Default::default(), &[]).unwrap();
    for n in 0..20 {
        let name = key(&format!("k{n}"));
        done(client.create(&name, value("1"), 0).await.unwrap());
        assert!(client.get(&name).await.unwrap().0.is_some());
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_write_whose_answer_is_lost_is_not_sent_again() {
    let etcd = start_etcd();
    let relay = Relay::start(&etcd.url).await;
    let lossy = connect(&relay.url);
    let direct = connect(&etcd.url);
    let first = done(lossy.create(&key("a"), value("1"), 0).await.unwrap());
    relay.mute();
    let writing = kijabi_common::tasks::spawn("write", async move {
        lossy.replace(&key("a"), first, value("2"), 0).await
    });
    let second = eventually("the write arrives", async || {
        direct.get(&key("a")).await.unwrap().0.filter(|record| record.revision != first)
    })
    .await;
    relay.cut();
    let outcome = writing.await.unwrap();
    assert!(outcome.is_err(), "{outcome:?}");
    // It happened once: the next revision is the next write's.
    assert_eq!((&second.value[..], second.revision), (&b"2"[..], Revision(first.0 + 1)));
    assert_eq!(done(direct.create(&key("b"), value("1"), 0).await.unwrap()), Revision(first.0 + 2));
}
