//! Tests of CRD validation against recorded responses, and of name conflicts.

use jiff::Timestamp;
use kijabi_model::codec;
use serde_json::{Value, json};

use super::{CustomResourceDefinition, status};
use crate::catalogue;
use crate::strategy::Strategy as _;

fn definition(name: &str, spec: Value) -> Value {
    let known =
        catalogue::lookup("apiextensions.k8s.io", "v1", "customresourcedefinitions").unwrap();
    let object = json!({"metadata": {"name": name}, "spec": spec});
    let target = kijabi_model::schema::type_named(known.schema).unwrap();
    let mut object = codec::normalized(object, target);
    CustomResourceDefinition.default(&mut object);
    CustomResourceDefinition.prepare_create(&mut object);
    object
}

fn bads(schema: Value, storage: bool) -> Value {
    definition(
        "bads.example.com",
        json!({"group": "example.com", "scope": "Cluster", "names": {"plural": "bads", "kind": "Bad"},
            "versions": [{"name": "v1", "served": true, "storage": storage, "schema": {"openAPIV3Schema": schema}}]}),
    )
}

fn errors(object: &Value) -> Vec<String> {
    CustomResourceDefinition.validate_create(object).iter().map(ToString::to_string).collect()
}

#[test]
fn bad_definitions_get_the_recorded_causes() {
    let plain = json!({"type": "object"});
    assert_eq!(errors(&bads(plain.clone(), true)), Vec::<String>::new());
    assert_eq!(
        errors(&bads(json!({"properties": {"x": {}}}), true)),
        [
            "spec.validation.openAPIV3Schema.properties[x].type: Required value: must not be empty for specified object fields",
            "spec.validation.openAPIV3Schema.type: Required value: must not be empty at the root",
        ]
    );
    assert_eq!(
        errors(&bads(plain.clone(), false)),
        [
            "spec.versions: Invalid value: [{\"Name\":\"v1\",\"Served\":true,\"Storage\":false,\"Deprecated\":false,\"DeprecationWarning\":null,\"Schema\":null,\"Subresources\":null,\"AdditionalPrinterColumns\":null,\"SelectableFields\":null}]: must have exactly one version marked as storage version",
            "status.storedVersions: Invalid value: null: must have at least one stored version",
        ]
    );
    let mut named = bads(plain, true);
    named["metadata"]["name"] = "wrong.example.com".into();
    assert_eq!(
        errors(&named),
        [
            "metadata.name: Invalid value: \"wrong.example.com\": must be spec.names.plural+\".\"+spec.group"
        ]
    );
}

#[test]
fn what_is_not_supported_is_refused() {
    let mut webhook = bads(json!({"type": "object"}), true);
    webhook["spec"]["conversion"] = json!({"strategy": "Webhook"});
    assert_eq!(
        errors(&webhook),
        [
            "spec.conversion.webhookClientConfig: Required value: required when strategy is set to Webhook",
            "spec.conversion.conversionReviewVersions: Required value",
        ]
    );
    let config = json!({"clientConfig": {"url": "https://a"}, "conversionReviewVersions": ["v1"]});
    webhook["spec"]["conversion"]["webhook"] = config;
    assert_eq!(errors(&webhook), [""; 0]);
    webhook["spec"]["conversion"]["strategy"] = "None".into();
    assert_eq!(errors(&webhook).len(), 2);
}

/// Errors of a schema whose `spec` has `rule`, without the path of the rule.
fn rule_errors(rule: Value) -> Vec<String> {
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object",
        "properties": {
            "size": {"type": "integer"},
            "small": {"type": "array", "maxItems": 5, "items": {"type": "string", "maxLength": 9}},
            "names": {"type": "array", "items": {"type": "string"}},
        },
        "x-kubernetes-validations": [rule],
    }}});
    let path = "spec.validation.openAPIV3Schema.properties[spec].x-kubernetes-validations[0].";
    errors(&bads(schema, true)).iter().map(|error| error.replace(path, "")).collect()
}

