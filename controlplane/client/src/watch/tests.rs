//! Tests of watches against a server with scripted responses.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kijabi_common::tasks::Shutdown;
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::json;

use super::*;
use crate::cache::spawn_watch;
use crate::{Cache, Key};

const GOOD: &str = "2026-01-01T00:00:00Z";
const BAD: &str = "-141-08-08T00:00:00Z";

type Queries = Arc<Mutex<Vec<String>>>;

fn pod(name: &str, version: &str, time: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {
        "namespace": "a", "name": name, "uid": name, "resourceVersion": version, "deletionTimestamp": time,
    }})
}

fn list(items: &[Value]) -> String {
    json!({"metadata": {"resourceVersion": "9"}, "items": items}).to_string()
}

/// As API servers write it.
fn event(kind: &str, object: Value) -> String {
    format!("{{\"type\":\"{kind}\",\"object\":{object}}}\n")
}

/// A server that gives these answers in turn, and then none. A Status is given with its code.
fn server(answers: Vec<String>) -> (Api<Pod>, Queries) {
    let (mut answers, queries) = (answers.into_iter(), Queries::default());
    let asked = queries.clone();
    let service = tower::service_fn(move |request: http::Request<Body>| {
        assert_eq!(request.uri().path(), "/api/v1/namespaces/a/pods");
        let kept = |it: &&str| it.starts_with("resourceVersion=") || it.starts_with("continue=");
        asked.lock().push(request.uri().query().unwrap().split('&').filter(kept).collect());
        let answer = answers.next();
        async move {
            let Some(answer) = answer else { return future::pending().await };
            let code = serde_json::from_str::<Value>(&answer).unwrap_or_default()["code"].as_u64();
            let response = http::Response::builder().status(code.unwrap_or(200) as u16);
            response.body(Body::from(answer.into_bytes()))
        }
    });
    (Api::namespaced(Client::new(service, "a"), "a"), queries)
}

/// All events until the server has no more answers.
async fn collect_events(api: Api<Pod>) -> Vec<String> {
    let events = events("test", api, watcher::Config::default());
    let name = |pod: Decoded<Pod>| pod.unwrap().metadata.name.unwrap();
    let shown = events.map(|event| format!("{:?}", map(event, name)));
    shown.take_until(tokio::time::sleep(Duration::from_secs(60))).collect().await
}

#[tokio::test(start_paused = true)]
async fn an_undecodable_object_neither_fails_the_list_nor_counts_as_deleted() {
    let (api, _) = server(vec![
        list(&[pod("spoiled", "1", GOOD), pod("gone", "2", GOOD)]),
        event("MODIFIED", pod("spoiled", "3", BAD)) + &event("ERROR", json!({"code": 410})),
        list(&[pod("spoiled", "3", BAD), pod("gone", "4", BAD), pod("bad", "5", BAD)]),
        event("DELETED", pod("gone", "10", BAD)) + &event("ADDED", pod("new", "11", GOOD)),
    ]);
    let (cache, shutdown) = (Cache::new(&[]), Shutdown::new());
    let (added, mut seen) = tokio::sync::mpsc::channel(8);
    cache.subscribe(move |change: &crate::ObjectChange<Pod>| {
        let name = Key::of(change.latest().as_ref()).name;
        added.try_send((name, change.new.is_some())).unwrap();
    });
    spawn_watch("test", api, watcher::Config::default(), cache.clone(), shutdown.clone());
    for (name, exists) in [("spoiled", true), ("gone", true), ("gone", false), ("new", true)] {
        let change = tokio::time::timeout(Duration::from_secs(60), seen.recv()).await;
        assert_eq!(change, Ok(Some((name.to_owned(), exists))));
    }
    assert_eq!(cache.len(), 2);
    shutdown.trigger();
}

#[tokio::test(start_paused = true)]
async fn a_watch_goes_on_from_the_last_whole_event_or_bookmark() {
    let cut = event("ADDED", pod("cut", "12", GOOD));
    let (api, queries) = server(vec![
        json!({"metadata": {"continue": "next"}, "items": [pod("p", "1", GOOD)]}).to_string(),
        list(&[pod("q", "2", GOOD)]),
        event("MODIFIED", pod("p", "11", GOOD)) + &cut[..cut.len() - 2],
        json!({"code": 503}).to_string(),
        event("BOOKMARK", json!({"metadata": {"resourceVersion": "20"}})),
        format!("{}\n", json!({"object": pod("q", "21", GOOD), "type": "DELETED"})),
        event("ERROR", json!({"code": 500})),
    ]);
    let all = ["Init", r#"InitApply("p")"#, r#"InitApply("q")"#, "InitDone"];
    assert_eq!(
        collect_events(api).await,
        [&all[..], &[r#"Apply("p")"#, r#"Delete("q")"#]].concat()
    );
    let from = [9, 11, 11, 20, 21, 21].map(|version| format!("resourceVersion={version}"));
    assert_eq!(*queries.lock(), [&[String::new(), "continue=next".into()], &from[..]].concat());
}

#[tokio::test(start_paused = true)]
async fn a_list_that_is_cut_short_or_a_version_that_is_gone_begins_anew() {
    let whole = list(&[pod("p", "1", GOOD)]);
    let gone = json!({"code": 410}).to_string();
    let (api, _) = server(vec![whole[..whole.len() - 1].into(), list(&[]), gone, whole]);
    let all = ["Init", "Init", "InitDone", "Init", r#"InitApply("p")"#, "InitDone"];
    assert_eq!(collect_events(api).await, all);
}

#[tokio::test(start_paused = true)]
async fn a_line_that_is_no_event_only_ends_its_watch() {
    let mut answers = vec![list(&[])];
    answers.extend(["{}\n", "{\"type\":\"ADDED\"}\n", "<html>\n"].map(String::from));
    answers.push(event("ADDED", pod("p", "11", GOOD)));
    assert_eq!(collect_events(server(answers).0).await, ["Init", "InitDone", r#"Apply("p")"#]);
}

#[tokio::test(start_paused = true)]
async fn one_object_is_followed_through_its_absence() {
    let changes = event("DELETED", pod("p", "11", GOOD)) + &event("ERROR", json!({"code": 410}));
    let (api, _) = server(vec![list(&[pod("p", "1", GOOD)]), changes, list(&[])]);
    let seen = object(api, "p").map(|change| change.ok().map(|pod| pod.is_some()));
    assert_eq!(
        seen.take(4).collect::<Vec<_>>().await,
        [Some(true), Some(false), None, Some(false)]
    );
}

#[tokio::test(start_paused = true)]
async fn after_a_long_outage_the_list_is_only_seconds_away() {
    let mut answers = vec![list(&[])];
    answers.extend(std::iter::repeat_n(json!({"code": 503}).to_string(), 20));
    answers.extend([event("ERROR", json!({"code": 410})), list(&[pod("p", "1", GOOD)])]);
    let (api, queries) = server(answers);
    let mut events = events("test", api, watcher::Config::default());
    let (mut asked, mut at) = (0, tokio::time::Instant::now());
    let mut waits = Vec::new();
    while asked < 23 {
        let _ = tokio::time::timeout(Duration::from_millis(10), events.next()).await;
        if std::mem::replace(&mut asked, queries.lock().len()) < asked {
            waits.push(std::mem::replace(&mut at, tokio::time::Instant::now()).elapsed());
        }
    }
    assert!(waits.iter().all(|wait| *wait < Duration::from_secs(10)), "{waits:?}");
    assert!(waits[waits.len() - 1] < Duration::from_secs(1), "{waits:?}");
}
