//! All objects at one revision, and the change that leads to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::object::{Object, text};

/// By kind, and by `namespace/name`.
#[derive(Default)]
pub(crate) struct Objects(pub(crate) BTreeMap<String, BTreeMap<String, Arc<Object>>>);

pub(crate) struct Change {
    pub(crate) old: Option<Arc<Object>>,
    pub(crate) new: Option<Arc<Object>>,
    pub(crate) revision: i64,
    pub(crate) at: Duration,
}

impl Change {
    pub(crate) fn object(&self) -> &Arc<Object> {
        self.new.as_ref().or(self.old.as_ref()).expect("a change has an object")
    }

    /// Whether it makes `test` true of the object.
    pub(crate) fn makes(&self, test: impl Fn(&Object) -> bool) -> bool {
        self.new.as_deref().is_some_and(&test) && !self.old.as_deref().is_some_and(&test)
    }

    pub(crate) fn begins_deletion(&self) -> bool {
        self.old.as_ref().is_some_and(|it| !it.is_deleting())
            && self.new.as_ref().is_none_or(|it| it.is_deleting())
    }

    /// Whether it only rewords why a pod is unschedulable, which is not kept up to date.
    pub(crate) fn is_only_a_message(&self) -> bool {
        self.object().kind == "Pod" && self.is_only_in_conditions("message")
    }

    pub(crate) fn is_heartbeat(&self) -> bool {
        let kind = &self.object().kind;
        kind == "Lease" || kind == "Node" && self.is_only_in_conditions("lastHeartbeatTime")
    }

    fn is_only_in_conditions(&self, field: &str) -> bool {
        let without = |object: &Object| {
            let mut json = object.json.clone();
            for condition in json["status"]["conditions"].as_array_mut().into_iter().flatten() {
                condition[field].take();
            }
            json
        };
        self.old.as_deref().map(without) == self.new.as_deref().map(without)
    }
}

impl Objects {
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Object>> {
        self.0.values().flat_map(BTreeMap::values)
    }

    pub(crate) fn of(&self, kind: &str) -> impl Iterator<Item = &Arc<Object>> + use<'_> {
        self.0.get(kind).into_iter().flat_map(BTreeMap::values)
    }

    pub(crate) fn within<'a>(
        &'a self,
        kind: &str,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        self.of(kind).filter(move |it| it.namespace == namespace)
    }

    pub(crate) fn get(&self, kind: &str, namespace: &str, name: &str) -> Option<&Arc<Object>> {
        self.0.get(kind)?.get(&format!("{namespace}/{name}"))
    }

    /// Those of an object's owners that exist.
    pub(crate) fn owners<'a>(&'a self, of: &'a Object) -> impl Iterator<Item = &'a Arc<Object>> {
        of.owners().iter().filter_map(|owner| {
            let find = |namespace| self.get(text(&owner["kind"]), namespace, text(&owner["name"]));
            find(&of.namespace).or_else(|| find("")).filter(|it| owner["uid"] == it.uid)
        })
    }

    /// The pods on a node that have not ended.
    pub(crate) fn pods_on<'a>(&'a self, node: &'a str) -> impl Iterator<Item = &'a Arc<Object>> {
        self.of("Pod").filter(move |it| it.node() == node && !it.has_ended())
    }

    /// The PersistentVolumes that those pods use.
    pub(crate) fn volumes_on(&self, node: &str) -> BTreeSet<String> {
        let claims = self.pods_on(node).flat_map(|pod| {
            pod.claims().filter_map(|name| self.get("PersistentVolumeClaim", &pod.namespace, &name))
        });
        claims
            .filter_map(|it| {
                Some(
                    self.get("PersistentVolume", "", text(&it["spec"]["volumeName"]))?.name.clone(),
                )
            })
            .collect()
    }
}