#[test]
fn rules_must_compile_and_end() {
    for fine in [
        json!({"rule": "self.size > 1"}),
        json!({"rule": "self.size >= oldSelf.size", "message": "may only grow"}),
        json!({"rule": "!oldSelf.hasValue() || self.size > 1", "optionalOldSelf": true}),
        json!({"rule": "self.size > 1", "messageExpression": "'%d is small'.format([self.size])",
            "reason": "FieldValueForbidden", "fieldPath": ".size"}),
        json!({"rule": "self.small.all(x, self.small.exists_one(y, y == x))"}),
    ] {
        assert_eq!(rule_errors(fine.clone()), Vec::<String>::new(), "{fine}");
    }
    let shown = |rule: &str, message: &str| {
        format!(
            "{{\"Rule\":{rule:?},\"Message\":\"\",\"MessageExpression\":{message:?},\"Reason\":null,\
             \"FieldPath\":\"\",\"OptionalOldSelf\":null}}"
        )
    };
    let wrong = |rule: &str, why: &str| format!("rule: Invalid value: {}: {why}", shown(rule, ""));
    for (rule, wanted) in [
        (json!({"rule": " "}), "rule: Required value: rule is not specified".into()),
        (
            json!({"rule": "true", "fieldPath": ".nothing"}),
            "fieldPath: Invalid value: \".nothing\": must be a valid path".into(),
        ),
        (
            json!({"rule": "true", "reason": "Odd"}),
            "reason: Unsupported value: \"Odd\": supported values: \"FieldValueDuplicate\", \
             \"FieldValueForbidden\", \"FieldValueInvalid\", \"FieldValueRequired\""
                .into(),
        ),
        (
            json!({"rule": "self.sise == 1"}),
            wrong(
                "self.sise == 1",
                "compilation failed: ERROR: <input>:1:5: undefined field 'sise'\n | self.sise == 1\n | ....^",
            ),
        ),
        (
            json!({"rule": "self.size"}),
            wrong("self.size", "cel expression must evaluate to a bool"),
        ),
        (
            json!({"rule": "true", "messageExpression": "1"}),
            format!(
                "messageExpression: Invalid value: {}: messageExpression must evaluate to a string",
                shown("true", "1")
            ),
        ),
        (
            json!({"rule": "self.names.all(x, self.names.exists_one(y, y == x))"}),
            "rule: Forbidden: estimated rule cost exceeds budget by factor of more than 100x (try \
             simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, \
             and strings are declared)"
                .into(),
        ),
        (
            json!({"rule": "true", "optionalOldSelf": true}),
            "optionalOldSelf: Invalid value: true: may not be set if oldSelf is not used in rule".into(),
        ),
    ] {
        let found = rule_errors(rule.clone());
        assert_eq!(found.first(), Some(&wanted), "{rule}");
    }
}

#[test]
fn schemas_must_be_whole_and_their_defaults_fit() {
    for (part, wanted) in [
        (
            json!({"type": "integer", "default": "x"}),
            "properties[p].default: Invalid value: \"string\":  in body must be of type integer: \"string\"",
        ),
        (json!({"type": "string", "pattern": "("}), "properties[p].pattern: Invalid value"),
        (
            json!({"type": "array", "items": {"type": "object", "properties": {"k": {"type": "string"}}},
                "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"]}),
            "properties[p].items.properties[k].default: Required value: this property is in x-kubernetes-list-map-keys",
        ),
        (
            json!({"type": "object", "properties": {"a": {"type": "string"}}, "additionalProperties": {"type": "string"}}),
            "properties[p].additionalProperties: Forbidden: additionalProperties and properties are mutual exclusive",
        ),
    ] {
        let found = errors(&bads(json!({"type": "object", "properties": {"p": part}}), true));
        let start = format!("spec.validation.openAPIV3Schema.{wanted}");
        assert!(found.len() == 1 && found[0].starts_with(&start), "{found:#?}\nfor {start}");
    }
    let undescribed = json!({"type": "object", "anyOf": [{"properties": {"q": {"minimum": 1}}}]});
    let below = json!({"type": "object", "properties": {"p": undescribed}});
    assert_eq!(errors(&bads(below, true)), Vec::<String>::new());
    let at_root = errors(&bads(undescribed, true));
    assert!(
        at_root.len() == 1 && at_root[0].contains("properties[q]: Required value"),
        "{at_root:#?}"
    );
    let either = json!({"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]});
    let either = json!({"type": "object", "properties": {"p": either}});
    assert_eq!(errors(&bads(either, true)), Vec::<String>::new());
}

#[test]
fn a_default_must_pass_its_rules() {
    for (default, refused) in [(1, 0), (0, 1)] {
        let part = json!({"type": "integer", "default": default, "x-kubernetes-validations": [{"rule": "self > 0"}]});
        let found = errors(&bads(json!({"type": "object", "properties": {"p": part}}), true));
        assert_eq!(found.len(), refused, "{found:?}");
    }
}

#[test]
fn the_older_crd_wins_a_name_conflict() {
    let one = |plural: &str, kind: &str, short: &str, created: &str| {
        let mut one = definition(
            &format!("{plural}.example.com"),
            json!({"group": "example.com", "scope": "Cluster",
                "names": {"plural": plural, "kind": kind, "shortNames": [short]},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}]}),
        );
        one["metadata"]["creationTimestamp"] = created.into();
        one
    };
    let mut all = vec![
        one("gadgets", "Widget", "g", "2026-01-02T00:00:00Z"),
        one("widgets", "Widget", "w", "2026-01-01T00:00:00Z"),
    ];
    let now = Timestamp::UNIX_EPOCH;
    assert_eq!(status::settle(&mut all, now), [1, 0]);
    assert!(status::is_true(&all[1], "Established"));
    assert!(!status::is_true(&all[0], "Established"));
    let names = &all[0]["status"]["conditions"][0];
    assert_eq!(
        (&names["reason"], &names["message"]),
        (&json!("ListKindConflict"), &json!("\"WidgetList\" is already in use"))
    );
    let later = "2026-01-03T00:00:00Z".parse().unwrap();
    assert!(status::settle(&mut all, later).is_empty(), "nothing new");
    // Deleting the first frees the name for the second.
    all.remove(1);
    assert_eq!(status::settle(&mut all, now), [0]);
    assert!(status::is_true(&all[0], "Established"));
    assert_eq!(all[0]["status"]["acceptedNames"]["kind"], "Widget");
}
