//! Decides the garbage collector's next request for an object.
//!
//! An owner in an unknown state keeps its dependents alive (OWN-1). Decisions that involve
//! dependents wait for a complete graph, since after a restart they may not be listed yet.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use super::graph::{FOREGROUND, Graph, Identity, ORPHAN, has_finalizer};

/// An owner as it was found by a live read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    /// It exists and is not in foreground deletion.
    Solid,
    /// There is no object of this uid where the reference says.
    Absent,
    /// It is being deleted and waits for its dependents.
    Waiting,
    /// The reference cannot be resolved.
    Unknown,
}

/// The deletion's propagation policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Policy {
    Background,
    Foreground,
    Orphan,
}

/// One write, valid for the version of the object that it was planned from.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Request {
    SetOwners(Vec<OwnerReference>),
    SetFinalizers(Vec<String>),
    Delete(Policy),
}

impl Owner {
    pub(crate) fn of(found: Option<&ObjectMeta>) -> Self {
        match found {
            None => Self::Absent,
            Some(meta) if is_held_by(meta, FOREGROUND) => Self::Waiting,
            Some(_) => Self::Solid,
        }
    }
}

/// `owners` has the state of each owner reference; it is not needed for an object that is being deleted.
pub(crate) fn plan(meta: &ObjectMeta, owners: &[Owner], graph: &Graph) -> Option<Request> {
    let uid = meta.uid.as_deref()?;
    if meta.deletion_timestamp.is_some() {
        let may_go = has_finalizer(meta, FOREGROUND) && !graph.is_blocked(uid);
        return may_go.then(|| release(meta, FOREGROUND));
    }
    if owners.contains(&Owner::Unknown) || owners.iter().all(|one| *one == Owner::Solid) {
        return None;
    }
    let references = || meta.owner_references.iter().flatten().cloned();
    if owners.contains(&Owner::Solid) {
        let solid = references().zip(owners).filter(|(_, state)| **state == Owner::Solid);
        return Some(Request::SetOwners(solid.map(|(one, _)| one).collect()));
    }
    let is_awaited = owners.contains(&Owner::Waiting);
    if is_awaited && !graph.is_complete {
        return None;
    }
    // A dependent that already waits may close a cycle, in which all would wait for ever.
    if is_awaited
        && references().any(|one| one.block_owner_deletion == Some(true))
        && graph.dependents(uid).any(|node| node.deleting && node.foreground)
    {
        let unblock = |one| OwnerReference { block_owner_deletion: Some(false), ..one };
        return Some(Request::SetOwners(references().map(unblock).collect()));
    }
    Some(Request::Delete(if is_awaited && graph.dependents(uid).next().is_some() {
        // Foreground deletion cascades.
        Policy::Foreground
    } else if has_finalizer(meta, ORPHAN) {
        Policy::Orphan
    } else if has_finalizer(meta, FOREGROUND) {
        Policy::Foreground
    } else {
        Policy::Background
    }))
}

/// The dependents to [`detach`] from an owner that orphans them, and the request that then lets it go.
pub(crate) fn orphaning(owner: &ObjectMeta, graph: &Graph) -> Option<(Vec<Identity>, Request)> {
    let dependents = graph.dependents(owner.uid.as_deref()?).map(|node| node.identity.clone());
    (graph.is_complete && is_held_by(owner, ORPHAN))
        .then(|| (dependents.collect(), release(owner, ORPHAN)))
}

pub(crate) fn detach(dependent: &ObjectMeta, owner: &str) -> Request {
    let others = dependent.owner_references.iter().flatten().filter(|one| one.uid != owner);
    Request::SetOwners(others.cloned().collect())
}

fn is_held_by(meta: &ObjectMeta, finalizer: &str) -> bool {
    meta.deletion_timestamp.is_some() && has_finalizer(meta, finalizer)
}

fn release(meta: &ObjectMeta, finalizer: &str) -> Request {
    let others = meta.finalizers.iter().flatten().filter(|one| *one != finalizer);
    Request::SetFinalizers(others.cloned().collect())
}
