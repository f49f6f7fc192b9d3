//! Defaulting and validation of a Service's IP families. `cluster` lists the families of the
//! Service CIDRs, primary first.
//!
//! Kubernetes does this before other validation, in stages that each fail the request, so these
//! errors come alone. Families are defaulted only where it would, so that errors show what was
//! sent.

use kijabi_model::field::FieldError;
use serde_json::Value;

use super::{is_headless, needs_cluster_ip};
use crate::check;
use crate::kinds::look::{EditFields, Look, Repeats};

const POLICY: &str = "ipFamilyPolicy";
/// The two list fields, with the singular and plural that errors use.
const LISTS: [(&str, &str, &str); 2] =
    [("clusterIPs", "cluster IP", "cluster IPs"), ("ipFamilies", "IP family", "IP families")];

/// A headless Service without a selector needs no range, and may have any families.
fn is_headless_selectorless(spec: &Value) -> bool {
    spec.text("clusterIP") == "None" && spec.size("selector") == 0
}

/// Fills in the policy and the families. `before` is null for a new Service. An ExternalName has
/// neither, and no policy for internal traffic.
pub(super) fn default(spec: &mut Value, before: &Value, cluster: &[&str]) {
    if !needs_cluster_ip(spec) {
        if matches!(spec.text("internalTrafficPolicy"), "Cluster" | "Local") {
            spec.drop_field("internalTrafficPolicy");
        }
        return;
    }
    if keeps_families(spec, before) {
        return;
    }
    let usual = if is_headless_selectorless(spec) { "RequireDualStack" } else { "SingleStack" };
    spec.default_to(POLICY, before[POLICY].as_str().unwrap_or(usual));
    let is_single = spec.text(POLICY) == "SingleStack";
    if !validate_cluster_ips(spec).is_empty() {
        return;
    }
    for (list, ..) in LISTS {
        if is_single && before.list(list).len() > 1 && spec[list] == before[list] {
            spec.put(list, before.list(list)[..1].to_vec());
        }
    }
    if !validate(spec, before, cluster).is_empty() {
        return;
    }
    let mut families = spec.list("ipFamilies").to_vec();
    families.extend(implied(spec).map(|(_, family)| family.into()));
    if families.is_empty() {
        families.extend(cluster.first().map(|it| (*it).into()));
    }
    if (is_headless_selectorless(spec) || cluster.len() == 2) && families.len() == 1 && !is_single {
        families.push(if families[0] == "IPv4" { "IPv6" } else { "IPv4" }.into());
    }
    spec.put("ipFamilies", families);
}

/// A `PreferDualStack` Service keeps its families when the cluster gains or loses one.
fn keeps_families(spec: &Value, before: &Value) -> bool {
    let is_same = |field: &str| spec[field] == before[field];
    spec.text(POLICY) == "PreferDualStack"
        && [POLICY, "clusterIPs", "ipFamilies"].into_iter().all(is_same)
}

/// The addresses for which no family is named: the index of each, and its family.
fn implied(spec: &Value) -> impl Iterator<Item = (usize, &'static str)> {
    let addresses = spec.list("clusterIPs").iter().filter_map(Value::as_str);
    let addresses = addresses.take_while(|ip| *ip != "None").enumerate();
    let without_family = addresses.skip(spec.list("ipFamilies").len());
    without_family.map(|(index, ip)| (index, if check::is_ipv6(ip) { "IPv6" } else { "IPv4" }))
}

/// The errors of the first stage that has any.
pub(super) fn validate(spec: &Value, before: &Value, cluster: &[&str]) -> Vec<FieldError> {
    if !needs_cluster_ip(spec) || keeps_families(spec, before) {
        return Vec::new();
    }
    let stages = [
        validate_cluster_ips(spec),
        validate_against_policy(spec, before, cluster),
        validate_against_cluster(spec, cluster),
    ];
    stages.into_iter().find(|errors| !errors.is_empty()).unwrap_or_default()
}

