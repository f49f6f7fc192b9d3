//! Tests of custom resources as clients see them.

use std::sync::Arc;

use serde_json::{Value, json};

use crate::definition;
use crate::kind::Kind;
use crate::kinds::customresourcedefinition::{CustomResourceDefinition, status};

fn widgets(schema: Value) -> Value {
    json!({
        "metadata": {"name": "widgets.example.com", "uid": "u"},
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": {"plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList"},
            "versions": [{
                "name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": schema},
                "subresources": {"status": {}, "scale": {
                    "specReplicasPath": ".spec.size", "statusReplicasPath": ".status.replicas"}},
                "additionalPrinterColumns": [{"name": "Size", "type": "integer", "jsonPath": ".spec.size"}],
                "selectableFields": [{"jsonPath": ".spec.mode"}],
            }],
        },
    })
}

fn served(mut definition: Value) -> Vec<Arc<Kind>> {
    crate::strategy::Strategy::default(&CustomResourceDefinition, &mut definition);
    status::settle(std::slice::from_mut(&mut definition), jiff::Timestamp::UNIX_EPOCH);
    definition::kinds(&definition).unwrap()
}

/// The schema of the recorded responses, without its CEL rule.
fn widget() -> Arc<Kind> {
    let schema = json!({"type": "object", "properties": {
        "spec": {"type": "object", "required": ["size"], "properties": {
            "size": {"type": "integer", "minimum": 1, "maximum": 10},
            "mode": {"type": "string", "enum": ["a", "b"], "default": "a"},
            "tags": {"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"},
            "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}},
        "status": {"type": "object", "properties": {"replicas": {"type": "integer"}}}}});
    served(widgets(schema)).remove(0)
}

fn object(spec: Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "a"}, "spec": spec})
}

fn errors(kind: &Kind, spec: Value) -> Vec<String> {
    let mut object = object(spec);
    kind.rules().default(&mut object);
    kind.rules().validate_create(&object).iter().map(ToString::to_string).collect()
}

#[test]
fn unknown_fields_are_pruned_and_defaults_applied() {
    let kind = widget();
    let mut object = object(json!({"size": 3, "junk": 1, "mode": null, "free": {"x": {"y": 1}}}));
    let gone = kind.custom.as_ref().unwrap().prune(&mut object);
    assert_eq!(gone, ["unknown field \"spec.junk\""]);
    kind.rules().default(&mut object);
    assert_eq!(object["spec"], json!({"size": 3, "mode": "a", "free": {"x": {"y": 1}}}));
    assert_eq!(object["metadata"]["name"], "a");
}

#[test]
fn a_read_has_the_defaults_of_the_stored_version() {
    let schema = |a: Value, b: Value| json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {"a": a, "b": b}}}});
    let (plain, defaulted) = (json!({"type": "integer"}), json!({"type": "integer", "default": 3}));
    let mut definition = widgets(schema(defaulted.clone(), plain.clone()));
    let second = json!({"name": "v2", "served": true, "storage": false,
        "schema": {"openAPIV3Schema": schema(plain, defaulted)}});
    definition["spec"]["versions"].as_array_mut().unwrap().push(second);
    for kind in served(definition) {
        let mut object = object(json!({}));
        kind.rules().to_served(&mut object);
        assert_eq!(object["spec"], json!({"a": 3}), "{}", kind.api_version());
    }
}

#[test]
fn invalid_values_get_the_recorded_messages() {
    let kind = widget();
    for (spec, wanted) in [
        (
            json!({"size": 11}),
            vec![
                "spec.size: Invalid value: 11: spec.size in body should be less than or equal to 10",
            ],
        ),
        (json!({}), vec!["spec.size: Required value"]),
        (
            json!({"size": 1, "mode": "z"}),
            vec!["spec.mode: Unsupported value: \"z\": supported values: \"a\", \"b\""],
        ),
        (
            json!({"size": "x"}),
            vec![
                "spec.size: Invalid value: \"string\": spec.size in body must be of type integer: \"string\"",
                ".spec.size: Invalid value: 0: .spec.size accessor error: x is of the type string, expected int64",
            ],
        ),
        (json!({"size": 1, "tags": ["a", "a"]}), vec!["spec.tags[1]: Duplicate value: \"a\""]),
        (json!({"size": 1, "tags": ["a", "b"]}), vec![]),
    ] {
        assert_eq!(errors(&kind, spec.clone()), wanted, "{spec}");
    }
}

