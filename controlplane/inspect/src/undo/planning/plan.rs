//! An undo plan: its writes, their order, and the notes for the user.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use kijabi_model::look::Look as _;
use serde_json::Value;

use super::expectations::StaleReader;
use super::ownership::{Link, Uids};
use super::secrets;
use super::volumes::Rescue;
use crate::desired::{self, desired_state};
use crate::resources::{CLAIMS, DEFINITIONS, Target, VOLUMES};
use crate::{objects, suggested, trash};

pub(crate) const RBAC: &str = "rbac.authorization.k8s.io";
pub(crate) const ADMISSION: &str = "admissionregistration.k8s.io";
pub(super) const AUTOSCALERS: &str = "horizontalpodautoscalers.autoscaling";
/// Resources that other objects reference by name.
const NAMED: [&str; 5] =
    ["serviceaccounts", "services", "configmaps", "secrets", "priorityclasses.scheduling.k8s.io"];
/// Resources that pods need or are restricted by, which are restored first.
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

/// Whether the history omits the resource, or it is not worth restoring.
pub(crate) fn is_left_out(resource: &str) -> bool {
    [
        "leases.coordination.k8s.io",
        "events",
        "events.events.k8s.io",
        "ipaddresses.networking.k8s.io",
        "podcertificaterequests.certificates.k8s.io",
    ]
    .contains(&resource)
}

pub(crate) fn is_custom(target: &Target) -> bool {
    let group = &target.resource.group;
    group.contains('.') && !group.ends_with(".k8s.io")
}

/// Whether it blocks admission: a new quota until its usage is calculated, a webhook until it runs.
pub(super) fn blocks_admission(target: &Target) -> bool {
    target.is("resourcequotas") || target.resource.group == ADMISSION
}

/// Whether `user` may depend on `target`. A custom resource can have the name in any field.
pub(super) fn names(user: &Value, target: &Target) -> bool {
    let account = &user["metadata"]["annotations"]["kubernetes.io/service-account.name"];
    let parts = [&user["spec"], &user["webhooks"], &user["imagePullSecrets"], account];
    let places = [objects::meta(user, "namespace"), &target.namespace];
    NAMED.iter().any(|id| target.is(id))
        && (places[0] == places[1] || places.contains(&""))
        && parts.iter().any(|it| secrets::words(it).contains(&*target.name))
}

/// The finalizers that `undo` removes. Those of a volume would stay for as long as it is bound.
pub(crate) fn released_finalizers<'a>(target: &Target, object: &'a Value) -> Vec<&'a str> {
    let all = object["metadata"].list("finalizers").iter().filter_map(Value::as_str);
    if target.is(VOLUMES) { all.collect() } else { objects::foreign_finalizers(object) }
}

pub(super) fn ended_with_status(target: &Target) -> String {
    format!(
        "{target} had ended, and gets its status back; an operator that sees it before that may run it again"
    )
}

pub(crate) struct Write {
    pub(crate) target: Target,
    /// None if the object is to be created.
    pub(crate) current: Option<Value>,
    pub(crate) earlier: Value,
}

