//! A three-way merge of the last applied, desired and live object.
//!
//! Lists are merged by their strategic merge keys; those of custom resources are replaced whole.

use kijabi_model::schema::{self, Field, Shape, Type};
use serde_json::{Map, Value, json};

use crate::api::{items, text};

/// The schema at one path in an object.
#[derive(Clone, Copy)]
pub(super) struct Schema {
    field: Option<&'static Field>,
    /// The type of the value, or of a list's items.
    structure: Option<&'static Type>,
}

impl Schema {
    pub(super) fn root(object: &Value) -> Self {
        let version = text(&object["apiVersion"]);
        let (group, version) = version.split_once('/').unwrap_or(("", version));
        let known = schema::type_of_kind(group, version, text(&object["kind"]));
        Self { field: None, structure: Some(known.unwrap_or_else(schema::custom_object)) }
    }

    fn below(self, name: &str) -> Self {
        let field = self.structure.and_then(|it| it.field(name));
        let structure = field.and_then(|it| match it.element.shape {
            Shape::Struct(found)
            | Shape::List(&schema::Element { shape: Shape::Struct(found), .. }) => {
                Some(found.get())
            }
            _ => None,
        });
        Self { field, structure }
    }

    fn merges_items(self) -> bool {
        self.field.is_some_and(|it| it.merge)
    }

    fn is_key(self, name: &str) -> bool {
        self.field.is_some_and(|it| it.merge_key == Some(name) || it.keys.contains(&name))
    }

    /// The merge keys of a list's items. Duplicates are numbered.
    fn identities(self, list: &Value) -> Vec<(String, usize)> {
        let mut counts = std::collections::BTreeMap::<String, usize>::new();
        let identify = |item: &Value| {
            let key = self.field.and_then(|it| it.merge_key).map_or(item, |key| &item[key]);
            let key = format!("{key}/{}", item["protocol"].as_str().unwrap_or("TCP"));
            let count = counts.entry(key.clone()).or_default();
            *count += 1;
            (key, *count)
        };
        items(list).iter().map(identify).collect()
    }

    /// The fields of a value without their content, which may be secret or large. Keys of lists stay.
    pub(super) fn outline(self, value: &Value) -> Value {
        match value {
            Value::Object(fields) => {
                let of = |(name, it): (&String, &Value)| {
                    (
                        name.clone(),
                        if self.is_key(name) { it.clone() } else { self.below(name).outline(it) },
                    )
                };
                fields.iter().filter(|it| !it.1.is_null()).map(of).collect()
            }
            Value::Array(all) if self.merges_items() => all
                .iter()
                .map(|it| if it.is_object() { self.outline(it) } else { it.clone() })
                .collect(),
            _ => 0.into(),
        }
    }

    /// `live` with `wanted` applied, and without the fields that only the outline `before` has.
    pub(super) fn merge(self, before: &Value, wanted: &Value, live: &Value) -> Value {
        match (wanted, live) {
            (Value::Object(wanted), Value::Object(live)) => {
                let mut merged = live.clone();
                merged.retain(|name, value| self.stays(name, before, wanted, value));
                for (name, value) in wanted.iter().filter(|it| !it.1.is_null()) {
                    let live = live.get(name).unwrap_or(&Value::Null);
                    merged.insert(name.clone(), self.below(name).merge(&before[name], value, live));
                }
                // A union, such as a Deployment's strategy, loses the defaults of its former choice.
                if self.field.is_some_and(|it| it.retain_keys) && merged != *live {
                    merged.retain(|name, _| wanted.contains_key(name));
                }
                merged.into()
            }
            (Value::Array(_), Value::Array(_)) if self.merges_items() => {
                self.merge_lists(before, wanted, live)
            }
            _ => wanted.clone(),
        }
    }

    /// Whether a live field is kept. A null does not delete, and a map keeps other managers' keys.
    fn stays(
        self,
        name: &str,
        before: &Value,
        wanted: &Map<String, Value>,
        live: &mut Value,
    ) -> bool {
        let field = self.below(name).field;
        match (wanted.get(name), &before[name]) {
            // The API server would restore serviceAccountName from this alias.
            (None, _)
                if name == "serviceAccount"
                    && field.is_some()
                    && !before["serviceAccountName"].is_null() =>
            {
                false
            }
            (Some(given), _) if !given.is_null() => true,
            (_, Value::Null) => true,
            // That is how a field manager owns a null.
            (Some(_), Value::Object(own)) if own.is_empty() => true,
            (_, Value::Object(own))
                if field.is_some_and(|it| matches!(it.element.shape, Shape::Map(_))) =>
            {
                live.as_object_mut().is_some_and(|all| {
                    all.retain(|key, _| !own.contains_key(key));
                    !all.is_empty()
                })
            }
            _ => false,
        }
    }

