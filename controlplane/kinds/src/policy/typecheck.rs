//! Type-checks a policy against the kinds that it matches, for `status.typeChecking`.
//!
//! The results are only warnings, since a kind's schema may change after the policy is written.

use std::collections::BTreeSet;

use kijabi_cel::{Environment, Shape, Type};
use kijabi_model::schema::type_of_kind;
use serde_json::Value as Json;

use crate::admission_env::{self, OptionalVars, add_variable, variable_type};
use crate::catalogue;
use crate::custom::schema::Schema;
use crate::kinds::look::Look as _;

/// The most kinds that are checked for one rule.
const KINDS_MAX: usize = 10;

/// A field of the policy and the warning about it.
pub type Warning = (String, String);

/// Group, version and kind. Warnings are sorted by it.
type Gvk = (String, String, String);

/// Type-checks a ValidatingAdmissionPolicy. `definitions` are the cluster's CRDs.
pub fn type_warnings(policy: &Json, definitions: &[Json]) -> Vec<Warning> {
    let spec = policy.get_or_null("spec");
    let places = matched_kinds(spec, definitions).into_iter();
    let kinds: Vec<(String, Type)> = places
        .filter_map(|place| {
            let (group, version, kind) = &place;
            Some((format!("{group}/{version}, Kind={kind}"), type_of(&place, definitions)?))
        })
        .collect();
    let params = spec.get_or_null("paramKind");
    let params = (!params.is_null()).then(|| {
        let version = params.text("apiVersion");
        let (group, version) = version.split_once('/').unwrap_or(("", version));
        let place = (group.to_owned(), version.to_owned(), params.text("kind").to_owned());
        type_of(&place, definitions).unwrap_or(Type::Dyn)
    });
    let kinds = kinds.into_iter();
    let kinds: Vec<(String, Environment)> =
        kinds.map(|(name, ty)| (name, environment(spec, &ty, params.as_ref()))).collect();
    let mut warnings = Vec::new();
    for (index, validation) in spec.list("validations").iter().enumerate() {
        for field in ["expression", "messageExpression"] {
            let source = validation.text(field);
            let wrong = kinds.iter().filter(|_| !source.is_empty()).filter_map(|(name, known)| {
                let why = admission_env::type_of(source, known).err()?;
                Some(format!("{name}: {why}\n"))
            });
            let wrong: Vec<String> = wrong.collect();
            if !wrong.is_empty() {
                let path = format!("spec.validations[{index}].{field}");
                warnings.push((path, wrong.join("\n")));
            }
        }
    }
    warnings
}

/// The environment in which `object` and `params` have these types.
fn environment(spec: &Json, object: &Type, params: Option<&Type>) -> Environment {
    let declared = OptionalVars { params: params.is_some(), authorizer: true };
    let known = declared.environment();
    let mut known = known.with("object", object.clone()).with("oldObject", object.clone());
    if let Some(params) = params {
        known = known.with("params", params.clone());
    }
    for one in spec.list("variables") {
        let found = admission_env::type_of(one.text("expression"), &known);
        let ty = found.map_or(Type::Dyn, |ty| variable_type(&ty));
        add_variable(&mut known, one.text("name"), ty);
    }
    known
}

/// The kinds that a policy's rules match, ignoring wildcards.
fn matched_kinds(spec: &Json, definitions: &[Json]) -> BTreeSet<Gvk> {
    let mut found = BTreeSet::new();
    for rule in spec.get_or_null("matchConstraints").list("resourceRules") {
        let texts = |field: &str| {
            let mut all: Vec<&str> = rule.list(field).iter().filter_map(Json::as_str).collect();
            all.sort_unstable();
            all
        };
        let (groups, versions) = (texts("apiGroups"), texts("apiVersions"));
        if groups.iter().chain(&versions).any(|one| one.contains('*')) {
            continue;
        }
        let resources = texts("resources").into_iter().filter(|one| !one.contains(['*', '/']));
        let resources: Vec<_> = resources.collect();
        let mut count = 0;
        let places = groups.iter().flat_map(|group| versions.iter().map(move |one| (*group, *one)));
        for (group, version) in places {
            for resource in &resources {
                let kind = kind_of(group, version, resource, definitions);
                let Some(kind) = kind.filter(|_| count < KINDS_MAX) else { continue };
                found.insert((group.to_owned(), version.to_owned(), kind));
                count += 1;
            }
        }
    }
    found
}

