//! Computes the accepted names and conditions of CRDs, for the controller to write.
//!
//! If two CRDs of a group want one name, the first keeps it. The other is not served until it
//! changes its names or the first is deleted.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::FINALIZER;
use super::check::{Approval, approval};
use crate::kinds::equality;
use crate::kinds::look::{EditFields as _, Look as _};

/// A condition without its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    kind: &'static str,
    status: bool,
    reason: &'static str,
    message: std::borrow::Cow<'static, str>,
}

const fn condition(
    kind: &'static str,
    status: bool,
    reason: &'static str,
    message: &'static str,
) -> Condition {
    Condition { kind, status, reason, message: std::borrow::Cow::Borrowed(message) }
}

/// Deletion of the CRD was requested.
pub(crate) const PENDING: Condition = condition(
    "Terminating",
    true,
    "InstanceDeletionPending",
    "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon",
);
/// Its custom resources are being deleted.
pub const IN_PROGRESS: Condition = condition(
    "Terminating",
    true,
    "InstanceDeletionInProgress",
    "CustomResource deletion is in progress",
);
/// Its custom resources have been deleted.
pub const COMPLETED: Condition =
    condition("Terminating", false, "InstanceDeletionCompleted", "removed all instances");
/// It overlaps a built-in resource, whose objects are not deleted.
pub const OVERLAPPING: Condition = condition(
    "Terminating",
    false,
    "OverlappingBuiltInResource",
    "instances overlap with built-in resources in storage",
);
/// It was never established, so it has no objects.
pub const NEVER_ESTABLISHED: Condition =
    condition("Terminating", false, "NeverEstablished", "resource was never established");

const ACCEPTED: Condition = condition("NamesAccepted", true, "NoConflicts", "no conflicts found");
static ESTABLISHED: Condition =
    condition("Established", true, "InitialNamesAccepted", "the initial names have been accepted");
static NOT_ACCEPTED: Condition =
    condition("Established", false, "NotAccepted", "not all names are accepted");

/// Whether a condition is `True`.
pub fn is_true(definition: &Value, kind: &str) -> bool {
    find(definition, kind).is_some_and(|one| one.text("status") == "True")
}

fn find<'a>(definition: &'a Value, kind: &str) -> Option<&'a Value> {
    let all = definition.get_or_null("status").list("conditions");
    all.iter().find(|one| one.text("type") == kind)
}

/// Sets a condition, and its transition time if the status changes.
pub fn set(definition: &mut Value, condition: &Condition, now: Timestamp) {
    let status = if condition.status { "True" } else { "False" };
    let before = find(definition, condition.kind);
    let since = before.filter(|one| one.text("status") == status);
    let since = since.map(|one| one.text("lastTransitionTime")).filter(|text| !text.is_empty());
    let since = since.map_or_else(|| now.to_string(), str::to_owned);
    let value = json!({
        "type": condition.kind,
        "status": status,
        "lastTransitionTime": since,
        "reason": condition.reason,
        "message": condition.message,
    });
    let mut all = definition.get_or_null("status").list("conditions").to_vec();
    match all.iter_mut().find(|one| one.text("type") == condition.kind) {
        Some(known) => *known = value,
        None => all.push(value),
    }
    definition.child("status").put("conditions", all);
}

/// Removes the finalizer once the custom resources are deleted.
pub fn release(definition: &mut Value, last: &Condition, now: Timestamp) {
    set(definition, last, now);
    let mut finalizers = definition.get_or_null("metadata").list("finalizers").to_vec();
    finalizers.retain(|one| *one != FINALIZER);
    definition.child("metadata").put("finalizers", finalizers);
}

/// Whether the CRD is waiting for its custom resources to be deleted.
pub fn is_held(definition: &Value) -> bool {
    let metadata = definition.get_or_null("metadata");
    let finalizers = metadata.list("finalizers");
    metadata.has("deletionTimestamp") && finalizers.iter().any(|one| *one == FINALIZER)
}

