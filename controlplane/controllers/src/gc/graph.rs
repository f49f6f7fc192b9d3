//! The graph of owners and dependents, by UID.
//!
//! It only selects objects to check. Deletions are decided on live reads (OWN-1).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

/// The finalizer of foreground deletion.
pub(crate) const FOREGROUND: &str = "foregroundDeletion";
/// The finalizer of orphaning deletion.
pub(crate) const ORPHAN: &str = "orphan";

pub(crate) type Uid = String;

/// A reference to an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Identity {
    pub(crate) api_version: String,
    pub(crate) kind: String,
    pub(crate) namespace: Option<String>,
    pub(crate) name: String,
    pub(crate) uid: Uid,
}

impl Identity {
    pub(crate) fn group(&self) -> &str {
        self.api_version.split_once('/').map_or("", |(group, _)| group)
    }

    pub(crate) fn of(resource: &kube::api::ApiResource, meta: &ObjectMeta) -> Option<Self> {
        Some(Self {
            api_version: resource.api_version.clone(),
            kind: resource.kind.clone(),
            namespace: meta.namespace.clone(),
            name: meta.name.clone()?,
            uid: meta.uid.clone()?,
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Work {
    /// Check whether the object should be deleted.
    AttemptToDelete(Uid),
    /// Remove the object from its dependents' owner references.
    AttemptToOrphan(Uid),
}

impl fmt::Display for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AttemptToDelete(uid) => write!(f, "look at {uid}"),
            Self::AttemptToOrphan(uid) => write!(f, "free the dependents of {uid}"),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) identity: Identity,
    pub(crate) owners: Vec<OwnerReference>,
    pub(crate) deleting: bool,
    pub(crate) foreground: bool,
    orphan: bool,
}

pub(crate) fn has_finalizer(meta: &ObjectMeta, finalizer: &str) -> bool {
    meta.finalizers.iter().flatten().any(|one| one == finalizer)
}

#[derive(Debug, Default)]
pub(crate) struct Graph {
    nodes: BTreeMap<Uid, Node>,
    /// Dependents by the uid of the owner, whether or not the owner is known.
    dependents: BTreeMap<Uid, BTreeSet<Uid>>,
    /// The owners among those whose deletion was seen.
    deleted: BTreeSet<Uid>,
    /// The objects that wait for their dependents to be orphaned.
    orphaning: BTreeSet<Uid>,
    /// Whether all kinds have listed, so that an owner missing here may be deleted.
    pub(crate) is_complete: bool,
}

// === impl Graph ===

impl Graph {
    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    pub(crate) fn get(&self, uid: &str) -> Option<&Node> {
        self.nodes.get(uid)
    }

    /// The objects that name `uid` as an owner.
    pub(crate) fn dependents(&self, uid: &str) -> impl Iterator<Item = &Node> + use<'_> {
        let uids = self.dependents.get(uid).into_iter().flatten();
        uids.filter_map(|dependent| self.nodes.get(dependent))
    }

    /// The objects of a namespace, or without one, that wait for their dependents to be orphaned.
    pub(crate) fn orphaning_in(&self, namespace: Option<&str>) -> Vec<Uid> {
        let waiting = self.orphaning.iter().filter_map(|uid| self.get(uid)).map(|it| &it.identity);
        waiting.filter(|it| it.namespace.as_deref() == namespace).map(|it| it.uid.clone()).collect()
    }

    pub(crate) fn is_orphaning(&self, uid: &str) -> bool {
        self.orphaning.contains(uid)
    }

    /// The objects of a kind, in any of its versions.
    pub(crate) fn of_kind(&self, resource: &kube::api::ApiResource) -> BTreeSet<Uid> {
        let all = self.nodes.values().map(|it| &it.identity);
        let own = all.filter(|it| it.kind == resource.kind && it.group() == resource.group);
        own.map(|it| it.uid.clone()).collect()
    }

    /// Whether the deletion of this owner was seen.
    pub(crate) fn was_deleted(&self, uid: &str) -> bool {
        self.deleted.contains(uid)
    }

    /// Whether a foreground deletion has to wait for a dependent, known or not listed yet.
    pub(crate) fn is_blocked(&self, uid: &str) -> bool {
        let blocks =
            |one: &OwnerReference| one.uid == uid && one.block_owner_deletion == Some(true);
        !self.is_complete || self.dependents(uid).any(|node| node.owners.iter().any(blocks))
    }

    /// What [`Self::upsert`] would answer, if it would change nothing: most changes of an object are
    /// of its status.
    pub(crate) fn if_unchanged(
        &self,
        api_version: &str,
        kind: &str,
        meta: &ObjectMeta,
    ) -> Option<Vec<Work>> {
        let node = self.nodes.get(meta.uid.as_ref()?)?;
        let known = &node.identity;
        let is_same = (known.api_version == api_version && known.kind == kind)
            && (known.namespace == meta.namespace && Some(&known.name) == meta.name.as_ref())
            && node.owners == meta.owner_references.as_deref().unwrap_or_default()
            && node.deleting == meta.deletion_timestamp.is_some()
            && node.foreground == has_finalizer(meta, FOREGROUND)
            && node.orphan == has_finalizer(meta, ORPHAN);
        is_same.then(|| self.work_for(node).collect())
    }

    /// Records an added or updated object.
    pub(crate) fn upsert(&mut self, identity: Identity, meta: &ObjectMeta) -> Vec<Work> {
        let uid = identity.uid.clone();
        let node = Node {
            identity,
            owners: meta.owner_references.clone().unwrap_or_default(),
            deleting: meta.deletion_timestamp.is_some(),
            foreground: has_finalizer(meta, FOREGROUND),
            orphan: has_finalizer(meta, ORPHAN),
        };
        let known = self.nodes.get(&uid).map_or(&[][..], |old| &old.owners);
        let mut work = Vec::new();
        if known != node.owners {
            let old_owners = known.to_vec();
            let is_dropped = |old: &&OwnerReference| node.owners.iter().all(|it| it.uid != old.uid);
            for owner in old_owners.iter().filter(is_dropped) {
                self.unlink(&owner.uid, &uid);
            }
            for owner in &node.owners {
                self.dependents.entry(owner.uid.clone()).or_default().insert(uid.clone());
            }
            // The change may unblock a former owner's foreground deletion.
            work.extend(old_owners.iter().filter_map(|owner| self.waiting(&owner.uid)));
        }
        work.extend(self.work_for(&node));
        if node.deleting && node.foreground && self.waiting(&uid).is_none() {
            work.extend(
                self.dependents(&uid).map(|one| Work::AttemptToDelete(one.identity.uid.clone())),
            );
        }
        self.deleted.remove(&uid);
        if node.deleting && node.orphan {
            self.orphaning.insert(uid.clone());
        } else {
            self.orphaning.remove(&uid);
        }
        self.nodes.insert(uid, node);
        work.dedup();
        work
    }

    /// Records a deletion.
    pub(crate) fn remove(&mut self, uid: &str) -> Vec<Work> {
        let Some(node) = self.nodes.remove(uid) else { return Vec::new() };
        self.orphaning.remove(uid);
        let mut work = Vec::new();
        for owner in &node.owners {
            self.unlink(&owner.uid, uid);
            work.extend(self.waiting(&owner.uid));
        }
        if self.dependents.contains_key(uid) {
            self.deleted.insert(uid.to_owned());
        }
        work.extend(
            self.dependents(uid).map(|one| Work::AttemptToDelete(one.identity.uid.clone())),
        );
        work
    }

    /// Marks all kinds as listed. Returns work for missing owners and unfinished deletions.
    pub(crate) fn complete(&mut self) -> Vec<Work> {
        self.is_complete = true;
        self.nodes.values().flat_map(|node| self.work_for(node)).collect()
    }

    /// What the state of an object and of its owners calls for.
    fn work_for(&self, node: &Node) -> impl Iterator<Item = Work> {
        let is_doubtful = |owner: &OwnerReference| {
            (self.is_complete && !self.matches_reference(owner, &node.identity))
                || self.waiting(&owner.uid).is_some()
        };
        let attempt_to_delete =
            if node.deleting { node.foreground } else { node.owners.iter().any(is_doubtful) };
        let uid = &node.identity.uid;
        let attempt_to_orphan =
            (node.deleting && node.orphan).then(|| Work::AttemptToOrphan(uid.clone()));
        attempt_to_delete
            .then(|| Work::AttemptToDelete(uid.clone()))
            .into_iter()
            .chain(attempt_to_orphan)
    }

    /// Handles a kind that listed after startup. An owner that was created and deleted before its
    /// watch began left no event, so its dependents are checked.
    pub(crate) fn listed(&self, kind: &str) -> Vec<Work> {
        if !self.is_complete {
            return Vec::new();
        }
        let unknown = self
            .dependents
            .keys()
            .filter(|owner| !self.nodes.contains_key(*owner) || self.waiting(owner).is_some());
        unknown
            .flat_map(|owner| self.dependents(owner))
            .filter(|node| node.owners.iter().any(|owner| owner.kind == kind))
            .map(|node| Work::AttemptToDelete(node.identity.uid.clone()))
            .collect()
    }

    /// Whether the owner is known, under the name and in the namespace the reference means.
    fn matches_reference(&self, owner: &OwnerReference, dependent: &Identity) -> bool {
        self.nodes.get(&owner.uid).is_some_and(|node| {
            let known = &node.identity;
            known.name == owner.name
                && known.kind == owner.kind
                && (known.namespace.is_none() || known.namespace == dependent.namespace)
        })
    }

    /// Work for the owner, if it is in foreground deletion.
    fn waiting(&self, uid: &str) -> Option<Work> {
        let node = self.nodes.get(uid)?;
        (node.deleting && node.foreground).then(|| Work::AttemptToDelete(uid.to_owned()))
    }

    fn unlink(&mut self, owner: &str, dependent: &str) {
        if let Some(dependents) = self.dependents.get_mut(owner) {
            dependents.remove(dependent);
            if dependents.is_empty() {
                self.dependents.remove(owner);
                self.deleted.remove(owner);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{set_fields, time};
    use serde_json::{Value, json};

    fn put(graph: &mut Graph, uid: &str, owners: &[&str], extra: Value) -> String {
        let owners: Vec<Value> = owners
            .iter()
            .map(|owner| json!({"apiVersion": "v1", "kind": "K", "name": owner, "uid": owner}))
            .collect();
        let mut meta =
            json!({"namespace": "default", "name": uid, "uid": uid, "ownerReferences": owners});
        set_fields(&mut meta, &extra);
        let identity = Identity {
            api_version: "v1".into(),
            kind: "K".into(),
            namespace: Some("default".into()),
            name: uid.into(),
            uid: uid.into(),
        };
        let meta = serde_json::from_value(meta).unwrap();
        let (short_cut, before) = (graph.if_unchanged("v1", "K", &meta), format!("{graph:?}"));
        let work = graph.upsert(identity, &meta);
        assert_eq!(short_cut, (format!("{graph:?}") == before).then(|| work.clone()));
        told(&work)
    }

    fn told(work: &[Work]) -> String {
        work.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn dependents_of_missing_owners_are_queued() {
        let mut graph = Graph::default();
        assert_eq!(
            put(&mut graph, "pod", &["set"], json!({})),
            "",
            "the owner's kind may not have listed yet"
        );
        assert_eq!(put(&mut graph, "stray", &["gone"], json!({})), "");
        assert_eq!(put(&mut graph, "set", &["deploy"], json!({})), "");
        assert_eq!(put(&mut graph, "deploy", &[], json!({})), "");
        assert_eq!(told(&graph.complete()), "look at stray");
        assert_eq!(put(&mut graph, "late", &["gone"], json!({})), "look at late");
        assert_eq!(put(&mut graph, "late", &["gone"], json!({})), "look at late", "unchanged");
        assert_eq!(told(&graph.remove("deploy")), "look at set");
        assert_eq!(told(&graph.remove("set")), "look at pod");
        assert_eq!(told(&graph.remove("pod")), "");
    }

    #[test]
    fn an_owner_reference_with_the_wrong_namespace_or_name_is_queued() {
        let mut graph = Graph::default();
        graph.complete();
        put(&mut graph, "owner", &[], json!({}));
        let child = |namespace: Option<&str>| Identity {
            api_version: "v1".into(),
            kind: "K".into(),
            namespace: namespace.map(str::to_owned),
            name: "child".into(),
            uid: "child".into(),
        };
        let of = |name: &str| -> ObjectMeta {
            let owner = json!({"apiVersion": "v1", "kind": "K", "name": name, "uid": "owner"});
            serde_json::from_value(json!({ "ownerReferences": [owner] })).unwrap()
        };
        for (namespace, name, looked_at) in [
            (Some("default"), "owner", ""),
            (Some("other"), "owner", "look at child"),
            (None, "owner", "look at child"),
            (Some("default"), "alias", "look at child"),
        ] {
            let work = graph.upsert(child(namespace), &of(name));
            assert_eq!(told(&work), looked_at, "{namespace:?} {name}");
        }
    }

    #[test]
    fn foreground_deletion_looks_at_dependents_and_again_when_they_go() {
        let mut graph = Graph::default();
        graph.complete();
        put(&mut graph, "owner", &[], json!({}));
        put(&mut graph, "child", &["owner"], json!({}));
        let going = json!({"deletionTimestamp": time(1), "finalizers": [FOREGROUND]});
        assert_eq!(put(&mut graph, "owner", &[], going.clone()), "look at owner, look at child");
        assert_eq!(
            put(&mut graph, "owner", &[], going),
            "look at owner",
            "not all dependents again"
        );
        assert_eq!(put(&mut graph, "late", &["owner"], json!({})), "look at late");
        assert_eq!(put(&mut graph, "late", &[], json!({})), "look at owner", "let go of");
        assert_eq!(told(&graph.remove("child")), "look at owner");
    }

    #[test]
    fn orphaning_frees_the_dependents() {
        let mut graph = Graph::default();
        let going = json!({"deletionTimestamp": time(1), "finalizers": [ORPHAN]});
        assert_eq!(put(&mut graph, "owner", &[], going), "free the dependents of owner");
    }

    #[test]
    fn loops_of_owners_end() {
        let mut graph = Graph::default();
        put(&mut graph, "a", &["b"], json!({}));
        put(&mut graph, "b", &["a"], json!({}));
        assert_eq!(told(&graph.complete()), "");
        assert_eq!(told(&graph.remove("a")), "look at b");
        assert_eq!(told(&graph.remove("b")), "");
    }
}
