//! Validation of resource names, requests and limits.
//!
//! Extended resources (`example.com/gpu`) and huge pages cannot be overcommitted, so their request
//! must equal their limit.

use std::collections::{BTreeMap, BTreeSet};

use kijabi_model::field::FieldError;
use kijabi_model::quantity::Quantity;
use serde_json::Value;

use super::resources::{amount, of_containers};
use crate::check;
use crate::kinds::look::Look;

const STANDARD: &[&str] = &[
    "cpu",
    "memory",
    "ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.ephemeral-storage",
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
    "pods",
    "resourcequotas",
    "services",
    "replicationcontrollers",
    "secrets",
    "configmaps",
    "persistentvolumeclaims",
    "storage",
    "requests.storage",
    "services.nodeports",
    "services.loadbalancers",
];
const INTEGER_RESOURCES: &[&str] = &[
    "pods",
    "resourcequotas",
    "services",
    "replicationcontrollers",
    "secrets",
    "configmaps",
    "persistentvolumeclaims",
    "services.nodeports",
    "services.loadbalancers",
];

fn is_huge_page(name: &str) -> bool {
    name.starts_with("hugepages-")
}

fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

pub(crate) fn is_extended(name: &str) -> bool {
    !is_native(name)
        && !name.starts_with("requests.")
        && kijabi_model::name::label_key(&format!("requests.{name}")).is_empty()
}

pub(crate) fn may_overcommit(name: &str) -> bool {
    is_native(name) && !is_huge_page(name)
}

/// The name of a resource that a container may have.
pub(crate) fn container_resource(path: &str, name: &str) -> Vec<FieldError> {
    let errors = check::qualified_name(path, name);
    if !errors.is_empty() {
        return errors;
    }
    let refuse = |detail: &str| vec![check::invalid(path, name, detail)];
    let mut errors = Vec::new();
    if !name.contains('/') {
        if !STANDARD.contains(&name) && !is_huge_page(name) {
            errors.extend(refuse("must be a standard resource type or fully qualified"));
        }
        let for_containers = matches!(name, "cpu" | "memory" | "ephemeral-storage");
        if !for_containers && !is_huge_page(name) {
            errors.extend(refuse("must be a standard resource for containers"));
        }
    } else if !is_native(name) && !is_extended(name) {
        errors.extend(refuse("doesn't follow extended resource name standard"));
    }
    errors
}

/// Whether this is a standard resource name for quotas.
pub(crate) fn is_standard_quota(name: &str) -> bool {
    STANDARD.contains(&name) || is_huge_page(name.strip_prefix("requests.").unwrap_or(name))
}

/// The name of a resource that a quota may limit.
pub(crate) fn quota_resource(path: &str, name: &str) -> Vec<FieldError> {
    let mut errors = check::qualified_name(path, name);
    if errors.is_empty() && !name.contains('/') {
        let huge = is_huge_page(name.strip_prefix("requests.").unwrap_or(name));
        if !STANDARD.contains(&name) && !huge {
            let detail = "must be a standard resource type or fully qualified";
            errors.push(check::invalid(path, name, detail));
            errors.push(check::invalid(path, name, "must be a standard resource for quota"));
        }
    }
    errors
}

/// A quantity must be non-negative, and an integer for countable resources.
pub(crate) fn quantity_of(path: &str, name: &str, value: &Value) -> Vec<FieldError> {
    let Some(amount) = amount(value) else { return Vec::new() };
    let mut errors = Vec::new();
    if amount.sign() < 0 {
        errors.push(FieldError::invalid(path, value, check::NOT_NEGATIVE));
    }
    if (INTEGER_RESOURCES.contains(&name) || is_extended(name)) && !amount.is_whole() {
        errors.push(FieldError::invalid(path, value, "must be an integer"));
    }
    errors
}

/// The `resources` of a container.
pub(crate) fn container(resources: &Value, claims: &BTreeSet<&str>, path: &str) -> Vec<FieldError> {
    let mut errors = validate_requirements(resources, container_resource, path);
    errors.extend(validate_claim_names(resources, claims, path));
    errors
}