fn kind_of(group: &str, version: &str, plural: &str, definitions: &[Json]) -> Option<String> {
    if let Some(kind) = catalogue::lookup(group, version, plural) {
        return Some(kind.kind.to_owned());
    }
    let names = |one: &Json| one.get_or_null("spec").get_or_null("names").clone();
    let is = |one: &&Json| {
        one.get_or_null("spec").text("group") == group && names(one).text("plural") == plural
    };
    definitions.iter().find(is).map(|one| names(one).text("kind").to_owned())
}

/// The type of a kind's objects, if it has a schema.
fn type_of((group, version, kind): &Gvk, definitions: &[Json]) -> Option<Type> {
    if let Some(known) = type_of_kind(group, version, kind) {
        return Shape::of_known(known).type_of();
    }
    let specs = definitions.iter().map(|one| one.get_or_null("spec"));
    let mut specs = specs.filter(|spec| {
        spec.text("group") == group && spec.get_or_null("names").text("kind") == kind
    });
    let versions = specs.next()?.list("versions");
    let found = versions.iter().find(|one| one.text("name") == version)?;
    let schema = found.get_or_null("schema").get_or_null("openAPIV3Schema");
    Shape::of_schema(&Schema::of(schema), true, kind).type_of()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn expressions_fit_the_kinds_that_they_are_for() {
        let definition = json!({"spec": {"group": "example.com",
            "names": {"plural": "things", "kind": "Thing"}, "versions": [{"name": "v1", "schema":
                {"openAPIV3Schema": {"type": "object", "properties": {"spec":
                    {"type": "object", "properties": {"size": {"type": "integer"}}}}}}}]}});
        let warnings = |groups: Json, resources: Json, expression: &str| {
            let rule = json!({"apiGroups": groups, "apiVersions": ["v1"], "resources": resources});
            let spec = json!({"matchConstraints": {"resourceRules": [rule]},
                "variables": [{"name": "spec", "expression": "object.spec"}],
                "validations": [{"expression": expression}]});
            type_warnings(&json!({"spec": spec}), std::slice::from_ref(&definition))
        };
        let deployments =
            |expression| warnings(json!(["apps"]), json!(["deployments"]), expression);
        for fine in [
            "object.spec.replicas > 1 && object.metadata.creationTimestamp > timestamp(0)",
            "object.spec.template.spec.containers.all(c, c.image.startsWith('x'))",
            "object.spec.strategy.rollingUpdate.maxSurge == '25%' && variables.spec.nothing == 1",
        ] {
            assert_eq!(deployments(fine), [], "{fine}");
        }
        assert_eq!(
            deployments("object.spec.replicas > '1'"),
            [(
                "spec.validations[0].expression".to_owned(),
                "apps/v1, Kind=Deployment: ERROR: <input>:1:22: found no matching overload for '_>_' \
                 applied to '(int, string)'\n | object.spec.replicas > '1'\n | .....................^\n"
                    .to_owned()
            )]
        );
        let things = warnings(json!(["example.com"]), json!(["things"]), "object.spec.sise == 1");
        assert!(things[0].1.contains("Kind=Thing: ERROR: <input>:1:12: undefined field 'sise'"));
        // Wildcard rules are not checked.
        assert_eq!(warnings(json!(["*"]), json!(["*"]), "object.nothing"), []);
        let both = warnings(json!(["", "apps"]), json!(["pods", "deployments"]), "object.nothing");
        assert_eq!(both[0].1.matches("undefined field").count(), 2);
    }
}
