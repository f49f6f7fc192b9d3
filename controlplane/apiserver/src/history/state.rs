//! Tells what a running program wrote for itself, such as a leader lock, from what was deployed.
//!
//! `undo` leaves such state alone: an old lock hands a database to its stale primary. A doubt
//! therefore counts as state. The server decides, because few users may see authors.

use std::collections::{BTreeSet, HashMap, HashSet};

use kijabi_history::{Author, Found, History, ObjectId, Operation, Past, Position, Query};
use serde_json::Value;

use super::automatic::is_automatic;
use super::change_filter::is_deletion;
use super::content::{SECRETS, object_of};
use super::origin::{Origin, is_deployer};
use super::visibility::newest;
use crate::base::user::SERVICE_ACCOUNT_PREFIX;

const PODS: &str = "pods";
const WORKLOADS: [&str; 4] = ["deployments", "statefulsets", "daemonsets", "cronjobs"];

/// The writes of state on one page of changes.
pub(super) struct StateWrites<'a> {
    history: &'a History,
    /// Where the query begins.
    since: u64,
    /// By user name and changed workload: whether a program ran under the account at a later change.
    has_pod: HashMap<(String, Option<ObjectId>), bool>,
    /// The user who created an object, if that is known.
    creators: HashMap<ObjectId, Option<String>>,
    updated: HashSet<ObjectId>,
    pub(super) positions: BTreeSet<Position>,
}

impl<'a> StateWrites<'a> {
    pub(super) fn new(history: &'a History, since: u64) -> Self {
        let (has_pod, creators, updated, positions) = Default::default();
        Self { history, since, has_pod, creators, updated, positions }
    }

    /// Takes changes newest first, and returns whether to list one. Of an object's updates of state
    /// only the newest is listed, because a lock is renewed every few seconds.
    pub(super) fn admit(&mut self, change: &Found) -> bool {
        if !self.is_state(change) {
            return true;
        }
        let is_renewal = change.operation == Operation::Updated
            && !is_deletion(change)
            && change.id.resource != SECRETS
            && !(1..self.since).contains(&change.missing_since);
        let is_listed = !is_renewal || self.updated.insert(change.id.clone());
        self.positions.extend(is_listed.then_some(change.at));
        is_listed
    }

    fn is_state(&mut self, change: &Found) -> bool {
        let (history, Found { id, at, operation, .. }) = (self.history, change);
        let Some(author) = &change.author else { return false };
        let account = own_account(author).filter(|_| !id.namespace.is_empty());
        let Some((home, account)) = account else { return false };
        // Sidecars label their pod as the primary with kubectl.
        let edits_pod =
            id.resource == PODS && *operation == Operation::Updated && !is_deletion(change);
        if *operation == Operation::Erased || is_deployer(Origin::of(author).program) && !edits_pod
        {
            return false;
        }
        // To change another's workload or to delete another's object is to deploy or to prune.
        let is_workload = WORKLOADS.contains(&id.resource.as_str());
        if is_workload || is_deletion(change) && id.resource != PODS {
            let creator = self.creators.entry(id.clone());
            let creator = creator.or_insert_with(|| creator_of(history, change));
            if creator.as_ref().map_or(is_workload, |it| *it != author.user) {
                return false;
            }
        }
        let workload = (is_workload && id.namespace == home).then_some(id);
        let has_pod = self.has_pod.entry((author.user.clone(), workload.cloned())).or_default();
        let is_program = |pod: &Value| runs_program(pod, account, workload);
        *has_pod = *has_pod || had_pod(history, home, at.time, is_program);
        *has_pod
    }
}

/// The namespace and name of the author's service account, if it acted by itself. An operator often
/// runs in another namespace than the objects that it manages.
fn own_account(author: &Author) -> Option<(&str, &str)> {
    let (home, name) = author.user.strip_prefix(SERVICE_ACCOUNT_PREFIX)?.split_once(':')?;
    let Origin { program, impersonator, .. } = Origin::of(author);
    let is_own = impersonator.is_empty() && !program.starts_with("kijabi/");
    (is_own && !is_automatic(author)).then_some((home, name))
}

fn creator_of(history: &History, change: &Found) -> Option<String> {
    let query = Query { object: Some(change.id.clone()), ..Query::default() };
    let is_creation = |it: &Found| it.operation == Operation::Created;
    Some(newest(history, query, change.at.time + 1, &is_creation).ok()??.author?.user)
}

/// Whether the pod may keep state under the account. One that has ended or belongs to a Job is a
/// pipeline's step, and a changed `workload` is not the state of its own pods.
fn runs_program(pod: &Value, account: &str, workload: Option<&ObjectId>) -> bool {
    let is_excluded = |owner: &Value| {
        let [kind, name] = ["kind", "name"].map(|it| owner[it].as_str().unwrap_or_default());
        let (resource, name) = match kind {
            "ReplicaSet" => ("deployments", name.rsplit_once('-').map_or(name, |it| it.0)),
            "StatefulSet" => ("statefulsets", name),
            "DaemonSet" => ("daemonsets", name),
            _ => return kind == "Job",
        };
        workload.is_some_and(|it| it.resource == resource && it.name == name)
    };
    let phase = pod["status"]["phase"].as_str().unwrap_or_default();
    pod["spec"]["serviceAccountName"] == account
        && !matches!(phase, "Succeeded" | "Failed")
        && !pod["metadata"]["ownerReferences"].as_array().into_iter().flatten().any(is_excluded)
}

/// Whether such a pod existed just before `time`.
fn had_pod(history: &History, namespace: &str, time: u64, holds: impl Fn(&Value) -> bool) -> bool {
    let mut found = false;
    let mut visit = |Past { id, state, .. }: Past| {
        found = object_of(&id, &state).is_none_or(|it| holds(&it));
        !found
    };
    history.visit_at(&[PODS, namespace], None, time.saturating_sub(1), &mut visit).is_err() || found
}
