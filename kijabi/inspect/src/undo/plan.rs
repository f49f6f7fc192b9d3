//! What `undo` would write, in which order, and what it must say about that. Pure.

use std::collections::{BTreeSet, HashSet};

use kijabi_model::look::Look as _;
use serde_json::Value;

use super::ownership::{Link, Uids};
use super::secrets;
use super::volumes::Rescue;
use crate::essence::{self, essence};
use crate::resources::{CLAIMS, DEFINITIONS, Target};
use crate::{objects, trash};

pub(super) const RBAC: &str = "rbac.authorization.k8s.io";
pub(super) const ADMISSION: &str = "admissionregistration.k8s.io";
/// What pods need or are restricted by comes before them.
const FIRST: [&str; 16] = [
    DEFINITIONS,
    "namespaces",
    "priorityclasses.scheduling.k8s.io",
    "storageclasses.storage.k8s.io",
    "serviceaccounts",
    "clusterroles.rbac.authorization.k8s.io",
    "clusterrolebindings.rbac.authorization.k8s.io",
    "roles.rbac.authorization.k8s.io",
    "rolebindings.rbac.authorization.k8s.io",
    "networkpolicies.networking.k8s.io",
    "secrets",
    "configmaps",
    "limitranges",
    "persistentvolumes",
    CLAIMS,
    "services",
];

/// What the history does not keep, and what is not worth bringing back.
pub(super) fn is_left_out(resource: &str) -> bool {
    [
        "leases.coordination.k8s.io",
        "events",
        "events.events.k8s.io",
        "ipaddresses.networking.k8s.io",
    ]
    .contains(&resource)
}

pub(super) struct Write {
    pub(super) target: Target,
    /// None if the object is to be created.
    pub(super) current: Option<Value>,
    pub(super) earlier: Value,
}

#[derive(Default)]
pub(super) struct Plan {
    /// Which state is brought back.
    pub(super) summary: String,
    pub(super) is_action: bool,
    pub(super) trash: trash::Contents,
    /// These come first, and nothing else is written unless all succeed.
    pub(super) rescues: Vec<Rescue>,
    /// Dependents to keep from the garbage collector, before any owner is released or created.
    pub(super) detachments: Vec<Link>,
    /// Dependents that get their owners back after the writes.
    pub(super) attachments: Vec<Link>,
    /// Whether the garbage collector must orphan dependents that could not be listed.
    pub(super) orphans_the_rest: bool,
    /// Owners that come back after their deletion has ended.
    pub(super) leaving: Uids,
    /// Owners whose deletion is taken back.
    pub(super) deleted: Uids,
    /// The namespaces of all these owners; an empty name for a cluster-scoped one.
    pub(super) namespaces: BTreeSet<String>,
    /// Deleted objects whose status still holds, because nothing was cleaned up.
    pub(super) with_status: Uids,
    /// Objects whose foreign finalizers hold up a deletion.
    pub(super) releases: Vec<(Target, Value)>,
    pub(super) writes: Vec<Write>,
    /// Volumes to take from the trash once their claims exist.
    pub(super) revivals: Vec<(Target, trash::Item)>,
    /// What the action created, as it is now.
    pub(super) removals: Vec<(Target, Value)>,
    pub(super) notes: Vec<String>,
    /// Claims that would get an empty volume.
    pub(super) emptied: Vec<String>,
    /// The paths of the claims that have been planned for.
    pub(super) claims: HashSet<String>,
    /// Deleted Secrets that cannot be restored.
    pub(super) lost_secrets: Vec<Target>,
    /// The notes on what should come back and does not.
    pub(super) unresolved: Vec<String>,
    /// Workloads that were ready, and should be so afterwards.
    pub(super) workloads: Vec<Target>,
    /// Whether the object that the user named has run to its end.
    pub(super) has_ended: bool,
    /// Whether a note names a difference that the writes leave.
    pub(super) is_partial: bool,
    /// What is still being deleted, with its UID. Nothing is restored before it is gone.
    pub(super) hanging: Vec<(Target, String)>,
    /// Whether those deletions end by themselves.
    pub(super) waits: bool,
    /// What to do if they do not.
    pub(super) next: String,
}

impl Plan {
    /// Notes something that may still differ afterwards.
    pub(super) fn leave(&mut self, note: String) {
        self.is_partial = true;
        self.notes.push(note);
    }

    /// Notes something that makes the undo incomplete.
    pub(super) fn unresolved(&mut self, note: String) {
        self.unresolved.push(note.clone());
        self.leave(note);
    }

    /// Notes Secrets that are gone. A release works without its older Helm records.
    pub(super) fn lose_secrets(&mut self, mut lost: Vec<Target>, note: String) {
        lost.retain(|it| !secrets::is_superseded(it, &self.trash));
        if lost.is_empty() {
            self.leave(note);
        } else {
            self.unresolved(note);
        }
        self.lost_secrets.extend(lost);
    }

    /// The lost Secrets without which something would start.
    pub(super) fn needed_secrets(&self) -> Vec<String> {
        let needed = self
            .lost_secrets
            .iter()
            .filter(|it| self.writes.iter().any(|write| secrets::is_needed(it, write)));
        needed.map(Target::to_string).collect()
    }

