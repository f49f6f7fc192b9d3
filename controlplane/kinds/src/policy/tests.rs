//! Tests of whole policies against single requests.

use kijabi_cel::{Authorizer, Decision, Question};
use serde_json::{Value, json};

use super::*;

/// An authorizer that allows all reads.
#[derive(Debug)]
struct Readers;

impl Authorizer for Readers {
    fn decide(&self, question: &Question) -> Decision {
        Decision { is_allowed: question.verb == "get", ..Decision::default() }
    }
}

fn judge(spec: &Value) -> Verdict {
    with_subject(|subject| ValidatingPolicy::new(spec).judge(subject))
}

fn with_subject<T>(use_it: impl FnOnce(&Subject<'_>) -> T) -> T {
    let object = json!({"metadata": {"name": "web", "namespace": "shop"}, "spec": {"replicas": 7}});
    let request = json!({"operation": "CREATE", "userInfo": {"username": "ada"}, "name": "web"});
    use_it(&Subject {
        object: &object,
        old: &Value::Null,
        params: &json!({"data": {"most": "5"}}),
        request: &request,
        namespace: &json!({"metadata": {"name": "shop", "labels": {"tier": "gold"}}}),
        authorizer: &Readers,
        resource: Question { resource: "deployments".into(), ..Question::default() },
    })
}

/// The messages of a policy's refusals.
fn messages(spec: &Value) -> Vec<String> {
    judge(spec).refusals.into_iter().map(|refusal| refusal.message).collect()
}

#[test]
fn expressions_see_all_of_the_request() {
    for expression in [
        "object.spec.replicas == 7 && oldObject == null && !has(object.status)",
        "object.metadata.namespace == namespaceObject.metadata.name",
        "namespaceObject.metadata.labels.tier == 'gold' && request.operation == 'CREATE'",
        "request.userInfo.username.startsWith('a') && !has(request.namespace)",
        "int(params.data.most) == 5 && variables.most == 5 && variables.twice == 10",
        "has(variables.most) && [1, 2].all(x, x < variables.most)",
        "variables.?most.orValue(0) == 5 && variables.?twice.hasValue()",
        "authorizer.requestResource.check('get').allowed()",
        "!authorizer.group('apps').resource('deployments').check('delete').allowed()",
    ] {
        let spec = json!({"paramKind": {}, "validations": [{"expression": expression}],
            "variables": [{"name": "most", "expression": "int(params.data.most)"},
                {"name": "twice", "expression": "variables.most * 2"}]});
        assert_eq!(messages(&spec), [""; 0], "{expression}");
    }
}

#[test]
fn many_variables_may_build_on_each_other() {
    let many = 5_000;
    let variable = |number: usize| {
        let expression = match number {
            0 => "1".to_owned(),
            _ => format!("has(variables.v{0}) ? {number} : 0", number - 1),
        };
        json!({"name": format!("v{number}"), "expression": expression})
    };
    let last = format!("variables.v{0} == {0}", many - 1);
    let spec = json!({"validations": [{"expression": last}],
        "variables": (0..many).map(variable).collect::<Vec<_>>()});
    assert_eq!(messages(&spec), [""; 0]);
}

#[test]
fn refusals_say_why() {
    let few = "object.spec.replicas <= 5";
    for (validation, wanted) in [
        (json!({"expression": few}), "failed expression: object.spec.replicas <= 5"),
        (json!({"expression": few, "message": " too many "}), "too many"),
        (
            json!({"expression": few, "message": "x",
                "messageExpression": "'%d are too many'.format([object.spec.replicas])"}),
            "7 are too many",
        ),
        (json!({"expression": few, "message": "x", "messageExpression": "'a\\nb'"}), "x"),
        (
            json!({"expression": "object.spec.nothing > 1"}),
            "expression 'object.spec.nothing > 1' resulted in error: no such key: nothing",
        ),
        (
            json!({"expression": "variables.bad"}),
            "expression 'variables.bad' resulted in error: composited variable \"bad\" fails to \
             evaluate: no such key: nothing",
        ),
    ] {
        let variables = json!([{"name": "bad", "expression": "object.nothing > 1"}]);
        let spec = json!({"validations": [validation], "variables": variables});
        assert_eq!(messages(&spec), [wanted], "{spec}");
    }
}

#[test]
fn failures_follow_the_failure_policy() {
    let broken = json!([{"expression": "object.nothing == 1"}, {"expression": "false"}]);
    let fails = |policy: &str, mut spec: Value| {
        spec["failurePolicy"] = policy.into();
        messages(&spec).len()
    };
    assert_eq!(fails("Fail", json!({"validations": broken})), 2);
    assert_eq!(fails("Ignore", json!({"validations": broken})), 1);
    // A false condition wins over errors in the others.
    let condition = |expression: &str| json!({"name": "a", "expression": expression});
    for (conditions, fail, ignore) in [
        (json!([condition("true")]), 1, 1),
        (json!([condition("object.nothing == 1"), condition("false")]), 0, 0),
        (json!([condition("object.nothing == 1"), condition("true")]), 1, 0),
    ] {
        let spec = json!({"matchConditions": conditions, "validations": [{"expression": "false"}]});
        assert_eq!((fails("Fail", spec.clone()), fails("Ignore", spec)), (fail, ignore));
    }
    let check = "authorizer.requestResource.check('get').allowed()";
    let all = vec![json!({"expression": format!("{check} && {check}")}); 15];
    let found = messages(&json!({"validations": all}));
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].starts_with("validation failed due to running out of cost budget"));
}

