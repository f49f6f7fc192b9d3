//! Validation of updates through a pod's `/status`.

use std::collections::{BTreeMap, BTreeSet};

use kijabi_model::field::FieldError;
use serde_json::Value;

use super::annotations;
use crate::check;
use crate::kinds::look::{Look, Repeats};

const NOT_NEGATIVE: &str = "must be a non-negative integer";

/// Checks an update through `/status`.
pub(super) fn status(object: &Value, old: &Value) -> Vec<FieldError> {
    let (spec, status, before) =
        (object.get_or_null("spec"), object.get_or_null("status"), old.get_or_null("status"));
    let mut errors = annotations::validate_update(object, old);
    errors.extend(annotations::validate(object, "metadata.annotations"));
    errors.extend(validate_conditions(status));
    if spec.text("nodeName") != old.get_or_null("spec").text("nodeName") {
        errors.push(FieldError::forbidden("status.nodeName", "may not be changed directly"));
    }
    let nominated = status.text("nominatedNodeName");
    if !nominated.is_empty() && nominated != before.text("nominatedNodeName") {
        errors.extend(check::dns_subdomain("status.nominatedNodeName", nominated));
        if !spec.text("nodeName").is_empty() {
            let detail = "may not be set on pods that are already bound to a node";
            errors.push(FieldError::forbidden("status.nominatedNodeName", detail));
        }
    }
    let (class, class_before) = (status.get_or_null("qosClass"), before.get_or_null("qosClass"));
    errors.extend(check::immutable("status.qosClass", class, class_before));
    if spec.text("restartPolicy") != "Always" {
        let failures_restart = spec.text("restartPolicy") == "OnFailure";
        errors.extend(validate_state_transition(
            spec,
            status,
            before,
            "containerStatuses",
            failures_restart,
        ));
    }
    errors.extend(validate_claims(spec, status));
    errors.extend(validate_extended_claim(spec, &status["extendedResourceClaimStatus"]));
    errors.extend(validate_addresses(status));
    errors.extend(validate_users(status));
    errors.extend(validate_resource_health(spec, status));
    errors
}

fn validate_conditions(status: &Value) -> Vec<FieldError> {
    let generation = |owner: &Value, path: &str| {
        let value = &owner["observedGeneration"];
        let is_negative = owner.int("observedGeneration") < 0;
        is_negative
            .then(|| FieldError::invalid(format!("{path}.observedGeneration"), value, NOT_NEGATIVE))
    };
    let mut errors = Vec::from_iter(generation(status, "status"));
    for (index, condition) in status.list("conditions").iter().enumerate() {
        let path = format!("status.conditions[{index}]");
        errors.extend(generation(condition, &path));
        errors.extend(check::qualified_name(&format!("{path}.Type"), condition.text("type")));
    }
    errors
}

fn validate_claims(spec: &Value, status: &Value) -> Vec<FieldError> {
    let known: BTreeSet<_> =
        spec.list("resourceClaims").iter().map(|one| one.text("name")).collect();
    let all = status.list("resourceClaimStatuses");
    let repeats = Repeats::by(all, "name");
    let mut errors = Vec::new();
    for (index, one) in all.iter().enumerate() {
        let (path, name) = (format!("status.resourceClaimStatuses[{index}]"), one.text("name"));
        if !known.contains(name) {
            let detail = "must match the name of an entry in `spec.resourceClaims`";
            errors.push(check::invalid(format!("{path}.name"), name, detail));
        }
        if repeats.at(index) {
            errors.push(FieldError::duplicate(format!("{path}.name"), &name.into()));
        }
        if let Some(claim) = one["resourceClaimName"].as_str() {
            errors.extend(check::dns_subdomain(&format!("{path}.resourceClaimName"), claim));
        }
    }
    errors
}

/// The claim that the scheduler has made for the pod's extended resources.
fn validate_extended_claim(spec: &Value, claim: &Value) -> Vec<FieldError> {
    const PATH: &str = "status.extendedResourceClaimStatus";
    const KEY: [&str; 3] = ["containerName", "resourceName", "requestName"];
    const NO_CONTAINER: &str =
        "must match the name of an entry in spec.initContainers.name or spec.containers.name";
    const NO_RESOURCE: &str = "must match the extended resource name of an entry in spec.initContainers.resources.requests or spec.containers.resources.requests";
    if claim.is_null() {
        return Vec::new();
    }
    let containers = spec.list("initContainers").iter().chain(spec.list("containers"));
    let requests: BTreeMap<_, _> =
        containers.map(|it| (it.text("name"), &it["resources"]["requests"])).collect();
    let (mappings, mut seen, mut errors) =
        (claim.list("requestMappings"), BTreeSet::new(), Vec::new());
    if mappings.is_empty() {
        let detail = "at least one request mapping is required";
        errors.push(FieldError::required(format!("{PATH}.requestMappings"), detail));
    }
    for (index, mapping) in mappings.iter().enumerate() {
        let path = |field: &str| format!("{PATH}.requestMappings[{index}].{field}");
        let [container, resource, request] = KEY.map(|field| mapping.text(field));
        match requests.get(container) {
            None => errors.push(check::invalid(path("containerName"), container, NO_CONTAINER)),
            Some(all) if all[resource].is_null() => {
                errors.push(check::invalid(path("resourceName"), resource, NO_RESOURCE));
            }
            Some(_) => {}
        }
        errors.extend(check::dns_label(&format!("{PATH}.requestName"), request));
        if !seen.insert((container, resource, request)) {
            errors.extend(KEY.map(|field| FieldError::duplicate(path(field), &mapping[field])));
        }
    }
    let path = format!("{PATH}.resourceClaimName");
    match claim.text("resourceClaimName") {
        "" => errors.push(FieldError::required(path, "")),
        name => errors.extend(check::dns_subdomain(&path, name)),
    }
    errors
}

