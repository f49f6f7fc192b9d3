//! LIST: a list from one API server, and the watch from it on any other, agree with the store.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{AsyncBufReadExt as _, StreamExt as _};
use kijabi_common::rng;
use serde_json::Value;

use crate::api::{Api, request};
use crate::cluster::Cluster;
use crate::content::check_served;
use crate::machine::now;
use crate::object::{items, number, text};
use crate::rules::ensure;
use crate::state::Change;

pub(crate) struct Reading {
    kind: String,
    namespace: String,
    /// A revision that was committed before a consistent list was asked for; else 0.
    least: i64,
    revision: i64,
    /// Resource versions by name.
    listed: BTreeMap<String, i64>,
    /// Name, version, and whether it is a deletion.
    events: Vec<((String, i64), bool)>,
    /// The objects in both.
    served: Vec<Value>,
}

fn identity(object: &Value) -> (String, i64) {
    (text(&object["metadata"]["name"]).to_owned(), number(&object["metadata"]["resourceVersion"]))
}

/// Until `end`, lists and watches the collection that has changed last.
pub(crate) async fn run(cluster: &Cluster, api: &Api, end: Duration) -> Vec<Reading> {
    let mut readings = Vec::new();
    while now() < end {
        tokio::time::sleep(Duration::from_secs(2)).await;
        readings.extend(read(cluster, api).await);
    }
    readings
}

async fn read(cluster: &Cluster, api: &Api) -> Option<Reading> {
    let (last, revision) =
        cluster.world.lock().history.last().map(|it| (it.object().clone(), it.revision))?;
    // The history lacks the nodes' heartbeats.
    let path = (last.kind != "Node").then(|| last.collection())?;
    let (query, least) =
        if rng::below(3) == 0 { ("?resourceVersion=0", 0) } else { ("", revision) };
    let list = api.send("GET", &format!("{path}{query}"), &Value::Null).await.ok()?;
    let mut served = items(&list["items"]).to_vec();
    let (revision, mut events) = (identity(&list).1, Vec::new());
    tokio::time::sleep(Duration::from_millis(rng::below(2_000))).await;
    let watch = async {
        let path = format!("{path}?watch=true&resourceVersion={revision}");
        let Ok(stream) = api.any().request_stream(request("GET", &path, &Value::Null)).await else {
            return;
        };
        let mut lines = std::pin::pin!(stream.lines());
        while let Some(Ok(line)) = lines.next().await
            && let Ok(event) = serde_json::from_str::<Value>(&line)
            && event["type"] != "ERROR"
        {
            events.push((identity(&event["object"]), event["type"] == "DELETED"));
            served.push(event["object"].clone());
        }
    };
    let _ = tokio::time::timeout(Duration::from_secs(4), watch).await;
    let listed = items(&list["items"]).iter().map(identity).collect();
    Some(Reading {
        kind: last.kind.clone(),
        namespace: last.namespace.clone(),
        least,
        revision,
        listed,
        events,
        served,
    })
}

impl Reading {
    pub(crate) fn check(&self, history: &[Change]) {
        let Self { kind, namespace, least, revision, listed, events, served } = self;
        let (mut stored, mut later) = (BTreeMap::new(), Vec::new());
        for change in history
            .iter()
            .filter(|it| it.object().kind == *kind && it.object().namespace == *namespace)
        {
            let name = change.object().name.clone();
            for object in served.iter().filter(|it| identity(it) == (name.clone(), change.revision))
            {
                check_served(change.object(), object);
            }
            if change.revision > *revision {
                later.push(((name, change.revision), change.new.is_none()));
            } else if change.new.is_some() {
                stored.insert(name, change.revision);
            } else {
                stored.remove(&name);
            }
        }
        ensure!(revision >= least, "LIST", "a list of {kind} at {revision} lacks revision {least}");
        ensure!(
            *listed == stored,
            "LIST",
            "{kind} at {revision}: {listed:?} instead of {stored:?}"
        );
        ensure!(
            later.starts_with(events),
            "LIST",
            "{kind} after {revision}: {events:?} instead of {later:?}"
        );
    }
}
