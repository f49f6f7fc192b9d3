//! The checks that the Restricted Pod Security Standard adds. Most of them fail on an unset field.

use std::collections::BTreeSet;

use serde_json::Value;

use super::baseline::{added_beyond, confines, describe_added, seccomp_violation};
use super::checks::{
    Subject, Violation, bad_values, containers_named, found, name_of, plural, quoted, setters,
};

const VOLUMES: &[&str] = &[
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

/// From 1.25, Windows pods are exempt from the checks that apply only to Linux.
fn is_exempt(subject: &Subject<'_>) -> bool {
    subject.version >= 25 && subject.is_windows()
}

pub(super) fn privilege_escalation(subject: &Subject<'_>) -> Option<Violation> {
    let may = |one: &&Value| one["securityContext"]["allowPrivilegeEscalation"] != false;
    let bad = subject.containers_where(may);
    if bad.is_empty() || is_exempt(subject) {
        return None;
    }
    let who = containers_named(&bad);
    let detail = format!("{who} must set securityContext.allowPrivilegeEscalation=false");
    found("allowPrivilegeEscalation != false", detail)
}

pub(super) fn capabilities(subject: &Subject<'_>) -> Option<Violation> {
    if is_exempt(subject) {
        return None;
    }
    let keeps = |one: &&Value| {
        let dropped = one["securityContext"]["capabilities"]["drop"].as_array();
        !dropped.into_iter().flatten().any(|one| one == "ALL")
    };
    let keeping = subject.containers_where(keeps);
    let (adding, added) = added_beyond(subject, &["NET_BIND_SERVICE"]);
    let mut details = Vec::new();
    if !keeping.is_empty() {
        let who = containers_named(&keeping);
        details.push(format!(r#"{who} must set securityContext.capabilities.drop=["ALL"]"#));
    }
    if !adding.is_empty() {
        details.push(describe_added(&adding, &added));
    }
    if details.is_empty() { None } else { found("unrestricted capabilities", details.join("; ")) }
}

pub(super) fn volumes(subject: &Subject<'_>) -> Option<Violation> {
    let volumes = subject.spec["volumes"].as_array().into_iter().flatten();
    let source = |volume: &Value| {
        let mut fields = volume.as_object().into_iter().flatten();
        fields
            .find(|(field, value)| *field != "name" && !value.is_null())
            .map(|(field, _)| field.clone())
    };
    let bad = volumes.filter_map(|volume| {
        let source = source(volume).unwrap_or_else(|| "unknown".to_owned());
        (!VOLUMES.contains(&source.as_str())).then(|| (name_of(volume), source))
    });
    let (names, kinds): (Vec<&str>, BTreeSet<String>) = bad.unzip();
    if names.is_empty() {
        return None;
    }
    let (volumes, uses) =
        (plural(names.len(), "volume", "volumes"), plural(names.len(), "uses", "use"));
    let word = plural(kinds.len(), "restricted volume type", "restricted volume types");
    let detail = format!("{volumes} {} {uses} {word} {}", quoted(names), quoted(kinds));
    found("restricted volume types", detail)
}

/// Containers that leave a field unset and inherit no valid value from the pod.
fn containers_without<'a>(
    subject: &Subject<'a>,
    pod_is_good: bool,
    setting: impl Fn(&Value) -> bool,
) -> Vec<&'a str> {
    subject.containers_where(|one| !pod_is_good && !setting(&one["securityContext"]))
}

pub(super) fn non_root(subject: &Subject<'_>) -> Option<Violation> {
    if subject.version >= 35 && subject.has_user_namespace() {
        return None;
    }
    let reason = "runAsNonRoot != true";
    let setting = |owner: &Value| owner["securityContext"]["runAsNonRoot"].as_bool();
    let bad = subject.containers_where(|one| setting(one) == Some(false));
    let setters = setters(setting(subject.spec) == Some(false), &bad);
    if !setters.is_empty() {
        let who = setters.join(" and ");
        return found(reason, format!("{who} must not set securityContext.runAsNonRoot=false"));
    }
    let is_set = |context: &Value| context["runAsNonRoot"].is_boolean();
    let unset = containers_without(subject, setting(subject.spec) == Some(true), is_set);
    if unset.is_empty() {
        return None;
    }
    let who = containers_named(&unset);
    found(reason, format!("pod or {who} must set securityContext.runAsNonRoot=true"))
}

pub(super) fn user(subject: &Subject<'_>) -> Option<Violation> {
    if subject.version >= 35 && subject.has_user_namespace() {
        return None;
    }
    let is_root = |owner: &Value| owner["securityContext"]["runAsUser"] == 0;
    let setters = setters(is_root(subject.spec), &subject.containers_where(|one| is_root(one)));
    if setters.is_empty() {
        return None;
    }
    found("runAsUser=0", format!("{} must not set runAsUser=0", setters.join(" and ")))
}

pub(super) fn seccomp(subject: &Subject<'_>) -> Option<Violation> {
    if is_exempt(subject) {
        return None;
    }
    let (pod, containers, values) =
        bad_values(subject, |context| &context["seccompProfile"]["type"], confines);
    if let Some(found) = seccomp_violation(&setters(pod, &containers), &values) {
        return Some(found);
    }
    let setting = |context: &Value| !context["seccompProfile"].is_null();
    let unset = containers_without(subject, setting(&subject.spec["securityContext"]), setting);
    if unset.is_empty() {
        return None;
    }
    let who = containers_named(&unset);
    let what = r#"securityContext.seccompProfile.type to "RuntimeDefault" or "Localhost""#;
    found("seccompProfile", format!("pod or {who} must set {what}"))
}