fn validate_against_policy(spec: &Value, before: &Value, cluster: &[&str]) -> Vec<FieldError> {
    let (mut errors, policy) = (Vec::new(), spec.text(POLICY));
    for (list, one, several) in LISTS {
        let count = spec.list(list).len();
        let detail = match policy {
            "SingleStack" if count == 2 => format!(
                "must be 'RequireDualStack' or 'PreferDualStack' when multiple {several} are specified"
            ),
            "RequireDualStack" | "PreferDualStack"
                if (1..before.list(list).len()).contains(&count) =>
            {
                format!("must be 'SingleStack' to release the secondary {one}")
            }
            _ => continue,
        };
        errors.push(check::invalid("spec.ipFamilyPolicy", policy, &detail));
    }
    for (index, family) in implied(spec).filter(|(_, family)| !cluster.contains(family)) {
        let detail = format!("{family} is not configured on this cluster");
        errors.push(FieldError::invalid(
            format!("spec.clusterIPs[{index}]"),
            &spec["clusterIPs"],
            &detail,
        ));
    }
    errors
}

fn validate_against_cluster(spec: &Value, cluster: &[&str]) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if is_headless_selectorless(spec) {
        return errors;
    }
    if spec.text(POLICY) == "RequireDualStack" && cluster.len() < 2 {
        let detail = "this cluster is not configured for dual-stack services";
        errors.push(check::invalid("spec.ipFamilyPolicy", "RequireDualStack", detail));
    }
    for (index, family) in spec
        .list("ipFamilies")
        .iter()
        .enumerate()
        .filter(|(_, one)| cluster.iter().all(|it| *one != it))
    {
        let path = format!("spec.ipFamilies[{index}]");
        errors.push(FieldError::invalid(path, family, "not configured on this cluster"));
    }
    errors
}

fn validate_cluster_ips(spec: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let path = "spec.clusterIPs";
    let (ip, all) = (spec.text("clusterIP"), spec.list("clusterIPs"));
    let shown = spec.get_or_null("clusterIPs");
    match (ip, all.first()) {
        ("", None) => {}
        ("", Some(_)) => {
            let detail = "must be empty when `clusterIP` is not specified";
            errors.push(FieldError::invalid(path, shown, detail));
        }
        (_, None) => errors.push(FieldError::required(path, "")),
        (ip, Some(first)) if first != ip => {
            errors.push(FieldError::invalid(path, shown, "first value must match `clusterIP`"));
        }
        _ => {}
    }
    errors.extend(validate_families(spec));
    let mut bad = false;
    for (index, ip) in all.iter().enumerate() {
        if index == 0 && ip == "None" {
            if all.len() > 1 {
                bad = true;
                let detail = "'None' must be the first and only value";
                errors.push(FieldError::invalid(path, shown, detail));
            }
            continue;
        }
        let wrong = check::ip(&format!("{path}[{index}]"), ip.as_str().unwrap_or(""));
        bad |= !wrong.is_empty();
        errors.extend(wrong);
    }
    if all.len() > 2 {
        errors.push(FieldError::invalid(path, shown, "may only hold up to 2 values"));
    }
    if bad {
        return errors;
    }
    let six = |ip: &Value| ip.as_str().is_some_and(check::is_ipv6);
    if all.len() == 2 && all.iter().filter(|ip| six(ip)).count() != 1 {
        let detail = "may specify no more than one IP for each IP family";
        errors.push(FieldError::invalid(path, shown, detail));
    }
    if !is_headless(spec) {
        for (index, (ip, family)) in all.iter().zip(spec.list("ipFamilies")).enumerate() {
            let other = if six(ip) { "IPv4" } else { "IPv6" };
            if family == other {
                let family = family.as_str().unwrap_or("");
                let detail =
                    format!("expected an {family} value as indicated by `ipFamilies[{index}]`");
                errors.push(FieldError::invalid(format!("{path}[{index}]"), ip, &detail));
            }
        }
    }
    errors
}

fn validate_families(spec: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let families = spec.list("ipFamilies");
    let repeats = Repeats::of(families, ToString::to_string);
    for (index, family) in families.iter().enumerate() {
        let path = format!("spec.ipFamilies[{index}]");
        errors.extend(check::one_of(&path, family.as_str().unwrap_or(""), &["IPv4", "IPv6"]));
        if repeats.at(index) {
            errors.push(FieldError::duplicate(path, family));
        }
    }
    if spec.has("ipFamilyPolicy") {
        let policies = ["PreferDualStack", "RequireDualStack", "SingleStack"];
        errors.extend(check::one_of("spec.ipFamilyPolicy", spec.text("ipFamilyPolicy"), &policies));
    }
    errors
}
