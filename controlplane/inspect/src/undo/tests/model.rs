//! A model of a cluster with one namespace: objects, their history, finalizers, the garbage
//! collector, and the controllers of namespaces, definitions and volumes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use serde_json::{Value, json};

use crate::objects::{is_terminating, meta};

pub(super) const CLAIM: &str = "PersistentVolumeClaim";
pub(super) const DEFINITION: &str = "CustomResourceDefinition";
/// A finalizer whose operator is down.
pub(super) const STUCK: &str = "example.com/stuck";
/// A finalizer that its operator removes.
pub(super) const SLOW: &str = "example.com/slow";
const CONTENTS: &str = "kubernetes.io/contents";

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Author {
    Cluster,
    Person,
    Undo,
}

#[derive(Clone, Debug)]
pub(super) enum Step {
    /// With the finalizer of a propagation policy.
    Delete(String, Option<&'static str>),
    Put(Value),
}

pub(super) struct Entry {
    pub(super) time: Timestamp,
    pub(super) author: Author,
    pub(super) verb: &'static str,
    pub(super) before: Value,
    pub(super) after: Value,
}

impl Entry {
    pub(super) fn object(&self) -> &Value {
        if self.after.is_null() { &self.before } else { &self.after }
    }
}

#[derive(Clone)]
pub(super) struct Model {
    /// Names are unique across kinds.
    pub(super) objects: BTreeMap<String, Value>,
    /// The index is the revision.
    pub(super) log: Vec<Arc<Entry>>,
    pub(super) now: Timestamp,
    /// What the person's command has yet to write.
    pub(super) accident: VecDeque<Step>,
    pub(super) chance: SmallRng,
}

pub(super) fn owners(object: &Value) -> &[Value] {
    object["metadata"].list("ownerReferences")
}

fn holds(object: &Value, finalizer: &str) -> bool {
    is_terminating(object) && object["metadata"].list("finalizers").iter().any(|it| it == finalizer)
}

fn without(object: &Value, field: &str, entry: &Value) -> Step {
    let mut object = object.clone();
    object["metadata"][field].as_array_mut().unwrap().retain(|it| it != entry);
    Step::Put(object)
}

pub(super) fn contains(container: &Value, object: &Value) -> bool {
    container["kind"] == "Namespace" && object["metadata"].has("namespace")
        || container["kind"] == DEFINITION && object["kind"] == "Store"
}

impl Model {
    pub(super) fn apply(&mut self, author: Author, step: Step) {
        let (verb, mut after) = match step {
            Step::Put(object) => ("update", object),
            Step::Delete(name, policy) => {
                let Some(mut object) =
                    self.objects.get(&name).cloned().filter(|it| !is_terminating(it))
                else {
                    return;
                };
                let is_container = ["Namespace", DEFINITION].contains(&object.text("kind"));
                let mut all = object["metadata"].list("finalizers").to_vec();
                all.extend(policy.or(is_container.then_some(CONTENTS)).map(Value::from));
                object["metadata"]["finalizers"] = all.into();
                object["metadata"]["deletionTimestamp"] = format!("{:.0}", self.now).into();
                ("delete", object)
            }
        };
        let (name, revision) = (meta(&after, "name").to_owned(), self.log.len().to_string());
        let before = self.objects.remove(&name).unwrap_or_default();
        after["metadata"]["uid"] = before["metadata"]["uid"].as_str().unwrap_or(&revision).into();
        after["metadata"]["resourceVersion"] = revision.into();
        after["metadata"].as_object_mut().unwrap().retain(|_, it| *it != json!([]));
        if is_terminating(&after) && !after["metadata"].has("finalizers") {
            after = Value::Null;
        } else {
            self.objects.insert(name, after.clone());
        }
        self.now = crate::times::shifted(self.now, 2);
        self.log.push(Arc::new(Entry { time: self.now, author, verb, before, after }));
    }

    fn owner(&self, reference: &Value) -> Option<&Value> {
        self.objects
            .get(reference.text("name"))
            .filter(|it| it["metadata"]["uid"] == reference["uid"])
    }

    /// What a controller would do next to an object.
    fn reaction(&self, object: &Value) -> Option<Step> {
        let delete = |policy| Some(Step::Delete(meta(object, "name").into(), policy));
        let is_held = |it: &Value, name| self.owner(it).is_some_and(|it| holds(it, name));
        let any = |test: &dyn Fn(&Value) -> bool| self.objects.values().any(test);
        let has_dependents =
            || any(&|it| owners(it).iter().any(|it| it["uid"] == object["metadata"]["uid"]));
        if let Some(reference) = owners(object).iter().find(|it| is_held(it, "orphan")) {
            return Some(without(object, "ownerReferences", reference));
        }
        if is_terminating(object) {
            let is_done = |name: &&Value| match name.as_str().unwrap() {
                STUCK => false,
                SLOW => true,
                CONTENTS => !any(&|it| contains(object, it)),
                _ => !has_dependents(),
            };
            let done = object["metadata"].list("finalizers").iter().find(is_done)?;
            return Some(without(object, "finalizers", done));
        }
        if any(&|it| is_terminating(it) && contains(it, object)) {
            return delete(None);
        }
        let is_going = |it: &Value| self.owner(it).is_none() || is_held(it, "foregroundDeletion");
        if let Some(reference) = owners(object).iter().find(|it| is_going(it)) {
            if !owners(object).iter().all(is_going) {
                return Some(without(object, "ownerReferences", reference));
            }
            return delete(
                (self.owner(reference).is_some() && has_dependents())
                    .then_some("foregroundDeletion"),
            );
        }
        self.binding(object).map(Step::Put)
    }

    fn binding(&self, claim: &Value) -> Option<Value> {
        let volume = self.objects.get(claim["spec"].text("volumeName"))?;
        let (holder, uid) = (&volume["spec"]["claimRef"]["uid"], &claim["metadata"]["uid"]);
        if holder.is_null() {
            let mut volume = volume.clone();
            volume["spec"]["claimRef"]["uid"] = uid.clone();
            return Some(volume);
        }
        (holder == uid && !claim.has("status")).then(|| {
            let mut claim = claim.clone();
            claim["status"]["phase"] = "Bound".into();
            claim
        })
    }

    /// Makes the accident's next write; whether there was one.
    pub(super) fn go_on(&mut self) -> bool {
        self.accident.pop_front().map(|step| self.apply(Author::Person, step)).is_some()
    }

    /// Makes one of the writes that controllers have pending; whether there was one.
    pub(super) fn react(&mut self) -> bool {
        let mut pending: Vec<_> =
            self.objects.values().filter_map(|it| self.reaction(it)).collect();
        if pending.is_empty() {
            return false;
        }
        let step = pending.swap_remove(self.chance.random_range(0..pending.len()));
        self.apply(Author::Cluster, step);
        true
    }

    pub(super) fn settle(&mut self) {
        while self.go_on() || self.react() {}
    }
}