#[test]
fn validation_ratchets_unchanged_fields() {
    let kind = widget();
    let old = object(json!({"size": 99, "mode": "a"}));
    let mut new = old.clone();
    new["spec"]["mode"] = "b".into();
    assert_eq!(kind.rules().validate_update(&new, &old), []);
    new["spec"]["size"] = 98.into();
    assert_eq!(kind.rules().validate_update(&new, &old).len(), 1);
}

#[test]
fn status_changes_only_through_its_subresource() {
    let kind = widget();
    let mut new = object(json!({"size": 1}));
    new["status"] = json!({"replicas": 5});
    kind.rules().prepare_create(&mut new);
    assert_eq!((&new["status"], &new["metadata"]["generation"]), (&Value::Null, &json!(1)));
    let mut changed = new.clone();
    changed["status"] = json!({"replicas": 2});
    changed["spec"]["size"] = 7.into();
    changed["metadata"]["labels"] = json!({"a": "b"});
    kind.rules().prepare_status_update(&mut changed, &new);
    assert_eq!(changed["status"], json!({"replicas": 2}));
    assert_eq!((&changed["spec"], &changed["metadata"]), (&new["spec"], &new["metadata"]));
    let mut updated = changed.clone();
    updated["status"] = Value::Null;
    updated["spec"]["size"] = 2.into();
    kind.rules().prepare_update(&mut updated, &changed);
    assert_eq!(updated["status"], changed["status"]);
    assert_eq!(updated["metadata"]["generation"], 2);
}

#[test]
fn embedded_objects_numbers_or_texts_and_maps() {
    let kind = served(widgets(json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {
        "size": {"type": "integer"}, "mode": {"type": "string"},
        "port": {"x-kubernetes-int-or-string": true},
        "labels": {"type": "object", "additionalProperties": {"type": "string", "pattern": "^[a-z]+$"}},
        "template": {"type": "object", "x-kubernetes-embedded-resource": true,
            "x-kubernetes-preserve-unknown-fields": true},
        "either": {"type": "object", "properties": {"a": {"type": "integer"}, "b": {"type": "integer"}},
            "oneOf": [{"required": ["a"]}, {"required": ["b"]}]}}}}}))).remove(0);
    assert_eq!(errors(&kind, json!({"port": 80})), Vec::<String>::new());
    for (spec, wanted) in [
        (
            json!({"port": true}),
            "spec.port: Invalid value: \"boolean\": spec.port in body must be of type integer,string: \"boolean\"",
        ),
        (
            json!({"labels": {"x": "A"}}),
            "spec.labels.x: Invalid value: \"A\": spec.labels.x in body should match '^[a-z]+$'",
        ),
        (json!({"template": {"apiVersion": "v1"}}), "spec.template.kind: Required value"),
        (
            json!({"either": {"a": 1, "b": 1}}),
            "<nil>: Invalid value: \"\": \"spec.either\" must validate one and only one schema (oneOf). Found 2 valid alternatives",
        ),
    ] {
        assert_eq!(errors(&kind, spec.clone()), [wanted], "{spec}");
    }
}

#[test]
fn tables_scales_and_selectors_follow_the_definition() {
    let kind = widget();
    let object = object(json!({"size": 3, "mode": "b"}));
    let custom = kind.custom.as_ref().unwrap();
    assert_eq!(kind.rules().row(&object, jiff::Timestamp::UNIX_EPOCH), [json!("a"), json!(3)]);
    assert_eq!(custom.column_definitions()[1]["name"], "Size");
    assert_eq!(custom.scale().unwrap().replicas(&object), Some(3));
    assert_eq!(kind.rules().selectable_field(&object, "spec.mode").as_deref(), Some("b"));
    assert!(kind.rules().is_selectable("spec.mode") && !kind.rules().is_selectable("spec.size"));
    assert_eq!(
        kind.subresources.iter().map(|one| one.name).collect::<Vec<_>>(),
        ["status", "scale"]
    );
}

#[test]
fn a_hostile_value_is_refused_with_few_errors() {
    let kind = served(widgets(json!({"type": "object", "properties": {"spec": {"type": "object",
        "properties": {"size": {"type": "integer"}, "mode": {"type": "string"}}, },
        "all": {"type": "array", "items": {"type": "string"}}}})))
    .remove(0);
    let mut object = object(json!({}));
    object["all"] = vec![1; 200_000].into();
    assert_eq!(kind.rules().validate_create(&object).len(), 1_000);
}

