//! Defaults, validation and table rows for apps/v1 StatefulSet.
//!
//! Most of the spec is immutable, including `volumeClaimTemplates`.

use std::collections::BTreeSet;

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use super::check;
use super::deployment;
use super::equality::{bump_generation_for, same_at};
use super::golang;
use super::look::{EditFields, Look};
use super::persistentvolumeclaim::{claim_spec, default_claim_spec};
use super::pod::{defaults, warning};
use super::show;
use super::template::{self, Owner};
use crate::strategy::Strategy;

/// Fields of the spec that an update may change.
const MUTABLE_FIELDS: &[&str] = &[
    "replicas",
    "ordinals",
    "template",
    "updateStrategy",
    "revisionHistoryLimit",
    "persistentVolumeClaimRetentionPolicy",
    "minReadySeconds",
];

/// The strategy for StatefulSets.
#[derive(Debug)]
pub(crate) struct StatefulSet;

impl Strategy for StatefulSet {
    fn default(&self, object: &mut Value) {
        let spec = object.child("spec");
        spec.default_text("podManagementPolicy", "OrderedReady");
        let strategy = spec.child("updateStrategy");
        let has_settings = strategy.text("type").is_empty() || strategy.has("rollingUpdate");
        strategy.default_text("type", "RollingUpdate");
        if has_settings && strategy.text("type") == "RollingUpdate" {
            strategy.child("rollingUpdate").default_to("partition", 0);
        }
        let policy = spec.child("persistentVolumeClaimRetentionPolicy");
        policy.default_text("whenDeleted", "Retain");
        policy.default_text("whenScaled", "Retain");
        spec.default_to("replicas", 1);
        spec.default_to("revisionHistoryLimit", 10);
        defaults::template(spec.child("template"));
        for claim in spec.items_mut("volumeClaimTemplates") {
            claim.put("apiVersion", "v1");
            claim.put("kind", "PersistentVolumeClaim");
            default_claim_spec(claim.child("spec"));
            claim.child("status").default_text("phase", "Pending");
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        let status = json!({"replicas": 0, "availableReplicas": 0});
        object.put("status", status);
        object.child("metadata").put("generation", 1);
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("status", old);
        bump_generation_for("spec", object, old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("spec", old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let claims = object.get_or_null("spec").list("volumeClaimTemplates").iter().enumerate();
        let mut errors: Vec<_> = claims
            .flat_map(|(index, claim)| {
                let path = format!("spec.volumeClaimTemplates[{index}].spec");
                claim_spec(claim.get_or_null("spec"), &path)
            })
            .collect();
        let service = object.get_or_null("spec").text("serviceName");
        if !service.is_empty() {
            errors.extend(check::dns_label("spec.serviceName", service));
        }
        errors.extend(validate_except_claims(object));
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = validate_except_claims(object);
        let closed = |one: &Value| {
            let mut spec = one.get_or_null("spec").clone();
            for field in MUTABLE_FIELDS {
                spec.drop_field(field);
            }
            spec
        };
        if !same_at(old, "spec", &closed(object), &closed(old)) {
            errors.push(FieldError::forbidden(
                "spec",
                "updates to statefulset spec for fields other than 'replicas', 'ordinals', \
                 'template', 'updateStrategy', 'revisionHistoryLimit', \
                 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden",
            ));
        }
        errors
    }

    fn validate_status_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        let status = object.get_or_null("status");
        let parts = ["readyReplicas", "currentReplicas", "updatedReplicas", "availableReplicas"];
        let mut errors = template::counts(status, &["replicas"]);
        errors.extend(template::counts(status, &parts));
        errors.extend(template::counts(status, &["observedGeneration", "collisionCount"]));
        errors.extend(template::at_most(status, &parts, "replicas", "status.replicas"));
        errors.extend(template::at_most(
            status,
            &["availableReplicas"],
            "readyReplicas",
            "status.readyReplicas",
        ));
        errors
    }

    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        check::label_name(name, prefix)
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        let mut all = warning::with_template(object, old);
        if object["spec"].int("revisionHistoryLimit") < 0 {
            let why =
                "a negative value retains all historical revisions; a value >= 0 is recommended";
            all.push(format!("spec.revisionHistoryLimit: {why}"));
        }
        all
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let (spec, status) = (object.get_or_null("spec"), object.get_or_null("status"));
        let (names, images) = show::containers(spec.get_or_null("template").get_or_null("spec"));
        vec![
            show::name(object),
            format!("{}/{}", status.int("readyReplicas"), spec.int("replicas")).into(),
            show::age(object, now),
            names.into(),
            images.into(),
        ]
    }
}

/// Validates everything except the claim templates, which are immutable and checked on create.
fn validate_except_claims(object: &Value) -> Vec<FieldError> {
    let spec = object.get_or_null("spec");
    let mut errors = validate_policies(spec);
    for field in ["replicas", "minReadySeconds"] {
        errors.extend(check::not_negative(&format!("spec.{field}"), spec.get_or_null(field)));
    }
    let start = spec.get_or_null("ordinals").get_or_null("start");
    errors.extend(check::not_negative("spec.ordinals.start", start));
    errors.extend(template::selector_and_template(&with_volumes(spec), Owner::Stateful));

    errors
}

/// Adds a volume for each claim template, replacing any of the same name, as its pods will have.
fn with_volumes(spec: &Value) -> Value {
    let mut spec = spec.clone();
    let claims = spec.list("volumeClaimTemplates").to_vec();
    let name = |claim: &Value| claim.get_or_null("metadata").text("name").to_owned();
    let names: Vec<_> = claims.iter().map(name).collect();
    let pod = spec.child("template").child("spec");
    pod.drop_field("hostname");
    pod.drop_field("subdomain");
    let known: BTreeSet<&str> = names.iter().map(String::as_str).collect();
    let others = pod.list("volumes").iter().filter(|one| !known.contains(one.text("name")));
    let own = known
        .iter()
        .map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
    let volumes: Vec<_> = own.chain(others.cloned()).collect();
    if !names.is_empty() {
        pod.put("volumes", volumes);
    }
    spec
}

fn validate_policies(spec: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    match spec.text("podManagementPolicy") {
        "OrderedReady" | "Parallel" => {}
        "" => errors.push(FieldError::required("spec.podManagementPolicy", "")),
        other => errors.push(check::invalid(
            "spec.podManagementPolicy",
            other,
            "must be 'OrderedReady' or 'Parallel'",
        )),
    }
    let strategy = spec.get_or_null("updateStrategy");
    let path = "spec.updateStrategy";
    match strategy.text("type") {
        "" => errors.push(FieldError::required(path, "")),
        "OnDelete" if strategy.has("rollingUpdate") => {
            let shown =
                golang::compact("RollingUpdateStatefulSet", strategy.get_or_null("rollingUpdate"));
            let detail = "only allowed for updateStrategy 'RollingUpdate'";
            errors.push(FieldError::invalid_text(format!("{path}.rollingUpdate"), &shown, detail));
        }
        "OnDelete" => {}
        "RollingUpdate" => {
            let partition = strategy.get_or_null("rollingUpdate").get_or_null("partition");
            let path = format!("{path}.rollingUpdate.partition");
            errors.extend(check::not_negative(&path, partition));
            errors.extend(validate_max_unavailable(&strategy["rollingUpdate"]["maxUnavailable"]));
        }
        _ => {
            let shown = golang::compact("StatefulSetUpdateStrategy", strategy);
            let detail = "must be 'RollingUpdate' or 'OnDelete'";
            errors.push(FieldError::invalid_text(path, &shown, detail));
        }
    }
    let claims = spec.get_or_null("persistentVolumeClaimRetentionPolicy");
    for field in ["whenDeleted", "whenScaled"] {
        let path = format!("spec.persistentVolumeClaimRetentionPolicy.{field}");
        errors.extend(check::one_of(&path, claims.text(field), &["Delete", "Retain"]));
    }
    errors
}

// Differs from Kubernetes: it drops the field unless its gate is turned on.
fn validate_max_unavailable(value: &Value) -> Vec<FieldError> {
    let path = "spec.updateStrategy.rollingUpdate.maxUnavailable";
    let mut errors = check::count_or_percent(path, value);
    if errors.is_empty() && !value.is_null() && deployment::amount(value) == 0 {
        errors.push(FieldError::invalid(path, value, "cannot be 0"));
    }
    if deployment::percent(value).is_some_and(|percent| percent > 100) {
        errors.push(FieldError::invalid(path, value, "must not be greater than 100%"));
    }
    errors
}