/// Resolves name conflicts among all CRDs. Returns the indexes of those whose status changed.
pub fn settle(definitions: &mut [Value], now: Timestamp) -> Vec<usize> {
    let mut order: Vec<usize> = (0..definitions.len()).collect();
    let age = |one: &Value| {
        let metadata = one.get_or_null("metadata");
        (metadata.text("creationTimestamp").to_owned(), metadata.text("name").to_owned())
    };
    order.sort_by_cached_key(|at| age(&definitions[*at]));
    // Names are scoped to a group.
    let mut taken = AcceptedNames::default();
    for one in definitions.iter() {
        taken.add(one);
    }
    let mut changed = Vec::new();
    for at in order {
        let old = definitions[at].clone();
        accept_names(&mut definitions[at], &mut taken, now);
        if equality::changed(&definitions[at], &old, "status") {
            changed.push(at);
        }
    }
    changed
}

/// The accepted names, with their groups.
#[derive(Default)]
struct AcceptedNames {
    resources: BTreeSet<(String, String)>,
    kinds: BTreeSet<(String, String)>,
}

impl AcceptedNames {
    fn add(&mut self, definition: &Value) {
        let group = definition.get_or_null("spec").text("group");
        let names = definition.get_or_null("status").get_or_null("acceptedNames");
        let short = names.list("shortNames").iter().filter_map(Value::as_str);
        let resources = [names.text("plural"), names.text("singular")].into_iter().chain(short);
        let kinds = [names.text("kind"), names.text("listKind")];
        let of_group = |name: &str| (group.to_owned(), name.to_owned());
        self.resources.extend(resources.filter(|name| !name.is_empty()).map(of_group));
        self.kinds.extend(kinds.into_iter().filter(|name| !name.is_empty()).map(of_group));
    }
}

fn accept_names(definition: &mut Value, taken: &mut AcceptedNames, now: Timestamp) {
    let spec = definition.get_or_null("spec");
    let group = spec.text("group").to_owned();
    let wanted = spec.get_or_null("names").clone();
    let had = definition.get_or_null("status").get_or_null("acceptedNames").clone();
    let mut accepted = had.clone();
    let mut conflict = None;
    let is_taken = |names: &BTreeSet<(String, String)>, name: &str| {
        names.contains(&(group.clone(), name.to_owned()))
    };
    let refused = |name: &str| format!("{name:?} is already in use");
    for (field, reason, names) in [
        ("plural", "PluralConflict", &taken.resources),
        ("singular", "SingularConflict", &taken.resources),
        ("shortNames", "ShortNamesConflict", &taken.resources),
        ("kind", "KindConflict", &taken.kinds),
        ("listKind", "ListKindConflict", &taken.kinds),
    ] {
        let problem = if field == "shortNames" {
            let own = |name: &str| {
                had.list(field).iter().any(|one| *one == name)
                    || [had.text("plural"), had.text("singular")].contains(&name)
            };
            let short = wanted.list(field).iter().filter_map(Value::as_str);
            let mut others = short.filter(|name| !own(name) && is_taken(names, name));
            others.next().map(refused)
        } else {
            let name = wanted.text(field);
            (name != had.text(field) && is_taken(names, name)).then(|| refused(name))
        };
        match problem {
            Some(message) => conflict = Some((reason, message)),
            None => accepted.copy_field(field, &wanted),
        }
    }
    accepted.copy_field("categories", &wanted);
    definition.child("status").put("acceptedNames", accepted);
    let is_accepted = conflict.is_none();
    let names = conflict.map_or(ACCEPTED, |(reason, message)| Condition {
        kind: "NamesAccepted",
        status: false,
        reason,
        message: message.into(),
    });
    set(definition, &names, now);
    if !is_true(definition, "Established") {
        set(definition, if is_accepted { &ESTABLISHED } else { &NOT_ACCEPTED }, now);
    }
    if let Some(condition) = conformance(definition) {
        set(definition, &condition, now);
    }
    taken.add(definition);
}

/// The API approval condition of a CRD in a protected group.
fn conformance(definition: &Value) -> Option<Condition> {
    let (approval, message) = approval(definition)?;
    let reason = match approval {
        Approval::Missing => "MissingAnnotation",
        Approval::Invalid => "InvalidAnnotation",
        Approval::Bypassed => "UnapprovedAnnotation",
        Approval::Approved => "ApprovedAnnotation",
    };
    Some(Condition {
        kind: "KubernetesAPIApprovalPolicyConformant",
        status: approval == Approval::Approved,
        reason,
        message: message.into(),
    })
}
