//! Drops the fields of disabled feature gates on write, unless the stored object already uses them.

use std::collections::BTreeMap;
use std::sync::{LazyLock, OnceLock};

use kijabi_model::schema::{self, Shape, Type};
use kijabi_model::version::Level;
use serde_json::Value;

use super::{GATES, Gate, means};
use crate::kinds::look::{EditFields as _, Look as _};

/// A field that has a gate, or leads to one that has. Most writes visit only a few of them.
struct Branch {
    name: &'static str,
    is_collection: bool,
    gate: Option<&'static Gate>,
    below: Vec<Branch>,
}

fn branches(holder: &'static Type, above: &mut Vec<&'static str>) -> Vec<Branch> {
    static BY_FIELD: LazyLock<BTreeMap<&str, Vec<(&str, &Gate)>>> = LazyLock::new(|| {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for gate in GATES.iter() {
            for (holder, field) in gate.items.iter().filter_map(|it| it.rsplit_once('.')) {
                all.entry(field).or_default().push((holder, gate));
            }
        }
        all
    });
    if above.contains(&holder.name) {
        return Vec::new();
    }
    above.push(holder.name);
    let mut all: Vec<_> =
        holder.inlines.iter().flat_map(|it| branches(it.target.get(), above)).collect();
    for field in &holder.own {
        let (shape, is_collection) = match field.element.shape {
            Shape::List(item) | Shape::Map(item) => (item.shape, true),
            shape => (shape, false),
        };
        let below = if let Shape::Struct(inner) = shape {
            branches(inner.get(), above)
        } else {
            Vec::new()
        };
        let mut gates = BY_FIELD.get(field.name).into_iter().flatten();
        let gate = gates.find(|it| means(it.0, holder.name)).map(|it| it.1);
        if gate.is_some() || !below.is_empty() {
            all.push(Branch { name: field.name, is_collection, gate, below });
        }
    }
    above.pop();
    all
}

fn tree(kind: &'static Type) -> &'static [Branch] {
    static TREES: LazyLock<BTreeMap<&str, OnceLock<Vec<Branch>>>> = LazyLock::new(|| {
        schema::types().iter().filter(|it| it.kind).map(|it| (it.name, OnceLock::new())).collect()
    });
    TREES.get(kind.name).map_or(&[], |tree| tree.get_or_init(|| branches(kind, &mut Vec::new())))
}

/// Calls `found` with the gate of each field that is set.
fn visit(tree: &[Branch], holder: &Value, found: &mut dyn FnMut(&'static Gate)) {
    for branch in tree {
        let Some(value) = holder.get(branch.name) else { continue };
        if let Some(gate) = branch.gate {
            found(gate);
        }
        match value {
            Value::Array(items) => items.iter().for_each(|it| visit(&branch.below, it, found)),
            Value::Object(map) if branch.is_collection => {
                map.values().for_each(|it| visit(&branch.below, it, found));
            }
            _ => visit(&branch.below, value, found),
        }
    }
}

/// Removes a gate's fields, and records the name of one that was neither empty nor false.
fn remove(tree: &[Branch], holder: &mut Value, gate: &Gate, lost: &mut Option<&'static str>) {
    for branch in tree {
        let Some(value) = holder.get_mut(branch.name) else { continue };
        let was_empty = value.as_object().is_some_and(serde_json::Map::is_empty);
        if branch.gate.is_some_and(|own| std::ptr::eq(own, gate)) {
            if !was_empty && value.as_bool() != Some(false) {
                *lost = Some(branch.name);
            }
            holder.drop_field(branch.name);
            continue;
        }
        match value {
            Value::Array(items) => {
                for it in items {
                    remove(&branch.below, it, gate, lost);
                }
            }
            Value::Object(map) if branch.is_collection => {
                map.values_mut().for_each(|it| remove(&branch.below, it, gate, lost));
            }
            _ => remove(&branch.below, value, gate, lost),
        }
        if branch.name == "lifecycle" && !was_empty && holder.size(branch.name) == 0 {
            holder.drop_field(branch.name);
        }
    }
}

/// The lowest API level that enables all the supported gated fields that `object` uses.
pub fn level_needed(kind: &'static Type, object: &Value) -> Level {
    let mut needed = Level::OLDEST;
    visit(tree(kind), object, &mut |gate| needed = needed.max(gate.since.unwrap_or(needed)));
    needed
}

// Differs from Kubernetes: the client is warned of a dropped field.
/// Drops the fields of gates that are off, and returns the warnings. `old` is null for a new object.
pub fn drop_fields(
    kind: &'static Type,
    object: &mut Value,
    old: &Value,
    level: Level,
) -> Vec<String> {
    let (tree, mut off) = (tree(kind), BTreeMap::new());
    visit(tree, object, &mut |gate| {
        if !gate.is_on(level) {
            off.insert((gate.name, gate.since), gate);
        }
    });
    if !off.is_empty() {
        visit(tree, old, &mut |gate| {
            off.remove(&(gate.name, gate.since));
        });
    }
    let warnings = off.into_values().filter_map(|gate| {
        let mut lost = None;
        remove(tree, object, gate, &mut lost);
        let why = match gate.since {
            Some(since) => format!("it needs API level {since}, and the cluster is at {level}"),
            None => format!("the feature gate {} is off", gate.name),
        };
        Some(format!("field {:?} was dropped: {why}", lost?))
    });
    warnings.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::catalogue::by_kind;

    #[test]
    fn a_disabled_field_stays_only_where_it_is_in_use() {
        let kind = by_kind("apps", "v1", "Deployment").unwrap();
        let with = |container| json!({"spec": {"template": {"spec": {"containers": [container]}}}});
        let (set, unset) = (with(json!({"lifecycle": {"stopSignal": "SIGINT"}})), with(json!({})));
        for (old, wanted) in [(&Value::Null, &unset), (&unset, &unset), (&set, &set)] {
            let mut object = set.clone();
            drop_fields(kind.schema_type(), &mut object, old, Level::CURRENT);
            assert_eq!(object, *wanted);
        }
    }

    #[test]
    fn a_field_waits_for_its_level() {
        let kind = by_kind("resource.k8s.io", "v1", "ResourceSlice").unwrap().schema_type();
        let with = |capacity| json!({"spec": {"devices": [{"capacity": {"c": capacity}}]}});
        let set = with(json!({"requestPolicy": {"default": "1"}}));
        assert_eq!(level_needed(kind, &set), Level::new(37));
        for (level, wanted, warnings) in [(37, set.clone(), 0), (36, with(json!({})), 1)] {
            let mut object = set.clone();
            assert_eq!(
                drop_fields(kind, &mut object, &Value::Null, Level::new(level)).len(),
                warnings
            );
            assert_eq!(object, wanted);
        }
    }
}
