//! Finds the live dependents of objects that a plan restores or deletes, and protects them from
//! garbage collection.

use std::collections::BTreeSet;

use kijabi_model::look::Look as _;
use serde_json::Value;

use super::facts::View;
use super::ownership::{self, Uids, links};
use super::plan::{Plan, is_left_out, names, unique};
use crate::limits;
use crate::objects::{self, meta};
use crate::resources::{Catalog, Target};
use crate::session::code_of;

/// The metadata of every object that may be a dependent.
#[derive(Default)]
pub(crate) struct Inventory {
    pub(crate) objects: Vec<(Target, Value)>,
    /// The kinds that were listed.
    pub(crate) kinds: BTreeSet<String>,
    /// The resources that could not be listed.
    pub(crate) unlisted: Vec<String>,
}

impl Inventory {
    /// The owners that are gone or being deleted, apart from `spared`, and their dependents.
    fn doomed(&self, spared: &Uids) -> Uids {
        let alive = self.objects.iter().filter(|it| !objects::is_terminating(&it.1));
        let alive: BTreeSet<_> = alive.map(|it| meta(&it.1, "uid")).collect();
        let references =
            self.objects.iter().flat_map(|it| it.1["metadata"].list("ownerReferences"));
        let gone = references
            .filter(|it| self.kinds.contains(it.text("kind")))
            .map(|it| it.text("uid"))
            .filter(|uid| !alive.contains(uid) && !spared.contains(*uid));
        let dependents = ownership::descendants(&self.objects, gone.clone());
        gone.chain(dependents.into_iter().map(|it| meta(&it.1, "uid")))
            .filter(|uid| !spared.contains(*uid))
            .map(str::to_owned)
            .collect()
    }

    /// For owners in these namespaces; an empty name stands for a cluster-scoped owner.
    pub(crate) fn of(view: View<'_>, catalog: &Catalog, namespaces: &BTreeSet<String>) -> Self {
        let mut collections = Vec::new();
        for resource in catalog.stored().into_iter().filter(|it| !is_left_out(&it.id())) {
            if namespaces.contains("") || namespaces.len() > limits::NAMESPACES_READ_SINGLY {
                collections.push(resource.target("", ""));
            } else if resource.namespaced {
                collections.extend(namespaces.iter().map(|name| resource.target(name, "")));
            }
        }
        Self::read(view, collections)
    }

    pub(super) fn read(view: View<'_>, collections: Vec<Target>) -> Self {
        let mut found = Self::default();
        for all in collections {
            let located = |it: &Value| (all.resource.locate(it), it.clone());
            match view.metadata(&all.path()) {
                Ok(items) => {
                    found.objects.extend(items.iter().map(located));
                    found.kinds.insert(all.resource.kind.clone());
                }
                Err(error) if code_of(&error) == Some(404) => {}
                Err(_) => found.unlisted.push(all.resource.id()),
            }
        }
        found
    }
}

impl Plan {
    /// Adds the detaching and attaching of dependents.
    pub(crate) fn keep_dependents(&mut self, inventory: &Inventory) {
        let all = &inventory.objects;
        let created = self.created();
        let owners = &(&created | &self.leaving);
        self.doomed = inventory.doomed(owners);
        self.detachments.extend(links(all, owners, ownership::references));
        unique(&mut self.detachments, |it| it.uid.clone() + it.owner.text("uid"));
        self.detachments.retain(|link| self.terminating.iter().all(|it| it.1 != link.uid));
        if !inventory.unlisted.is_empty() && !self.leaving.is_empty() && !self.releases.is_empty() {
            self.orphans_the_rest = true;
            let names = objects::abbreviated_list(&inventory.unlisted);
            self.notes.push(format!(
                "any dependents among {names}, which cannot be listed, stay without an owner"
            ));
        }
        let detached = links(all, &(&self.deleted | &created), ownership::detached_references);
        for link in detached.into_iter().chain(self.detachments.clone()) {
            let is_successor = |(it, _): &(Target, Value)| {
                it.name == link.owner.text("name")
                    && it.resource.kind == link.owner.text("kind")
                    && ["", &link.target.namespace].contains(&it.namespace.as_str())
            };
            let is_last = self.terminating.is_empty();
            if created.contains(link.owner.text("uid")) || is_last && all.iter().any(is_successor) {
                self.with_status.insert(link.owner.text("uid").into());
                self.attachments.push(link);
            } else if is_last {
                let owner = objects::referred(&link.owner);
                self.leave(format!("{} stays without its owner {owner}", link.target));
            }
        }
    }

    /// Names what the garbage collector deletes after each removal, or drops the removal.
    pub(crate) fn limit_removals(&mut self, inventory: &Inventory) {
        let named: Uids = self.removals.iter().map(|it| meta(&it.1, "uid").into()).collect();
        let (count, mut notes) = (self.removals.len(), Vec::new());
        for (target, object) in std::mem::take(&mut self.removals) {
            let is_replaced = self.writes.iter().any(|it| it.target.path() == target.path());
            let mut others = ownership::descendants(&inventory.objects, [meta(&object, "uid")]);
            others.retain(|it| !named.contains(meta(&it.1, "uid")));
            if let Some((kept, _)) =
                others.iter().find(|it| !ownership::is_disposable(&it.0, &it.1))
            {
                let why = format!("{kept} would be deleted with it");
                if is_replaced {
                    self.writes.retain(|it| it.target.path() != target.path());
                    self.notes.retain(|it| !it.starts_with(&format!("{target} ")));
                    self.unresolved(format!(
                        "{target} is new, but stays: {why}. Remove that reference, then: {}",
                        self.resume_command
                    ));
                    self.kept.push((target, object));
                } else {
                    self.keep(target, object, &why);
                }
            } else if let Some(user) =
                self.kept.iter().find(|it| !is_replaced && names(&it.1, &target))
            {
                let why = format!("{} names it", user.0);
                self.keep(target, object, &why);
            } else {
                if !others.is_empty() {
                    let names: Vec<_> = others.iter().map(|it| it.0.to_string()).collect();
                    notes.push(format!("deleted with {target}: {}", names.join(", ")));
                }
                self.removals.push((target, object));
            }
        }
        // A kept object may need others, or be their dependent.
        if self.removals.len() < count {
            return self.limit_removals(inventory);
        }
        self.notes.extend(notes);
        for (uid, note) in std::mem::take(&mut self.undeleted) {
            let others = ownership::descendants(&inventory.objects, [uid.as_str()]);
            let is_safe = others.iter().all(|it| ownership::is_disposable(&it.0, &it.1));
            self.unresolved(note + if is_safe { "" } else { " --cascade=orphan" });
        }
        if !self.removals.is_empty() && !inventory.unlisted.is_empty() {
            let names = objects::abbreviated_list(&inventory.unlisted);
            self.notes.push(format!("any dependents among {names}, which cannot be listed, are deleted with their owners"));
        }
    }
}
