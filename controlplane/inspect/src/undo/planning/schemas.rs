//! Finds the fields that are pruned from custom resources when their CRD's schema changes.

use std::collections::BTreeMap;

use kijabi_model::look::Look as _;
use serde_json::Value;

use super::Planner;
use crate::history_api::Filter;
use crate::objects::abbreviated_list;
use crate::resources::{Resource, Target};

/// JSON pointers to the fields that the CRD `from` keeps and `to` prunes, ignoring defaults and status.
fn dropped(object: &Value, from: &Value, to: &Value) -> Vec<String> {
    let version = object.text("apiVersion").rsplit('/').next().unwrap_or_default();
    let schemas = [from, to].map(|definition| {
        let found = definition["spec"].list("versions").iter().find(|it| it["name"] == version);
        found.map(|it| &it["schema"]["openAPIV3Schema"])
    });
    let mut found = Vec::new();
    if let [Some(from), Some(to)] = schemas {
        walk(object, [from, to], "", &mut found);
    }
    found
}

fn walk(value: &Value, schemas: [&Value; 2], path: &str, found: &mut Vec<String>) {
    let [from, to] = schemas;
    if from == to {
        return;
    }
    for (index, item) in
        value.as_array().into_iter().flatten().enumerate().filter(|_| to.has("items"))
    {
        walk(item, [&from["items"], &to["items"]], &format!("{path}/{index}"), found);
    }
    for (key, field) in value.as_object().into_iter().flatten() {
        if path.is_empty() && ["apiVersion", "kind", "metadata", "status"].contains(&key.as_str()) {
            continue;
        }
        let path = format!("{path}/{}", key.replace('~', "~0").replace('/', "~1"));
        let [old, new] =
            schemas.map(|it| it["properties"].get(key).unwrap_or(&it["additionalProperties"]));
        if new.is_object() {
            walk(field, [old, new], &path, found);
        } else if new.is_null()
            && !to.flag("x-kubernetes-preserve-unknown-fields")
            && old["default"] != *field
        {
            found.push(path);
        }
    }
}

/// Converts an object that was stored in a version that is no longer served, unless that takes a webhook.
pub(super) fn use_served_version(object: &mut Value, definition: &Value) {
    let spec = &definition["spec"];
    let served = || spec.list("versions").iter().filter(|it| it.flag("served"));
    let name = |version: &Value| format!("{}/{}", spec.text("group"), version.text("name"));
    if spec["conversion"]["strategy"] != "Webhook"
        && served().all(|it| object["apiVersion"] != name(it))
        && let Some(version) = served().max_by_key(|it| it.flag("storage"))
    {
        object["apiVersion"] = name(version).into();
    }
}

impl Planner<'_> {
    /// Whether the CRD must be kept, because objects use fields that `wanted` lacks.
    pub(super) fn is_schema_in_use(
        &mut self,
        target: &Target,
        current: &Value,
        wanted: &Value,
    ) -> anyhow::Result<bool> {
        if current["spec"]["versions"] == wanted["spec"]["versions"] {
            return Ok(false);
        }
        let (resource, mut fields) = (Resource::defined_by(current), Vec::new());
        let objects = match self.view.list(&resource.target("", "").path()) {
            // The change being undone may be why they are not served.
            Err(error) if crate::session::code_of(&error) != Some(403) => {
                self.plan.notes.push(format!("objects lose any field that the earlier schema of {target} lacks; they cannot be read: {error}"));
                return Ok(false);
            }
            objects => objects?,
        };
        for object in objects {
            let name = resource.locate(object).in_full();
            fields.extend(
                dropped(object, current, wanted).iter().map(|it| format!("{it} of {name}")),
            );
        }
        if !fields.is_empty() {
            self.plan.unresolved(format!(
                "{target} stays, because its earlier schema lacks {}. Once no object has such fields: {}",
 abbreviated_list(&fields), self.plan.resume_command
            ));
        }
        Ok(!fields.is_empty())
    }

    /// Reports the objects that lost fields because they were written under the `bad` CRD.
    pub(super) fn name_pruned_objects(&mut self, good: &Value, bad: &Value) -> anyhow::Result<()> {
        if good["spec"]["versions"] == bad["spec"]["versions"] {
            return Ok(());
        }
        let (resource, mut states) = (Resource::defined_by(good), BTreeMap::new());
        let filter =
            Filter { resource: resource.id(), since: Some(self.time), ..Filter::default() };
        for change in &self.view.history(filter)?.changes {
            states.entry((&change.namespace, &change.name)).or_insert([&change.before, &None])[1] =
                &change.after;
        }
        for ((namespace, name), sides) in states {
            let [Some(then), Some(now)] = sides else { continue };
            let mut lost = dropped(then, good, bad);
            lost.retain(|it| now.pointer(it).is_none());
            if !lost.is_empty() {
                let target = resource.target(namespace, name);
                let command = target.command_for(self.time);
                self.plan.unresolved(format!(
                    "{target} has lost {} under that schema: {command}",
                    abbreviated_list(&lost)
                ));
            }
        }
        Ok(())
    }
}