#[derive(Default)]
pub(crate) struct Plan {
    /// Describes the state being restored.
    pub(crate) summary: String,
    pub(crate) is_of_object: bool,
    /// Whether all edits and creations since a time are undone as well.
    pub(crate) rewinds: bool,
    /// The command that resumes this undo.
    pub(crate) resume_command: String,
    /// Whether suggested commands get `--yes`.
    pub(crate) is_confirmed: bool,
    pub(crate) trash: trash::Contents,
    /// These come first, and nothing else is written unless all succeed.
    pub(crate) rescues: Vec<Rescue>,
    /// Dependents to keep from the garbage collector, before any owner is released or created.
    pub(crate) detachments: Vec<Link>,
    /// Dependents that get their owners back after the writes.
    pub(crate) attachments: Vec<Link>,
    /// Whether the garbage collector must orphan dependents that could not be listed.
    pub(crate) orphans_the_rest: bool,
    /// Terminating owners that are recreated once they are gone.
    pub(crate) leaving: Uids,
    /// Other deleted or terminating owners. A detached dependent must not be left with only those.
    pub(crate) doomed: Uids,
    /// The pre-edit state of objects that the action edited and that no longer exist, by UID.
    pub(crate) unedited: BTreeMap<String, (Target, Value)>,
    /// Owners whose deletion is undone.
    pub(crate) deleted: Uids,
    /// The namespaces of all these owners; an empty name for a cluster-scoped one.
    pub(crate) namespaces: BTreeSet<String>,
    /// Restored objects that had a status.
    pub(crate) had_status: Uids,
    /// Deleted objects whose status still holds, because nothing was cleaned up.
    pub(crate) with_status: Uids,
    /// Objects whose foreign finalizers hold up a deletion.
    pub(crate) releases: Vec<(Target, Value)>,
    pub(crate) writes: Vec<Write>,
    /// Volumes to restore from the trash once their claims exist.
    pub(crate) from_trash: Vec<(Target, trash::Item)>,
    /// What the action created, as it is now.
    pub(crate) removals: Vec<(Target, Value)>,
    /// New objects that are kept, along with the objects they reference.
    pub(crate) kept: Vec<(Target, Value)>,
    /// The UIDs of kept objects that the user may delete, each with a note that ends in the command.
    pub(crate) undeleted: Vec<(String, String)>,
    /// Pods that hold a deleted claim, and that their controllers replace.
    pub(crate) restarts: Vec<(Target, Value)>,
    pub(crate) notes: Vec<String>,
    /// Objects whose state is left to a program. They change all the time, so they are no `notes`.
    pub(crate) spared: BTreeSet<String>,
    /// Claims that would get an empty volume.
    pub(crate) emptied: Vec<String>,
    /// The paths of the claims that have been planned for.
    pub(crate) claims: HashSet<String>,
    /// Deleted Secrets that cannot be restored.
    pub(crate) lost_secrets: Vec<Target>,
    /// The paths of the lost Secrets that had a restored owner.
    pub(crate) owned_secrets: HashSet<String>,
    /// The IDs of the actions in which controllers cleaned up after a deleted object.
    pub(crate) clean_ups: HashSet<String>,
    pub(crate) stale_readers: Vec<StaleReader>,
    /// Whether the change is still propagating, so that a slightly later plan would restore more.
    pub(crate) is_unsettled: bool,
    /// Why no finalizer may be removed.
    pub(crate) refusal: Option<String>,
    /// Notes on objects that cannot be restored.
    pub(crate) unresolved: Vec<String>,
    /// Workloads that were ready, and should be so afterwards.
    pub(crate) workloads: Vec<Target>,
    /// Whether the object that the user named has run to completion.
    pub(crate) has_ended: bool,
    /// Whether a note names a difference that the writes leave.
    pub(crate) is_partial: bool,
    /// Objects that are still terminating, with their UIDs.
    pub(crate) terminating: Vec<(Target, String)>,
    /// Whether those deletions finish without intervention.
    pub(crate) waits: bool,
    /// The pods that block them through a claim whose data is safe, and whether each has a controller.
    pub(crate) holders: BTreeMap<String, bool>,
}

impl Plan {
    /// Notes something that may still differ afterwards.
    pub(crate) fn leave(&mut self, note: String) {
        self.is_partial = true;
        self.notes.push(note);
    }

    /// Notes an object that keeps what a running program wrote for itself.
    pub(super) fn spare(&mut self, target: &Target) {
        self.is_partial = true;
        self.spared.insert(target.to_string());
    }

    pub(crate) fn state_note(&self) -> Option<String> {
        let names = self.spared.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        (!names.is_empty()).then(|| {
            format!("what running programs wrote for themselves stays, unless you add --include-state: {names}")
        })
    }

    /// Notes something that makes the undo incomplete.
    pub(crate) fn unresolved(&mut self, note: String) {
        self.unresolved.push(note.clone());
        self.leave(note);
    }

    /// Like `unresolved`, for an object that needs an undo of its own.
    pub(crate) fn advise(&mut self, target: &Target, text: &str) {
        self.unresolved(format!("{target} {text}: {}", suggested::undo(target.arguments())));
    }

    /// Notes a new object that is not deleted.
    pub(super) fn keep(&mut self, target: Target, object: Value, why: &str) {
        let note = format!("{target} is new, but stays: {why}");
        if self.rewinds && !target.is(CLAIMS) {
            let note = format!("{note}; to delete it: {}", suggested::delete(target.arguments()));
            self.undeleted.push((objects::meta(&object, "uid").into(), note));
        } else {
            self.leave(note);
        }
        if !target.namespace.is_empty() && !target.is(CLAIMS) {
            self.kept.push((target, object));
        }
    }

    /// Notes Secrets that are gone. A release works without its older Helm records.
    pub(crate) fn lose_secrets(&mut self, mut lost: Vec<Target>, note: String) {
        lost.retain(|it| !secrets::is_superseded(it, &self.trash));
        if lost.is_empty() {
            self.leave(note);
        } else {
            self.unresolved(note);
        }
        self.lost_secrets.extend(lost);
    }

    /// The lost Secrets that a restored object needs.
    pub(crate) fn needed_secrets(&self) -> Vec<String> {
        let needed = self.lost_secrets.iter().filter(|it| {
            self.writes
                .iter()
                .any(|write| secrets::is_needed(it, write, self.owned_secrets.contains(&it.path())))
        });
        needed.map(Target::to_string).collect()
    }

    /// Whether the plan recreates the object that an owner reference points to.
    pub(crate) fn creates(&self, owner: &Value) -> bool {
        self.writes
            .iter()
            .any(|it| it.current.is_none() && it.earlier["metadata"]["uid"] == owner["uid"])
    }

