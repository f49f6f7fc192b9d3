//! The ground truth: every revision of every object, from a direct watch of the store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kijabi_proto::etcdserverpb::watch_request::RequestUnion;
use kijabi_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use kijabi_proto::mvccpb::KeyValue;
use kijabi_simulation::verdict::fail;
use parking_lot::Mutex;
use serde_json::Value;

use crate::machine::now;
use crate::object::{Object, text};
use crate::rules::{Rules, ensure};
use crate::state::{Change, Objects};

/// So many changes within this time are a write loop, with which a seed would take hours.
const LOOP: (usize, Duration) = (1_500, Duration::from_secs(20));

#[derive(Default)]
pub(crate) struct World {
    pub(crate) objects: Objects,
    pub(crate) rules: Rules,
    /// Without heartbeats and events.
    pub(crate) history: Vec<Change>,
    pub(crate) revision: i64,
    keys: BTreeMap<Bytes, Arc<Object>>,
}

impl World {
    /// The holders of the controllers' and the scheduler's Leases.
    pub(crate) fn leaders(&self) -> [String; 2] {
        ["kube-controller-manager", "kube-scheduler"].map(|name| {
            let lease = self.objects.get("Lease", "kube-system", name);
            lease.map(|it| text(&it["spec"]["holderIdentity"]).to_owned()).unwrap_or_default()
        })
    }

    fn apply(&mut self, KeyValue { key, value, mod_revision: revision, .. }: KeyValue) {
        self.revision = revision;
        if key.starts_with(b"/registry/events/") || key.starts_with(b"/registry/masterleases/") {
            return;
        }
        let json = serde_json::from_slice::<Value>(&value)
            .ok()
            .filter(|it| it["metadata"]["uid"].is_string());
        let new = json.map(|json| Arc::new(Object::new(json, revision)));
        let old = match &new {
            Some(new) => self.keys.insert(key, new.clone()),
            None => self.keys.remove(&key),
        };
        let Some(object) = new.clone().or_else(|| old.clone()) else { return };
        let (kind, place) = (
            self.objects.0.entry(object.kind.clone()).or_default(),
            format!("{}/{}", object.namespace, object.name),
        );
        if new.is_some() {
            tracing::debug!(target: "objects", "{revision}: {object} {}", object.json);
            kind.insert(place, object);
        } else {
            tracing::info!("{revision}: {object} is gone");
            kind.remove(&place);
        }
        let change = Change { old, new, revision, at: now() };
        self.rules.check(&self.objects, &change);
        if !change.is_heartbeat() {
            let earlier = self.history.iter().nth_back(LOOP.0);
            let is_calm = earlier.is_none_or(|it| it.at + LOOP.1 < change.at);
            ensure!(is_calm, "CONVERGE", "{} is written in a loop", change.object());
            self.history.push(change);
        }
    }
}

/// Follows the store for ever.
pub(crate) async fn follow(world: Arc<Mutex<World>>, endpoints: Vec<String>) {
    for endpoint in endpoints.iter().cycle() {
        let create = WatchCreateRequest {
            key: "/registry/".into(),
            range_end: "/registry0".into(),
            start_revision: world.lock().revision + 1,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        if let Some(client) = kijabi_faults::client::connect(endpoint).await
            && let Ok(mut stream) = client.watch(&[request]).await
        {
            while let Ok(response) = stream.next().await {
                if response.canceled {
                    fail("HARNESS", &format!("the store has canceled the watch: {response:?}"));
                }
                let mut world = world.lock();
                response.events.into_iter().filter_map(|it| it.kv).for_each(|it| world.apply(it));
            }
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