/// A kind whose `spec` has rules.
fn ruled() -> Arc<Kind> {
    let rule = |rule: &str, message: &str| json!({"rule": rule, "message": message});
    let port = json!({"type": "object", "required": ["name"], "properties": {
        "name": {"type": "string"}, "number": {"type": "integer"}},
        "x-kubernetes-validations": [rule("self.number == oldSelf.number", "ports stay")]});
    served(widgets(json!({"type": "object", "properties": {"spec": {"type": "object",
        "properties": {
            "min": {"type": "integer"},
            "max": {"type": "integer"},
            "mode": {"type": "string",
                "x-kubernetes-validations": [{"rule": "self != 'odd'", "reason": "FieldValueForbidden"}]},
            "ports": {"type": "array", "maxItems": 9, "x-kubernetes-list-type": "map",
                "x-kubernetes-list-map-keys": ["name"], "items": port},
            "numbers": {"type": "array", "items": {"type": "integer"}},
            "tags": {"type": "object", "additionalProperties": {"type": "string",
                "x-kubernetes-validations": [rule("self.size() < 3", "too long")]}},
        },
        "x-kubernetes-validations": [
            {"rule": "!has(self.min) || !has(self.max) || self.min <= self.max",
                "messageExpression": "'%d is above %d'.format([self.min, self.max])",
                "fieldPath": ".min"},
            {"rule": "!has(self.numbers) || self.numbers.all(x, self.numbers.exists(y, y == 10 / x))"},
            {"rule": "has(self.min) || !oldSelf.hasValue()", "optionalOldSelf": true,
                "message": "min must be there"},
        ],
    }}})))
    .remove(0)
}

#[test]
fn cel_rules_reject_with_upstream_messages() {
    let kind = ruled();
    for (spec, wanted) in [
        (json!({"min": 1, "max": 2, "mode": "a", "tags": {"a": "b"}}), vec![]),
        (json!({"min": 3, "max": 2}), vec!["spec.min: Invalid value: 3 is above 2"]),
        (json!({"mode": "odd"}), vec!["spec.mode: Forbidden: failed rule: self != 'odd'"]),
        (json!({"tags": {"a": "long"}}), vec!["spec.tags[a]: Invalid value: \"long\": too long"]),
        (
            json!({"numbers": [0]}),
            vec![
                "spec: Invalid value: \"object\": division by zero evaluating rule: !has(self.numbers) || self.numbers.all(x, self.numbers.exists(y, y == 10 / x))",
            ],
        ),
        (
            json!({"min": "x", "max": 1}),
            vec![
                "spec.min: Invalid value: \"string\": spec.min in body must be of type integer: \"string\"",
                "<nil>: Invalid value: null: some validation rules were not checked because the object was invalid; correct the existing errors to complete validation",
            ],
        ),
    ] {
        assert_eq!(errors(&kind, spec.clone()), wanted, "{spec}");
    }
    // The rule is quadratic, so with 4,000 items it hits the cost limit early.
    let mut numbers = vec![7; 4_000];
    numbers.push(1);
    let many = errors(&kind, json!({"numbers": numbers}));
    assert!(many[0].contains("call cost exceeds limit for rule"), "{many:?}");
}

#[test]
fn rules_compare_an_update_with_what_was_there() {
    let kind = ruled();
    let check = |old: Value, new: Value| {
        let found = kind.rules().validate_update(&object(new), &object(old));
        found.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    let ports = |ports: &[(&str, i64)]| {
        let ports = ports.iter().map(|(name, number)| json!({"name": name, "number": number}));
        json!({"min": 1, "ports": ports.collect::<Vec<_>>()})
    };
    // Ports are correlated by name, whatever is reordered, added or removed.
    assert_eq!(
        check(ports(&[("a", 1), ("b", 2)]), ports(&[("c", 3), ("b", 2), ("a", 1)])),
        [""; 0]
    );
    assert_eq!(
        check(ports(&[("a", 1), ("b", 2)]), ports(&[("b", 2), ("a", 9)])),
        ["spec.ports[1]: Invalid value: ports stay"]
    );
    // An invalid value is accepted only while it is unchanged.
    let wrong = json!({"min": 3, "max": 2, "mode": "odd"});
    assert_eq!(check(wrong.clone(), wrong.clone()), [""; 0]);
    assert_eq!(
        check(wrong, json!({"min": 4, "max": 2, "mode": "odd"})),
        ["spec.min: Invalid value: 4 is above 2"]
    );
    assert_eq!(
        check(json!({"min": 1}), json!({"max": 1})),
        ["spec: Invalid value: min must be there"]
    );
}