    /// Whether it brings back the deleted object to which a reference points.
    pub(super) fn creates(&self, owner: &Value) -> bool {
        self.writes
            .iter()
            .any(|it| it.current.is_none() && it.earlier["metadata"]["uid"] == owner["uid"])
    }

    pub(super) fn steps(&self) -> usize {
        self.rescues.len()
            + self.detachments.len()
            + self.attachments.len()
            + self.releases.len()
            + self.writes.len()
            + self.revivals.len()
            + self.removals.len()
    }

    /// Drops repetitions, orders the writes, and adds the notes that follow from them.
    pub(super) fn finished(mut self) -> Self {
        if !self.hanging.is_empty() {
            self.summary.push_str(", step 1 of 2");
            // A claim goes with the pods of a workload that was deleted, too.
            self.waits |= self.writes.iter().any(|it| it.earlier["spec"].has("template"));
            (self.writes, self.revivals, self.removals, self.emptied) = Default::default();
        }
        unique(&mut self.rescues, |it| it.target.path());
        unique(&mut self.releases, |it| it.0.path());
        unique(&mut self.writes, |it| it.target.resource.id() + &it.target.in_full());
        unique(&mut self.revivals, |it| it.0.path());
        unique(&mut self.workloads, Target::path);
        unique(&mut self.lost_secrets, Target::path);
        unique(&mut self.unresolved, String::clone);
        unique(&mut self.emptied, String::clone);
        self.writes.sort_by_cached_key(|write| {
            let id = write.target.resource.id();
            let first = FIRST.iter().position(|first| *first == id).unwrap_or(FIRST.len());
            // Owners come first, but not those of objects with state, which would make new ones.
            let is_dependent = write.earlier["metadata"].has("ownerReferences")
                && !write.is_foundation()
                && !essence::holds_state(&write.earlier);
            // A new quota refuses everything until its use has been counted, a webhook until it runs.
            let is_gate = id == "resourcequotas" || write.target.resource.group == ADMISSION;
            (is_gate && write.current.is_none(), is_dependent, first)
        });
        self.notes.extend(self.writes.iter().filter_map(|it| it.warning(self.has_ended)));
        unique(&mut self.notes, String::clone);
        self
    }
}

pub(super) fn unique<T>(all: &mut Vec<T>, key: impl Fn(&T) -> String) {
    let mut seen = HashSet::new();
    all.retain(|it| seen.insert(key(it)));
}

impl Write {
    pub(super) fn is_custom(&self) -> bool {
        let group = &self.target.resource.group;
        group.contains('.') && !group.ends_with(".k8s.io")
    }

    /// Whether workloads must not start without it.
    pub(super) fn is_foundation(&self) -> bool {
        [DEFINITIONS, "namespaces", CLAIMS, "secrets"].iter().any(|id| self.target.is(id))
    }

    /// Whether it gets its owners after all other writes.
    pub(super) fn awaits_owners(&self) -> bool {
        self.earlier["metadata"].has("ownerReferences")
            && self.current.as_ref().is_none_or(|it| essence::is_unfinished(it, &self.earlier))
    }

    /// What is there and what will be, for showing.
    pub(super) fn sides(&self) -> (Option<Value>, Value) {
        let (before, after) = match &self.current {
            Some(current) => {
                (Some(essence(current)), essence(&essence::update(current, &self.earlier)))
            }
            None => (None, essence::creation(&self.earlier)),
        };
        if !self.target.is("secrets") {
            return (before, after);
        }
        let masked = before.as_ref().map(|it| essence::masked(it, Some(&after), "present"));
        (masked, essence::masked(&after, before.as_ref(), "earlier"))
    }

    /// The rights that it gives back, or the work that it starts again.
    fn warning(&self, has_ended: bool) -> Option<String> {
        let Self { target, current, earlier } = self;
        if current.is_none()
            && (essence::has_ended(earlier) || has_ended && target.is("jobs.batch"))
        {
            return Some(format!("{target} had ended, and will run again"));
        }
        if target.is("jobs.batch") && current.is_none() {
            return Some(format!("{target} had not finished, and starts from the beginning"));
        }
        let regained = |field: &'static str| {
            let is_new =
                move |it: &&Value| current.as_ref().is_none_or(|now| !now.list(field).contains(it));
            earlier.list(field).iter().filter(is_new)
        };
        let words = |rule: &Value, field| {
            rule.list(field).iter().filter_map(Value::as_str).collect::<Vec<_>>().join(",")
        };
        let role = objects::referred(&earlier["roleRef"]);
        let subjects =
            regained("subjects").map(|it| format!("{role} to {}", objects::referred(it)));
        let rules = regained("rules").map(|it| {
            format!(
                "{} on {}{}",
                words(it, "verbs"),
                words(it, "resources"),
                words(it, "nonResourceURLs")
            )
        });
        let rights: Vec<String> = subjects.chain(rules).collect();
        (target.resource.group == RBAC && !rights.is_empty())
            .then(|| format!("{target} gives rights back: {}", rights.join("; ")))
    }
}
