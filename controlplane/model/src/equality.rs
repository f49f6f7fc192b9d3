//! Semantic equality of objects, like Kubernetes' `equality.Semantic.DeepEqual`.
//!
//! JSON alone cannot decide it: `selector: {}` selects every pod and no selector selects none,
//! because the field is a pointer, while `nodeSelector: {}` is an empty map and so the same as
//! none.

use serde_json::Value;

use crate::look::{Look, bump_generation_if, same};
use crate::quantity::Quantity;
use crate::schema::{self, Element, Shape, Type};

/// Whether an update changes the field at a dotted `path`, such as `spec.template`.
pub fn changed(object: &Value, old: &Value, path: &str) -> bool {
    let new = path.split('.').fold(object, Look::get_or_null);
    let before = path.split('.').fold(old, Look::get_or_null);
    !same_at(object, path, new, before)
}

/// Whether two values for the field at `path` of `object`'s kind are equal. `*` is a list's item.
pub fn same_at(object: &Value, path: &str, left: &Value, right: &Value) -> bool {
    left == right
        || match element_at(object, path) {
            Some(element) => same_element(element, left, right),
            None => same(left, right),
        }
}

/// Adds one to the generation if the field at the dotted `path` changed, else keeps the old one.
pub fn bump_generation_for(path: &str, object: &mut Value, old: &Value) {
    bump_generation_if(changed(object, old, path), object, old);
}

fn element_at(object: &Value, path: &str) -> Option<&'static Element> {
    let api_version = object.text("apiVersion");
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let root = schema::type_of_kind(group, version, object.text("kind"))?;
    let mut steps = path.split('.');
    let first = &root.field(steps.next()?)?.element;
    steps.try_fold(first, |element, step| match element.shape {
        Shape::Struct(target) => target.get().field(step).map(|field| &field.element),
        Shape::List(item) if step == "*" => Some(item),
        _ => None,
    })
}

fn same_element(element: &Element, left: &Value, right: &Value) -> bool {
    if element.pointer && left.is_null() != right.is_null() {
        return false;
    }
    match element.shape {
        Shape::Struct(target) => same_structure(target.get(), left, right),
        Shape::List(item) => {
            let [left, right] =
                [left, right].map(|list| list.as_array().map_or(&[][..], Vec::as_slice));
            left.len() == right.len()
                && left.iter().zip(right).all(|(a, b)| same_element(item, a, b))
        }
        Shape::Map(item) => {
            let size = |map: &Value| map.as_object().map_or(0, serde_json::Map::len);
            let mut entries = left.as_object().into_iter().flatten();
            size(left) == size(right)
                && entries.all(|(key, a)| right.get(key).is_some_and(|b| same_element(item, a, b)))
        }
        Shape::Quantity => {
            left == right
                || Quantity::from_json(left).is_some_and(|a| Some(a) == Quantity::from_json(right))
        }
        Shape::String | Shape::Bytes => left.as_str().unwrap_or("") == right.as_str().unwrap_or(""),
        Shape::Int32 | Shape::Int64 => left.as_i64().unwrap_or(0) == right.as_i64().unwrap_or(0),
        Shape::Bool => left.as_bool().unwrap_or(false) == right.as_bool().unwrap_or(false),
        _ => left == right,
    }
}

fn same_structure(target: &Type, left: &Value, right: &Value) -> bool {
    target.fields.iter().all(|field| {
        let (left, right) = (left.get_or_null(field.name), right.get_or_null(field.name));
        left == right || same_element(&field.element, left, right)
    })
}

/// Equal as JSON: `1` and `1.0` are the same number.
pub(crate) fn json_equal(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) if a.is_f64() || b.is_f64() => {
            a.as_f64() == b.as_f64()
        }
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| json_equal(a, b))
        }
        (Value::Object(a), Value::Object(b)) => {
            a.len() == b.len()
                && a.iter().all(|(key, a)| b.get(key).is_some_and(|b| json_equal(a, b)))
        }
        _ => a == b,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn integers_are_compared_exactly() {
        assert!(json_equal(&json!(1), &json!(1.0)));
        assert!(!json_equal(&json!(i64::MAX), &json!(i64::MAX - 1)));
    }

    #[test]
    fn an_empty_structure_is_a_value_and_an_empty_map_is_none() {
        let memory =
            |size: &str| json!({"containers": [{"resources": {"limits": {"memory": size}}}]});
        let peer = |peer: Value| json!({"ingress": [{"from": [peer]}]});
        let version = |subresources: Value| json!({"versions": [{"subresources": subresources}]});
        let (policy, definition) = ("networking.k8s.io/v1", "apiextensions.k8s.io/v1");
        for (api_version, kind, new, old, wanted) in [
            ("policy/v1", "PodDisruptionBudget", json!({"selector": {}}), json!({}), true),
            ("v1", "Service", json!({"selector": {}}), json!({}), false),
            ("v1", "Pod", json!({"nodeSelector": {}, "volumes": []}), json!({}), false),
            ("v1", "Pod", json!({"affinity": {}}), json!({}), true),
            ("v1", "Pod", json!({"hostPID": false}), json!({}), false),
            ("v1", "Pod", json!({"hostUsers": false}), json!({}), true),
            (
                "v1",
                "Pod",
                json!({"nodeSelector": {"a": ""}}),
                json!({"nodeSelector": {"b": ""}}),
                true,
            ),
            ("v1", "Pod", memory("1Ki"), memory("1024"), false),
            ("v1", "Pod", memory("1Ki"), memory("1k"), true),
            (policy, "NetworkPolicy", json!({"podSelector": {}}), json!({}), false),
            (policy, "NetworkPolicy", peer(json!({"podSelector": {}})), peer(json!({})), true),
            (
                definition,
                "CustomResourceDefinition",
                version(json!({"status": {}})),
                version(json!({})),
                true,
            ),
        ] {
            let of = |spec: &Value| json!({"apiVersion": api_version, "kind": kind, "spec": spec});
            assert_eq!(changed(&of(&new), &of(&old), "spec"), wanted, "{kind} {new}");
            assert_eq!(changed(&of(&old), &of(&new), "spec"), wanted, "{kind} {old}");
        }
    }
}