    /// The earlier UIDs of the objects that it creates.
    pub(crate) fn created(&self) -> Uids {
        let created = self.writes.iter().filter(|it| it.current.is_none());
        created.map(|it| objects::meta(&it.earlier, "uid").into()).collect()
    }

    /// A deleted object without the action's edit of it.
    pub(super) fn without_edit(&self, object: Value) -> Value {
        let older = self.unedited.get(objects::meta(&object, "uid")).map(|it| &it.1);
        older
            .filter(|it| it["spec"]["volumeName"] == object["spec"]["volumeName"])
            .cloned()
            .unwrap_or(object)
    }

    /// Advice for a stuck deletion.
    pub(crate) fn next(&self, terminating: &Target) -> String {
        if self.holders.is_empty() {
            return format!(
                "Once it is gone (`{}`): {}",
                suggested::why(terminating.arguments()),
                self.resume_command
            );
        }
        let deletions = self.holders.keys().map(suggested::delete);
        let yes = if self.is_confirmed { " --yes" } else { "" };
        let bare = self.holders.iter().filter(|it| !it.1).map(|it| suggested::undo(it.0) + yes);
        let line = deletions
            .chain([self.resume_command.clone()])
            .chain(bare)
            .collect::<Vec<_>>()
            .join(" && ");
        format!(
            "Its data is kept for the next claim of this name; this one shows as Lost. Delete the pods that use it, and go on: {line}"
        )
    }

    /// Deduplicates and orders the writes, and adds the notes that follow from them.
    pub(crate) fn finished(mut self) -> Self {
        for (uid, (target, _)) in std::mem::take(&mut self.unedited) {
            if !self.deleted.contains(&uid) {
                self.leave(format!("{target} was deleted or replaced since, and stays so"));
            }
        }
        if self.refusal.is_some() {
            self.detachments.retain(|it| !self.leaving.contains(it.owner.text("uid")));
            self.releases.clear();
        }
        unique(&mut self.rescues, |it| it.target.path());
        unique(&mut self.releases, |it| it.0.path());
        unique(&mut self.writes, |it| it.target.resource.id() + &it.target.in_full());
        unique(&mut self.from_trash, |it| it.0.path());
        unique(&mut self.workloads, Target::path);
        unique(&mut self.lost_secrets, Target::path);
        unique(&mut self.unresolved, String::clone);
        unique(&mut self.emptied, String::clone);
        self.removals.sort_by_cached_key(|it| NAMED.iter().position(|id| it.0.is(id)));
        self.writes.sort_by_cached_key(|write| {
            let id = write.target.resource.id();
            let first = FIRST.iter().position(|first| *first == id).unwrap_or(FIRST.len());
            // Owners come first, except owners of stateful objects, which would create new ones.
            let is_dependent = write.earlier["metadata"].has("ownerReferences")
                && !write.is_prerequisite()
                && !desired::holds_state(&write.earlier);
            (
                blocks_admission(&write.target) && write.current.is_none(),
                is_dependent,
                first,
                write.is_custom(),
            )
        });
        self.notes.extend(
            self.writes.iter().filter_map(|it| it.warning(self.has_ended, &self.with_status)),
        );
        unique(&mut self.notes, String::clone);
        self
    }
}

pub(crate) fn unique<T>(all: &mut Vec<T>, key: impl Fn(&T) -> String) {
    let mut seen = HashSet::new();
    all.retain(|it| seen.insert(key(it)));
}

impl Write {
    pub(crate) fn is_custom(&self) -> bool {
        is_custom(&self.target)
    }

    /// Whether workloads must not start without it.
    pub(crate) fn is_prerequisite(&self) -> bool {
        [DEFINITIONS, "namespaces", CLAIMS, "secrets"].iter().any(|id| self.target.is(id))
    }

    /// Whether it gets its owners after all other writes.
    pub(crate) fn awaits_owners(&self) -> bool {
        self.earlier["metadata"].has("ownerReferences")
            && self.current.as_ref().is_none_or(|it| desired::is_unfinished(it, &self.earlier))
    }

    /// The two sides of the diff.
    pub(crate) fn sides(&self) -> (Option<Value>, Value) {
        let (before, after) = match &self.current {
            Some(current) => (
                Some(desired_state(current)),
                desired_state(&desired::update(current, &self.earlier)),
            ),
            None => (None, desired::creation(&self.earlier)),
        };
        if !self.target.is("secrets") {
            return (before, after);
        }
        let masked = before.as_ref().map(|it| desired::masked(it, Some(&after), "present"));
        (masked, desired::masked(&after, before.as_ref(), "earlier"))
    }

    /// A warning if the write grants permissions again or reruns finished work.
    fn warning(&self, has_ended: bool, with_status: &Uids) -> Option<String> {
        let Self { target, current, earlier } = self;
        if current.is_none()
            && (desired::has_ended(earlier) || has_ended && target.is("jobs.batch"))
        {
            if self.is_custom() && with_status.contains(objects::meta(earlier, "uid")) {
                return Some(ended_with_status(target));
            }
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
