//! Defaults, validation and table rows for batch/v1 Job.
//!
//! The selector and its labels are generated from the UID, which the server must set first.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use super::check;
use super::equality::{bump_generation_for, same_at};
use super::golang;
use super::jobpolicy;
use super::jobstatus::{self, has_condition};
use super::look::{EditFields, Look};
use super::pod::{self, defaults};
use super::show;
use crate::strategy::Strategy;

const UID_LABEL: &str = "batch.kubernetes.io/controller-uid";
/// The generated pod labels, each with the metadata field that supplies its value.
const GENERATED_LABELS: [(&str, &str); 4] = [
    ("controller-uid", "uid"),
    (UID_LABEL, "uid"),
    ("job-name", "name"),
    ("batch.kubernetes.io/job-name", "name"),
];

/// The strategy for Jobs.
#[derive(Debug)]
pub(crate) struct Job;

impl Strategy for Job {
    fn default(&self, object: &mut Value) {
        let spec = object.child("spec");
        if !spec.has("completions") && !spec.has("parallelism") {
            spec.put("completions", 1);
        }
        spec.default_to("parallelism", 1);
        if !spec.has("backoffLimit") {
            let limit = if spec.has("backoffLimitPerIndex") { i64::from(i32::MAX) } else { 6 };
            spec.put("backoffLimit", limit);
        }
        spec.default_to("completionMode", "NonIndexed");
        spec.default_to("suspend", false);
        spec.default_to("manualSelector", false);
        let policy = if spec.has("podFailurePolicy") { "Failed" } else { "TerminatingOrFailed" };
        spec.default_to("podReplacementPolicy", policy);
        if let Some(policy) = spec.child_if("podFailurePolicy") {
            for rule in policy.items_mut("rules") {
                for pattern in rule.items_mut("onPodConditions") {
                    pattern.default_text("status", "True");
                }
            }
        }
        defaults::template(spec.child("template"));
        let labels = spec["template"].get_or_null("metadata").get_or_null("labels").clone();
        let metadata = object.child("metadata");
        if metadata.size("labels") == 0 && labels.is_object() {
            metadata.put("labels", labels);
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        object.put("status", json!({}));
        object.child("metadata").put("generation", 1);
        if !object.get_or_null("spec").flag("manualSelector") {
            generate_selector(object);
        }
    }

    fn inherits_labels(&self) -> bool {
        true
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("status", old);
        bump_generation_for("spec", object, old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("spec", old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = validate_generated_selector(object);
        errors.extend(validate_job(object));
        errors
    }

    fn validate_status_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        jobstatus::validate(object, old)
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = validate_generated_selector(object);
        errors.extend(validate_job(object));
        let (spec, before) = (object.get_or_null("spec"), old.get_or_null("spec"));
        for field in [
            "selector",
            "completionMode",
            "podFailurePolicy",
            "backoffLimitPerIndex",
            "managedBy",
            "successPolicy",
        ] {
            let both = (spec.get_or_null(field), before.get_or_null(field));
            errors.extend(check::immutable(&format!("spec.{field}"), both.0, both.1));
        }
        let indexed = spec.text("completionMode") == "Indexed";
        let both = (spec.get_or_null("completions"), before.get_or_null("completions"));
        if !indexed {
            errors.extend(check::immutable("spec.completions", both.0, both.1));
        } else if both.0 != both.1 && !both.0.is_null() && both.0 != spec.get_or_null("parallelism")
        {
            let detail = "can only be modified in tandem with spec.parallelism";
            errors.push(FieldError::invalid("spec.completions", both.0, detail));
        }
        let (new, was) = (spec.get_or_null("template"), before.get_or_null("template"));
        let is_stopped = !old["status"].has("startTime") || has_condition(old, "Suspended");
        let is_open = before.flag("suspend") && is_stopped && old["status"].int("active") == 0;
        let was = if is_open { &with_mutable_fields_of(was, new) } else { was };
        if !same_at(old, "spec.template", new, was) {
            let mut inside = new.get_or_null("metadata").clone();
            let shown = golang::internal_pod_spec(new.get_or_null("spec"));
            if let Value::Null = inside {
                inside = json!({});
            }
            inside.put("spec", shown);
            let shown = golang::compact("PodTemplateSpec", &inside);
            let error = FieldError::invalid_text("spec.template", &shown, check::IMMUTABLE);
            errors.push(error);
        }
        errors
    }

    fn selectable_field(&self, object: &Value, field: &str) -> Option<String> {
        let done = object.get_or_null("status").int("succeeded");
        (field == "status.successful").then(|| done.to_string())
    }

    fn is_selectable(&self, field: &str) -> bool {
        field == "status.successful"
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        pod::warning::with_template(object, old)
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let (spec, status) = (object.get_or_null("spec"), object.get_or_null("status"));
        let (names, images) = show::containers(spec["template"].get_or_null("spec"));
        let done = status.int("succeeded");
        let completions = match spec.int_opt("completions") {
            Some(all) => format!("{done}/{all}"),
            None => match spec.int("parallelism") {
                parallel if parallel > 1 => format!("{done}/1 of {parallel}"),
                _ => format!("{done}/1"),
            },
        };
        let time = |field: &str| show::parse_time(status.get_or_null(field));
        let duration = match (time("startTime"), time("completionTime")) {
            (None, _) => String::new(),
            (Some(start), end) => {
                show::human_duration(end.unwrap_or(now).duration_since(start).as_secs())
            }
        };
        vec![
            show::name(object),
            state(object).into(),
            completions.into(),
            duration.into(),
            show::age(object, now),
            names.into(),
            images.into(),
            show::selector_cell(spec.get_or_null("selector")).into(),
        ]
    }
}

/// Copies the scheduling directives and resources of `other`, which are mutable while suspended.
fn with_mutable_fields_of(template: &Value, other: &Value) -> Value {
    let mut template = template.clone();
    for field in ["labels", "annotations"] {
        template.child("metadata").copy_field(field, other.get_or_null("metadata"));
    }
    let (pod, other) = (template.child("spec"), other.get_or_null("spec"));
    for field in ["nodeSelector", "tolerations", "schedulingGates"] {
        pod.copy_field(field, other);
    }
    pod::copy_node_affinity(pod, other);
    for list in ["containers", "initContainers"] {
        for (container, other) in pod.items_mut(list).iter_mut().zip(other.list(list)) {
            container.copy_field("resources", other);
        }
    }
    template
}

/// Validates the spec, its selector and the name.
fn validate_job(object: &Value) -> Vec<FieldError> {
    let spec = object.get_or_null("spec");
    let mut errors = job_spec(spec, "spec");
    let selector = spec.get_or_null("selector");
    if spec.has("selector") {
        errors.extend(check::label_selector("spec.selector", selector));
    } else {
        errors.push(FieldError::required("spec.selector", ""));
    }
    let labels = &spec["template"]["metadata"]["labels"];
    if check::is_selector(selector) && !check::selects(selector, labels) {
        let detail = "`selector` does not match template `labels`";
        errors.push(FieldError::invalid("spec.template.metadata.labels", labels, detail));
    }
    if spec.text("completionMode") == "Indexed" && spec.int("completions") > 0 {
        let name = object["metadata"].text("name");
        let hostname = format!("{name}-{}", spec.int("completions") - 1);
        if !kijabi_model::name::dns1123_label(&hostname).is_empty() {
            let detail = format!("will not able to create pod with invalid DNS label: {hostname}");
            errors.push(check::invalid("metadata.name", name, &detail));
        }
    }
    errors
}

/// Without `manualSelector`, the labels and the selector must be the generated ones.
fn validate_generated_selector(object: &Value) -> Vec<FieldError> {
    let spec = &object["spec"];
    if spec.flag("manualSelector") || !object["metadata"].has("uid") {
        return Vec::new();
    }
    let (labels, mut wanted) = (&spec["template"]["metadata"]["labels"], json!({}));
    let mut errors = Vec::new();
    for (key, field) in GENERATED_LABELS {
        let value = object["metadata"].text(field);
        if labels.text(key) != value {
            let path = format!("spec.template.metadata.labels[{key}]");
            let detail = format!("must be '{value}'");
            errors.push(if labels.has(key) {
                FieldError::invalid(path, labels, &detail)
            } else {
                FieldError::required(path, &detail)
            });
        }
        wanted.put(key, value);
    }
    let selector = &spec["selector"];
    if check::is_selector(selector) && !check::selects(selector, &wanted) {
        errors.push(FieldError::invalid(
            "spec.selector",
            selector,
            "`selector` not auto-generated",
        ));
    }
    errors
}

fn state(object: &Value) -> &'static str {
    let holds = |condition: &str| has_condition(object, condition);
    let states = [
        ("Complete", "Complete"),
        ("Failed", "Failed"),
        ("Suspended", "Suspended"),
        ("FailureTarget", "FailureTarget"),
        ("SuccessCriteriaMet", "SuccessCriteriaMet"),
    ];
    if object.get_or_null("metadata").has("deletionTimestamp")
        && !holds("Complete")
        && !holds("Failed")
    {
        return "Terminating";
    }
    states.iter().find(|(kind, _)| holds(kind)).map_or("Running", |(_, shown)| *shown)
}

/// Generates the pod labels and their selector.
fn generate_selector(object: &mut Value) {
    // Only a Job whose labels are those of its template gets them too.
    let shares_labels = object["metadata"]["labels"]
        == object["spec"]["template"]["metadata"]["labels"]
        && kijabi_model::name::label_value(object["metadata"].text("name")).is_empty();
    for (key, field) in GENERATED_LABELS {
        let value = object.get_or_null("metadata").text(field).to_owned();
        let spec = object.child("spec");
        spec.child("template").child("metadata").child("labels").default_to(key, value.as_str());
        if key == UID_LABEL {
            spec.child("selector").child("matchLabels").default_to(key, value.as_str());
        }
        if shares_labels {
            object.child("metadata").child("labels").default_to(key, value);
        }
    }
}

/// Validates the spec of a Job or job template, except for its selector.
pub(crate) fn job_spec(spec: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for field in [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ] {
        errors.extend(check::not_negative(&format!("{path}.{field}"), spec.get_or_null(field)));
    }
    if spec.has("completionMode") {
        let mode = spec.text("completionMode");
        let modes = ["NonIndexed", "Indexed"];
        errors.extend(check::one_of(&format!("{path}.completionMode"), mode, &modes));
        if mode == "Indexed" && !spec.has("completions") {
            let detail = "when completion mode is Indexed";
            errors.push(FieldError::required(format!("{path}.completions"), detail));
        }
    }
    errors.extend(jobpolicy::policies(spec, path));
    let has_failure_policy = spec.has("podFailurePolicy");
    if spec.has("podReplacementPolicy") {
        let policies = ["Failed", "TerminatingOrFailed"];
        let policies = if has_failure_policy { &policies[..1] } else { &policies[..] };
        let policy = spec.text("podReplacementPolicy");
        errors.extend(check::one_of(&format!("{path}.podReplacementPolicy"), policy, policies));
    }
    let template = spec.get_or_null("template");
    errors.extend(pod::check::template(template, &format!("{path}.template")));
    let at = format!("{path}.template.spec.restartPolicy");
    match template.get_or_null("spec").text("restartPolicy") {
        "OnFailure" if has_failure_policy => {
            let detail = "only \"Never\" is supported when podFailurePolicy is specified";
            errors.push(check::invalid(at, "OnFailure", detail));
        }
        "OnFailure" | "Never" => {}
        "" | "Always" => {
            let detail = "valid values: \"OnFailure\", \"Never\"";
            errors.push(FieldError::required(at, detail));
        }
        other => errors.extend(check::one_of(&at, other, &["OnFailure", "Never"])),
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resources_may_change_only_while_nothing_runs() {
        for (suspend, active, refused) in [(true, 0, false), (true, 1, true), (false, 0, true)] {
            let mut old = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "j", "uid": "u"},
                "spec": {"suspend": suspend, "template": {"spec": {"restartPolicy": "Never",
                    "containers": [{"name": "c", "image": "i"}]}}}});
            Job.default(&mut old);
            Job.prepare_create(&mut old);
            old["status"]["active"] = active.into();
            let mut new = old.clone();
            new["spec"]["template"]["spec"]["containers"][0]["resources"] =
                json!({"requests": {"cpu": "1"}});
            let errors = Job.validate_update(&new, &old);
            assert_eq!(errors.len(), usize::from(refused), "{errors:?}");
        }
    }
}