/// Limits and requests; `name_rule` checks the name of a resource.
fn validate_requirements(
    resources: &Value,
    name_rule: fn(&str, &str) -> Vec<FieldError>,
    path: &str,
) -> Vec<FieldError> {
    let (mut errors, mut has_pages, mut has_compute) = (Vec::new(), false, false);
    for list in ["limits", "requests"] {
        for (name, value) in resources.entries(list) {
            let at = format!("{path}.{list}[{name}]");
            errors.extend(name_rule(&at, name));
            errors.extend(quantity_of(&at, name, value));
            if list == "requests" {
                errors.extend(validate_against_limit(resources, name, value, path));
            }
            errors.extend(validate_whole_pages(&at, name, value));
            has_pages |= is_huge_page(name);
            has_compute |= matches!(name, "cpu" | "memory");
        }
    }
    if has_pages && !has_compute {
        errors.push(FieldError::forbidden(path, "HugePages require cpu or memory"));
    }
    errors
}

fn validate_whole_pages(path: &str, name: &str, value: &Value) -> Option<FieldError> {
    let page = Quantity::parse(name.strip_prefix("hugepages-")?).ok();
    let page = page.and_then(Quantity::as_integer).filter(|bytes| *bytes > 0);
    let given = amount(value)?;
    let detail = format!("{given} is not positive integer multiple of {name}");
    page.is_none_or(|page| given.units() % page != 0)
        .then(|| FieldError::invalid(path, value, &detail))
}

/// A container uses a claim of its pod once as a whole, or each of its requests once.
fn validate_claim_names(resources: &Value, claims: &BTreeSet<&str>, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut seen: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (index, claim) in resources.list("claims").iter().enumerate() {
        let (name, request) = (claim.text("name"), claim.text("request"));
        let path = format!("{path}.claims[{index}]");
        if name.is_empty() {
            errors.push(FieldError::required(path, ""));
            continue;
        }
        if !request.is_empty() {
            errors.extend(check::dns_label(&format!("{path}.request"), request));
        }
        let requests = seen.entry(name).or_default();
        if requests.contains("") || (request.is_empty() && !requests.is_empty()) {
            errors.push(FieldError::duplicate(&path, &name.into()));
        } else if !requests.insert(request) {
            errors.push(FieldError::duplicate(&path, &format!("{name}/{request}").into()));
        }
        if !claims.contains(name) {
            errors.push(FieldError::not_found(path, &name.into()));
        }
    }
    errors
}

fn validate_against_limit(
    resources: &Value,
    name: &str,
    value: &Value,
    path: &str,
) -> Vec<FieldError> {
    let limits = resources.get_or_null("limits");
    if !limits.has(name) {
        if may_overcommit(name) {
            return Vec::new();
        }
        let detail = "Limit must be set for non overcommitable resources";
        return vec![FieldError::required(format!("{path}.limits"), detail)];
    }
    let limit = limits.get_or_null(name);
    let (Some(asked), Some(most)) = (amount(value), amount(limit)) else { return Vec::new() };
    let refuse = |how: &str| {
        let detail = format!("must be {how} {name} limit of {most}");
        vec![FieldError::invalid(format!("{path}.requests"), value, &detail)]
    };
    if asked != most && !may_overcommit(name) {
        return refuse("equal to");
    }
    if asked > most {
        return refuse("less than or equal to");
    }
    Vec::new()
}