#[test]
fn annotations_go_to_the_audit_log() {
    let annotation = |expression: &str| json!({"key": "k", "valueExpression": expression});
    let verdict = |expression: &str| judge(&json!({"auditAnnotations": [annotation(expression)]}));
    assert_eq!(
        verdict("'by ' + request.userInfo.username").annotations,
        [("k".into(), "by ada".into())]
    );
    assert_eq!(verdict("null"), Verdict::default());
    assert_eq!(verdict("string(object.nothing)").broken.len(), 1);
}

#[test]
fn mutations_evaluate_to_patches() {
    let change = |mutation: Value| {
        let spec = json!({"mutations": [mutation],
            "variables": [{"name": "who", "expression": "request.userInfo.username"}]});
        with_subject(|subject| MutatingPolicy::new(&spec).evaluate(0, subject))
    };
    let apply = |source: &str| {
        change(
            json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": source}}),
        )
    };
    let patch = |source: &str| {
        change(json!({"patchType": "JSONPatch", "jsonPatch": {"expression": source}}))
    };
    assert_eq!(
        apply("Object{metadata: Object.metadata{labels: {'by': variables.who}}}"),
        Ok(PolicyPatch::Apply(json!({"metadata": {"labels": {"by": "ada"}}})))
    );
    assert_eq!(
        apply("Object{?spec: has(object.nothing) ? optional.of(Object.spec{}) : optional.none()}"),
        Ok(PolicyPatch::Apply(json!({})))
    );
    assert_eq!(
        patch(
            "[JSONPatch{op: 'replace', path: '/spec/replicas', value: object.spec.replicas + 1}]"
        ),
        Ok(PolicyPatch::Patch(json!([{"op": "replace", "path": "/spec/replicas", "value": 8}])))
    );
    assert_eq!(
        apply("Object{spec: Object.metadata{}}"),
        Err("type mismatch: unexpected type name \"Object.metadata\", expected \"Object.spec\", \
             which matches field name path from root Object type"
            .into())
    );
    assert_eq!(
        patch("[JSONPatch{op: 'add', path: '/x', value: object.nothing}]").unwrap_err(),
        "expression '[JSONPatch{op: 'add', path: '/x', value: object.nothing}]' resulted in error: \
         no such key: nothing"
    );
}
