//! Finds the existing dependents of what a plan restores or deletes, and keeps them from the
//! garbage collector.

use std::collections::BTreeSet;

use futures::{StreamExt as _, stream};
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::ownership::{self, Uids, links};
use super::plan::{Plan, is_left_out, unique};
use crate::limits;
use crate::objects::{self, meta};
use crate::resources::{Catalog, Target};
use crate::session::{Session, code_of};

/// The metadata of every object that may be a dependent.
#[derive(Default)]
pub(super) struct Inventory {
    pub(super) objects: Vec<(Target, Value)>,
    /// The resources that could not be listed.
    pub(super) unlisted: Vec<String>,
}

impl Inventory {
    /// For owners in these namespaces; an empty name stands for a cluster-scoped owner.
    pub(super) async fn of(
        session: &Session,
        catalog: &Catalog,
        namespaces: &BTreeSet<String>,
    ) -> anyhow::Result<Self> {
        let mut collections = Vec::new();
        for resource in catalog.stored().into_iter().filter(|it| !is_left_out(&it.id())) {
            if namespaces.contains("") || namespaces.len() > limits::NAMESPACES_READ_SINGLY {
                collections.push(resource.target("", ""));
            } else if resource.namespaced {
                collections.extend(namespaces.iter().map(|name| resource.target(name, "")));
            }
        }
        let read = async |all: Target| (session.list_metadata(&all.path()).await, all.resource);
        let mut lists = stream::iter(collections).map(read).buffered(limits::EXAMINED_AT_ONCE);
        let mut found = Self::default();
        while let Some((items, resource)) = lists.next().await {
            match items {
                Ok(items) => found.objects.extend(items.into_iter().map(|mut it| {
                    it["metadata"]["managedFields"].take();
                    (resource.target(meta(&it, "namespace"), meta(&it, "name")), it)
                })),
                Err(error) => match code_of(&error) {
                    Some(404) => {}
                    Some(_) => found.unlisted.push(resource.id()),
                    None => return Err(error),
                },
            }
        }
        Ok(found)
    }
}

impl Plan {
    /// Adds the detaching and attaching of dependents. Pure.
    pub(super) fn keep_dependents(&mut self, inventory: &Inventory) {
        let all = &inventory.objects;
        let created = self.writes.iter().filter(|it| it.current.is_none());
        let created: Uids = created.map(|it| meta(&it.earlier, "uid").into()).collect();
        // While a claim is being deleted, it waits for the pods of deleted workloads to go.
        let owners = if self.hanging.is_empty() { &created } else { &self.leaving };
        self.detachments.extend(links(all, owners, ownership::references));
        unique(&mut self.detachments, |it| it.uid.clone() + it.owner.text("uid"));
        self.detachments.retain(|link| self.hanging.iter().all(|it| it.1 != link.uid));
        if !inventory.unlisted.is_empty() && !self.leaving.is_empty() && !self.releases.is_empty() {
            self.orphans_the_rest = true;
            let names = objects::some_of(&inventory.unlisted);
            self.notes.push(format!(
                "any dependents among {names}, which cannot be listed, stay without an owner"
            ));
        }
        if !self.hanging.is_empty() {
            return;
        }
        let detached = links(all, &(&self.deleted | &created), ownership::detached_references);
        for link in detached.into_iter().chain(self.detachments.clone()) {
            let is_successor = |(it, _): &(Target, Value)| {
                it.name == link.owner.text("name")
                    && it.resource.kind == link.owner.text("kind")
                    && ["", &link.target.namespace].contains(&it.namespace.as_str())
            };
            if created.contains(link.owner.text("uid")) || all.iter().any(is_successor) {
                self.with_status.insert(link.owner.text("uid").into());
                self.attachments.push(link);
            } else {
                self.leave(format!(
                    "{} stays without its owner {}",
                    link.target,
                    objects::referred(&link.owner)
                ));
            }
        }
    }

    /// Names what the garbage collector deletes after each removal, or drops the removal. Pure.
    pub(super) fn limit_removals(&mut self, inventory: &Inventory) {
        let named: Uids = self.removals.iter().map(|it| meta(&it.1, "uid").into()).collect();
        for (target, object) in std::mem::take(&mut self.removals) {
            let mut others = ownership::descendants(&inventory.objects, meta(&object, "uid"));
            others.retain(|it| !named.contains(meta(&it.1, "uid")));
            if let Some((kept, _)) =
                others.iter().find(|it| !ownership::is_disposable(&it.0, &it.1))
            {
                self.leave(format!("{target} is new, but stays: {kept} would be deleted with it"));
                continue;
            }
            if !others.is_empty() {
                let names: Vec<_> = others.iter().map(|it| it.0.to_string()).collect();
                self.notes.push(format!("deleted with {target}: {}", names.join(", ")));
            }
            self.removals.push((target, object));
        }
    }
}