/// Validates pod-level `resources`.
pub(super) fn pod_level(spec: &Value, path: &str) -> Vec<FieldError> {
    if !spec.has("resources") {
        return Vec::new();
    }
    if spec["os"].text("name") == "windows" {
        return vec![FieldError::forbidden(path, "may not be set for a windows pod")];
    }
    let resources = spec.get_or_null("resources");
    let mut errors = validate_requirements(resources, validate_pod_resource, path);
    for list in ["requests", "limits"] {
        for (name, sum) in of_containers(spec, list) {
            let own = &resources[list][&name];
            if (list == "requests" || is_huge_page(&name))
                && amount(own).is_some_and(|own| own < sum)
            {
                let detail =
                    format!("must be greater than or equal to aggregate container {list} of {sum}");
                errors.push(FieldError::invalid(format!("{path}.{list}[{name}]"), own, &detail));
            }
        }
    }
    for (index, container) in spec.list("containers").iter().enumerate() {
        for (name, limit) in container["resources"].entries("limits") {
            if let Some(most) =
                amount(&resources["limits"][name]).filter(|most| amount(limit) > Some(*most))
            {
                let detail = format!("must be less than or equal to pod limits of {most}");
                errors.push(FieldError::invalid(
                    format!("{path}.containers[{index}][{name}].limits"),
                    limit,
                    &detail,
                ));
            }
        }
    }
    if !resources.list("claims").is_empty() {
        let detail = "claims may not be set for Resources at pod-level";
        errors.push(FieldError::forbidden(format!("{path}.claims"), detail));
    }
    errors
}

fn validate_pod_resource(path: &str, name: &str) -> Vec<FieldError> {
    let errors = resource_name(path, name);
    if !errors.is_empty() || is_huge_page(name) {
        return errors;
    }
    check::one_of(path, name, &["cpu", "hugepages-", "memory"])
}

/// A resource name must be standard or have a domain prefix.
pub(crate) fn resource_name(path: &str, name: &str) -> Vec<FieldError> {
    let mut errors = check::qualified_name(path, name);
    if errors.is_empty() && !name.contains('/') && !is_standard_quota(name) {
        errors.push(check::invalid(
            path,
            name,
            "must be a standard resource type or fully qualified",
        ));
    }
    errors
}

/// The `overhead` of a pod.
pub(super) fn overhead(spec: &Value, path: &str) -> Vec<FieldError> {
    validate_requirements(
        &serde_json::json!({"limits": spec["overhead"]}),
        container_resource,
        path,
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_fields_get_their_validation_messages() {
        for (resources, wanted) in [
            (json!({"limits": {"cpu": "1"}, "requests": {"cpu": "1"}}), vec![]),
            (
                json!({"limits": {"cpu": "-1"}}),
                vec!["r.limits[cpu]: Invalid value: \"-1\": must be greater than or equal to 0"],
            ),
            (
                json!({"limits": {"cpus": "1"}}),
                vec![
                    "r.limits[cpus]: Invalid value: \"cpus\": must be a standard resource type or fully qualified",
                    "r.limits[cpus]: Invalid value: \"cpus\": must be a standard resource for containers",
                ],
            ),
            (
                json!({"limits": {"pods": "1"}}),
                vec![
                    "r.limits[pods]: Invalid value: \"pods\": must be a standard resource for containers",
                ],
            ),
            (
                json!({"limits": {"example.com/gpu": "500m"}}),
                vec!["r.limits[example.com/gpu]: Invalid value: \"500m\": must be an integer"],
            ),
            (
                json!({"requests": {"example.com/gpu": "1"}}),
                vec![
                    "r.limits: Required value: Limit must be set for non overcommitable resources",
                ],
            ),
            (
                json!({"limits": {"example.com/gpu": "2"}, "requests": {"example.com/gpu": "1"}}),
                vec![
                    "r.requests: Invalid value: \"1\": must be equal to example.com/gpu limit of 2",
                ],
            ),
            (
                json!({"limits": {"hugepages-2Mi": "2Mi"}}),
                vec!["r: Forbidden: HugePages require cpu or memory"],
            ),
            (json!({"claims": [{"name": "c"}]}), vec!["r.claims[0]: Not found: \"c\""]),
        ] {
            let got: Vec<_> = container(&resources, &BTreeSet::new(), "r")
                .iter()
                .map(ToString::to_string)
                .collect();
            assert_eq!(got, wanted, "{resources}");
        }
    }
}
