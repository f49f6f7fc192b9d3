//! SYNC-1: whole cascades, with a collector that restarts after every request.

use std::collections::BTreeMap;

use serde_json::json;

use super::graph::{FOREGROUND, Graph, Identity, ORPHAN, Work};
use super::plan::*;
use crate::testing::at;
use kube::api::ObjectMeta;

/// The API server's objects, by name and uid, and the order in which they went.
#[derive(Default)]
struct World {
    objects: BTreeMap<String, ObjectMeta>,
    gone: String,
}

impl World {
    /// Each word is an object: its name is the first letter, its owners are the others.
    fn of(words: &str) -> Self {
        let objects = words.split(' ').map(|word| {
            let (name, owners) = word.split_at(1);
            let reference = |owner: char| {
                json!({"apiVersion": "v1", "kind": "K", "name": owner, "uid": owner, "blockOwnerDeletion": true})
            };
            let owners: Vec<_> = owners.chars().map(reference).collect();
            let meta = json!({"uid": name, "ownerReferences": owners});
            (name.to_owned(), serde_json::from_value(meta).unwrap())
        });
        Self { objects: objects.collect(), ..Self::default() }
    }

    fn apply(&mut self, uid: &str, request: Request) {
        let meta = self.objects.get_mut(uid).unwrap();
        match request {
            Request::SetOwners(owners) => meta.owner_references = Some(owners),
            Request::SetFinalizers(left) => meta.finalizers = Some(left),
            Request::Delete(policy) => {
                meta.deletion_timestamp = Some(kijabi_client::time::whole_seconds(at(1)));
                meta.finalizers = Some(match policy {
                    Policy::Background => vec![],
                    Policy::Foreground => vec![FOREGROUND.to_owned()],
                    Policy::Orphan => vec![ORPHAN.to_owned()],
                });
            }
        }
        if meta.deletion_timestamp.is_some() && meta.finalizers == Some(vec![]) {
            self.objects.remove(uid);
            self.gone.push_str(uid);
        }
    }

    /// The first request of a new collector, whose workers run while it lists from object `start` on.
    fn first_request(&self, start: usize) -> Option<(String, Request)> {
        let mut graph = Graph::default();
        for (uid, meta) in self.objects.iter().cycle().skip(start).take(self.objects.len()) {
            let (api_version, kind, name) = ("v1".into(), "K".into(), uid.clone());
            let identity = Identity { api_version, kind, namespace: None, name, uid: uid.clone() };
            let work = graph.upsert(identity, meta);
            if let Some(found) = work.into_iter().find_map(|work| self.request_for(work, &graph)) {
                return Some(found);
            }
        }
        graph.complete().into_iter().find_map(|work| self.request_for(work, &graph))
    }

    fn request_for(&self, work: Work, graph: &Graph) -> Option<(String, Request)> {
        match work {
            Work::AttemptToDelete(uid) => {
                let meta = &self.objects[&uid];
                let owners = meta.owner_references.iter().flatten();
                let owners: Vec<_> =
                    owners.map(|one| Owner::of(self.objects.get(&one.uid))).collect();
                Some((uid, plan(meta, &owners, graph)?))
            }
            Work::AttemptToOrphan(uid) => {
                let (dependents, release) = orphaning(&self.objects[&uid], graph)?;
                Some(match dependents.first() {
                    Some(one) => (one.uid.clone(), detach(&self.objects[&one.uid], &uid)),
                    None => (uid, release),
                })
            }
        }
    }
}

#[test]
fn cascading_deletion_keeps_its_result_and_order_across_crashes() {
    // `s` has a second owner, which stays.
    let tree = "a ba cb k sak";
    for (objects, policy, gone, left) in [
        (tree, Policy::Background, "abc", "k sk"),
        (tree, Policy::Foreground, "cba", "k sk"),
        (tree, Policy::Orphan, "a", "b cb k sk"),
        ("ac ba cb k", Policy::Foreground, "abc", "k"),
    ] {
        for start in 0..5 {
            let mut world = World::of(objects);
            world.apply("a", Request::Delete(policy));
            let requests = (0..20).map_while(|_| {
                world.first_request(start).map(|(uid, request)| world.apply(&uid, request))
            });
            assert!(requests.count() < 20, "it comes to rest");
            assert_eq!(world.objects, World::of(left).objects, "{objects} {policy:?} {start}");
            // A cycle has no order.
            assert!(objects != tree || world.gone == gone, "{policy:?} {start}: {}", world.gone);
        }
    }
}

#[test]
fn nothing_is_deleted_on_a_guess_and_a_finalizer_chooses_the_policy() {
    let (mut meta, graph) = (World::of("cab").objects["c"].clone(), Graph::default());
    assert_eq!(plan(&meta, &[Owner::Absent, Owner::Unknown], &graph), None);
    for (finalizer, policy) in [(ORPHAN, Policy::Orphan), (FOREGROUND, Policy::Foreground)] {
        meta.finalizers = Some(vec![finalizer.to_owned()]);
        assert_eq!(plan(&meta, &[Owner::Absent; 2], &graph), Some(Request::Delete(policy)));
    }
}