fn validate_addresses(status: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if let Some(first) =
        status.list("hostIPs").first().filter(|first| first.text("ip") != status.text("hostIP"))
    {
        errors.push(check::invalid(
            "status.hostIPs[0].ip",
            first.text("ip"),
            "must be equal to `hostIP`",
        ));
    }
    for list in ["podIPs", "hostIPs"] {
        let all: Vec<_> = status.list(list).iter().map(|one| one.text("ip")).collect();
        for (index, ip) in all.iter().enumerate() {
            errors.extend(check::ip(&format!("status.{list}[{index}]"), ip));
        }
        if !check::one_of_each_family(&all) {
            let detail = "may specify no more than one IP for each IP family";
            errors.push(FieldError::invalid(format!("status.{list}"), &status[list], detail));
        }
    }
    errors
}

/// The resources whose health a container's status reports must be the container's.
fn validate_resource_health(spec: &Value, status: &Value) -> Vec<FieldError> {
    let made = &status["extendedResourceClaimStatus"];
    let extended: BTreeSet<_> = made
        .list("requestMappings")
        .iter()
        .map(|it| {
            (made.text("resourceClaimName"), it.text("requestName"), it.text("containerName"))
        })
        .collect();
    let mut errors = Vec::new();
    for (statuses, list) in
        [("containerStatuses", "containers"), ("initContainerStatuses", "initContainers")]
    {
        let containers: BTreeMap<_, _> =
            spec.list(list).iter().map(|one| (one.text("name"), one)).collect();
        for (index, one) in status.list(statuses).iter().enumerate() {
            let Some(container) = containers.get(one.text("name")) else { continue };
            let resources = &container["resources"];
            for (at, resource) in one.list("allocatedResourcesStatus").iter().enumerate() {
                let name = resource.text("name");
                let (is_own, what) = match name.strip_prefix("claim:") {
                    Some(claim) => {
                        let (claim, request) = claim.split_once('/').unwrap_or((claim, ""));
                        let is_it = |one: &Value| {
                            (one.text("name"), one.text("request")) == (claim, request)
                        };
                        let is_extended = extended.contains(&(claim, request, one.text("name")));
                        (is_extended || resources.list("claims").iter().any(is_it), "claims")
                    }
                    None => (resources["requests"].has(name), "requests"),
                };
                if !is_own {
                    let path =
                        format!("status.{statuses}[{index}].allocatedResourcesStatus[{at}].name");
                    let detail = format!("must match one of the container's resource {what}");
                    errors.push(check::invalid(path, name, &detail));
                }
            }
        }
    }
    errors
}

fn validate_users(status: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for list in ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"] {
        for (index, container) in status.list(list).iter().enumerate() {
            let user = &container["user"]["linux"];
            let mut id = |field: &str, value: &Value, most: i64| {
                let Some(value) = value.as_i64() else { return };
                errors.extend(check::within(
                    &format!("status.{list}[{index}].user.linux.{field}"),
                    value,
                    0,
                    most,
                ));
            };
            id("uid", &user["uid"], u32::MAX.into());
            id("gid", &user["gid"], u32::MAX.into());
            for (at, group) in user.list("supplementalGroups").iter().enumerate() {
                id(&format!("supplementalGroups[{at}]"), group, u32::MAX.into());
            }
        }
    }
    errors
}

/// A container that will not be restarted stays terminated.
fn validate_state_transition(
    spec: &Value,
    status: &Value,
    before: &Value,
    list: &str,
    failures_restart: bool,
) -> Vec<FieldError> {
    let ended = |one: &Value| one.get_or_null("state").get_or_null("terminated").clone();
    let alive: BTreeSet<&str> = status
        .list(list)
        .iter()
        .filter(|one| !ended(one).is_object())
        .map(|one| one.text("name"))
        .collect();
    let mut errors = Vec::new();
    for (index, old) in before.list(list).iter().enumerate() {
        let end = ended(old);
        if !end.is_object() || (failures_restart && end.int("exitCode") != 0) {
            continue;
        }
        // A container's own restart policy and rules override the pod's.
        let may_restart = spec.list("containers").iter().any(|one| {
            one.text("name") == old.text("name")
                && (matches!(one.text("restartPolicy"), "Always" | "OnFailure")
                    || one.has("restartPolicyRules"))
        });
        if alive.contains(old.text("name")) && !may_restart {
            let detail = "may not be transitioned to non-terminated state";
            let path = format!("status.{list}[{index}].state");
            errors.push(FieldError::forbidden(path, detail));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    #[test]
    fn status_updates() {
        let ended =
            json!({"containerStatuses": [{"name": "c", "state": {"terminated": {"exitCode": 0}}}]});
        let running = json!({"containerStatuses": [{"name": "c", "state": {"running": {}}}]});
        let of = |policy: &str, status: &Value| json!({"spec": {"restartPolicy": policy}, "status": status});
        assert_eq!(super::status(&of("Always", &running), &of("Always", &ended)), []);
        let got = super::status(&of("Never", &running), &of("Never", &ended));
        assert_eq!(
            got.first().map(ToString::to_string).as_deref(),
            Some(
                "status.containerStatuses[0].state: Forbidden: may not be transitioned to non-terminated state"
            )
        );
    }
}
