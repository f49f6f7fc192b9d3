//! Orders a plan's steps, and defines the dependencies between them.

use std::collections::BTreeSet;

use kijabi_model::look::Look as _;
use serde_json::Value;

use super::allocations::conflicts_with;
use super::ownership::Link;
use super::plan::{AUTOSCALERS, Plan, Write, blocks_admission, names, unique};
use super::volumes::{Rescue, mounts};
use crate::resources::{CLAIMS, Target};
use crate::{objects, trash};

#[derive(Clone, Copy)]
pub(crate) enum Step<'a> {
    Rescue(&'a Rescue),
    Detach(&'a Link),
    Release(&'a (Target, Value)),
    Write(&'a Write),
    Attach(&'a Link),
    Revive(&'a (Target, trash::Item)),
    Adopt(&'a Write),
    Remove(&'a (Target, Value)),
}

impl<'a> Step<'a> {
    pub(crate) fn target(self) -> &'a Target {
        match self {
            Self::Rescue(it) => &it.target,
            Self::Detach(it) | Self::Attach(it) => &it.target,
            Self::Write(it) | Self::Adopt(it) => &it.target,
            Self::Release((it, _)) | Self::Revive((it, _)) | Self::Remove((it, _)) => it,
        }
    }

    /// Whether an object may be in use for as long as this step is not done.
    fn relies_on(self, (target, object): &(Target, Value)) -> bool {
        let serves = object["spec"].has("template") && target.scope() == self.target().scope();
        match self {
            Self::Write(Write { current: Some(now), .. }) | Self::Remove((_, now)) => {
                names(now, target)
                    || serves && self.target().is("services")
                    || objects::controller(object)
                        .is_some_and(|it| it["uid"] == now["metadata"]["uid"])
            }
            // It may be the same workload under a new name.
            Self::Write(missing) => serves && missing.earlier["spec"].has("template"),
            _ => false,
        }
    }

    /// Whether it is unsafe or futile while an earlier step is not done.
    pub(crate) fn needs(self, stuck: Self, plan: &'a Plan) -> bool {
        let is_near = ["", self.target().scope()].contains(&stuck.target().scope());
        let is = |write: &Write, owner: &Value| write.earlier["metadata"]["uid"] == owner["uid"];
        match (stuck, self) {
            (_, Self::Rescue(_)) => false,
            (Self::Rescue(_), _) => true,
            (Self::Detach(_), _) => is_near,
            (_, Self::Remove(old)) => {
                let mut successors = plan.writes.iter().filter(|it| conflicts_with(old, it));
                stuck.relies_on(old) || successors.any(|it| Self::Write(it).needs(stuck, plan))
            }
            (Self::Remove(old), Self::Write(new)) => conflicts_with(old, new),
            (Self::Write(owner), Self::Attach(link)) => is(owner, &link.owner),
            (Self::Write(other), Self::Adopt(write)) => {
                let own = &write.earlier["metadata"];
                is(other, own) || own.list("ownerReferences").iter().any(|it| is(other, it))
            }
            (Self::Write(it), _) => {
                it.current.is_none()
                    && it.is_prerequisite()
                    && (is_near || blocks_admission(self.target()))
            }
            _ => false,
        }
    }
}

impl Plan {
    pub(crate) fn steps(&self) -> Vec<Step<'_>> {
        let mut removals = Vec::from_iter(&self.removals);
        let mut steps: Vec<_> = self.rescues.iter().map(Step::Rescue).collect();
        steps.extend(self.detachments.iter().map(Step::Detach));
        steps.extend(self.releases.iter().map(Step::Release));
        let first = removals.extract_if(.., |it| blocks_admission(&it.0) || it.0.is(AUTOSCALERS));
        steps.extend(first.map(Step::Remove));
        for write in &self.writes {
            let replaced = removals.extract_if(.., |it| conflicts_with(it, write));
            steps.extend(replaced.map(Step::Remove).chain([Step::Write(write)]));
        }
        steps.extend(self.attachments.iter().map(Step::Attach));
        steps.extend(self.from_trash.iter().map(Step::Revive));
        let mut orphans: Vec<_> = self.writes.iter().filter(|it| it.awaits_owners()).collect();
        orphans.sort_by_key(|it| it.target.is(CLAIMS));
        steps.extend(orphans.into_iter().map(Step::Adopt));
        steps.extend(removals.into_iter().map(Step::Remove));
        steps
    }

    /// Whether completing a deletion would garbage-collect a dependent.
    pub(crate) fn has_attached_dependents(&self) -> bool {
        self.detachments.iter().any(|it| self.leaving.contains(it.owner.text("uid")))
    }

    /// Leaves the namespaces in which a deletion is in progress to a later plan.
    pub(super) fn postpone(&mut self) {
        if self.terminating.is_empty() {
            return;
        }
        self.summary.push_str(", step 1 of 2");
        // A claim goes with the pods of a workload that was deleted, too.
        let uses =
            |it: &Write| self.terminating.iter().any(|held| mounts(&it.earlier, &held.0.name));
        self.waits |= self.writes.iter().any(|it| uses(it) || it.is_custom());
        let ending = self.terminating.iter().filter(|it| self.waits || !it.0.is(CLAIMS));
        let held: BTreeSet<_> = ending.map(|it| it.0.scope()).collect();
        // A refusal for lost data must not delay the rescues.
        let holds_all =
            held.contains("") || !self.emptied.is_empty() || !self.needed_secrets().is_empty();
        let is_free = |place: &str| !holds_all && !held.contains(place);
        self.writes.retain(|it| is_free(it.target.scope()) && !blocks_admission(&it.target));
        self.from_trash.retain(|it| is_free(&it.1.namespace));
        self.removals.retain(|it| is_free(it.0.scope()) && !it.0.scope().is_empty());
        if !holds_all && self.refusal.is_none() && !self.restarts.is_empty() {
            self.removals.append(&mut self.restarts);
            unique(&mut self.removals, |it| it.0.path());
        }
        self.emptied.clear();
        if !self.writes.is_empty() && (!self.releases.is_empty() || self.refusal.is_some()) {
            self.notes.push("a restored operator may act on a finalizer that stays".into());
        }
    }
}