    /// Other managers' items keep their positions: reordering would restart pods.
    fn merge_lists(self, before: &Value, wanted: &Value, live: &Value) -> Value {
        let index = |list| {
            self.identities(list)
                .into_iter()
                .zip(items(list))
                .collect::<std::collections::BTreeMap<_, _>>()
        };
        let (old, new, present) = (index(before), index(wanted), index(live));
        let mut ours = self.identities(wanted).into_iter().map(|id| {
            let [before, live] =
                [&old, &present].map(|it| it.get(&id).copied().unwrap_or(&Value::Null));
            self.merge(before, new[&id], live)
        });
        let mut merged = Vec::new();
        for id in self.identities(live) {
            if new.contains_key(&id) {
                merged.extend(ours.next());
            } else if !old.contains_key(&id) {
                merged.push(present[&id].clone());
            }
        }
        merged.into_iter().chain(ours).collect()
    }
}

/// The outline of what a field manager owns.
pub(super) fn outline_of_managed(fields: &Value) -> Value {
    let (mut object, mut list) = (Map::new(), Vec::new());
    for (step, below) in fields.as_object().into_iter().flatten() {
        let below = outline_of_managed(below);
        match step.split_once(':') {
            Some(("f", name)) => drop(object.insert(name.to_owned(), below)),
            Some((_, key)) => list.push(match (serde_json::from_str(key), below) {
                (Ok(Value::Object(key)), Value::Object(rest)) => {
                    rest.into_iter().chain(key).collect()
                }
                (key, _) => key.unwrap_or_default(),
            }),
            None => {}
        }
    }
    if list.is_empty() { json!(object) } else { json!(list) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(before: &Value, wanted: &Value, live: &Value) -> Value {
        let root = Schema::root(&json!({"apiVersion": "v1", "kind": "Pod"}));
        let place = root.below("spec").below("containers");
        place.merge(&place.outline(before), wanted, live)
    }

    #[test]
    fn merge_prunes_removed_fields_and_keeps_those_of_other_writers() {
        let [a, b, other] = ["a", "b", "other"].map(|it| json!({"name": it, "value": "1"}));
        let before = json!({"env": [a, a, b], "livenessProbe": {"exec": {}}});
        let live = json!({"env": [other, a, a, b], "livenessProbe": {"exec": {}, "periodSeconds": 10}, "tty": true});
        assert_eq!(merged(&before, &before, &live), live);
        assert_eq!(
            merged(&before, &json!({"env": [b, a]}), &live),
            json!({"env": [other, b, a], "tty": true})
        );
    }

    #[test]
    fn ports_differ_by_protocol() {
        let [tcp, udp] = ["TCP", "UDP"].map(|it| json!({"containerPort": 53, "protocol": it}));
        let wanted = json!({"ports": [{"containerPort": 53}]});
        let both = json!({"ports": [udp, tcp]});
        let before = json!({"ports": [udp, {"containerPort": 53}]});
        assert_eq!(merged(&before, &wanted, &both), json!({"ports": [tcp]}));
    }

    #[test]
    fn managed_fields_become_an_outline() {
        let fields =
            json!({"f:env": {r#"k:{"name":"a"}"#: {".": {}, "f:name": {}, "f:value": {}}}});
        assert_eq!(outline_of_managed(&fields), json!({"env": [{"name": "a", "value": {}}]}));
    }

    #[test]
    fn a_null_or_removed_map_keeps_the_keys_of_other_writers() {
        let root = Schema::root(&json!({"apiVersion": "v1", "kind": "ConfigMap"}));
        let (null, live) = (json!({"data": null}), json!({"data": {"own": "1", "other": "2"}}));
        for before in [json!({}), json!({"data": {}})] {
            assert_eq!(root.merge(&before, &null, &live), live);
        }
        for wanted in [null, json!({})] {
            let merged = root.merge(&json!({"data": {"own": 0}}), &wanted, &live);
            assert_eq!(merged, json!({"data": {"other": "2"}}));
        }
    }
}
