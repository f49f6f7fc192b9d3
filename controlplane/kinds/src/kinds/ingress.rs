//! Validation and table rows for networking.k8s.io/v1 Ingress.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use super::check;
use super::equality::bump_generation_for;
use super::look::{EditFields, Look};
use super::show;
use crate::strategy::Strategy;

/// The strategy for Ingresses.
#[derive(Debug)]
pub(crate) struct Ingress;

impl Strategy for Ingress {
    fn prepare_create(&self, object: &mut Value) {
        object.put("status", json!({"loadBalancer": {}}));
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
        let spec = object.get_or_null("spec");
        let mut errors = Vec::new();
        if spec.list("rules").is_empty() && !spec.has("defaultBackend") {
            let detail = "either `defaultBackend` or `rules` must be specified";
            let shown = spec.get_or_null("rules");
            errors.push(FieldError::invalid("spec", shown, detail));
        }
        for (index, tls) in spec.list("tls").iter().enumerate() {
            for (at, host) in tls.list("hosts").iter().enumerate() {
                let path = format!("spec.tls[{index}].hosts[{at}]");
                errors.extend(validate_host_name(&path, host.as_str().unwrap_or("")));
            }
            let secret = tls.text("secretName");
            if !secret.is_empty() {
                let path = format!("spec.tls[{index}].secretName");
                errors.extend(check::dns_subdomain(&path, secret));
            }
        }
        for (index, rule) in spec.list("rules").iter().enumerate() {
            errors.extend(validate_rule(rule, &format!("spec.rules[{index}]")));
        }
        if spec.has("defaultBackend") {
            errors.extend(validate_backend(
                spec.get_or_null("defaultBackend"),
                "spec.defaultBackend",
            ));
        }
        if spec.has("ingressClassName") {
            let class = spec.text("ingressClassName");
            errors.extend(check::dns_subdomain("spec.ingressClassName", class));
        }
        errors
    }

    fn validate_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        self.validate_create(object)
    }

    fn validate_status_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        for (index, one) in object["status"]["loadBalancer"].list("ingress").iter().enumerate() {
            let path = format!("status.loadBalancer.ingress[{index}]");
            if let Some(ip) = one["ip"].as_str() {
                errors.extend(check::ip(&format!("{path}.ip"), ip));
            }
            if let Some(host) = one["hostname"].as_str() {
                errors.extend(check::dns_subdomain(&format!("{path}.hostname"), host));
                errors.extend(not_an_ip(&format!("{path}.hostname"), host));
            }
        }
        errors
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = object.get_or_null("spec");
        let hosts: Vec<String> = spec
            .list("rules")
            .iter()
            .map(|rule| rule.text("host").to_owned())
            .filter(|host| !host.is_empty())
            .collect();
        let status = object.get_or_null("status").get_or_null("loadBalancer");
        let addresses: Vec<&str> = status
            .list("ingress")
            .iter()
            .map(|one| show::or(one.text("ip"), one.text("hostname")))
            .filter(|one| !one.is_empty())
            .collect();
        vec![
            show::name(object),
            show::or(spec.text("ingressClassName"), show::NONE).into(),
            show::or(&show::first_three(&hosts), "*").into(),
            addresses.join(",").into(),
            if spec.list("tls").is_empty() { "80" } else { "80, 443" }.into(),
            show::age(object, now),
        ]
    }
}

fn not_an_ip(path: &str, host: &str) -> Option<FieldError> {
    let is_ip = host.parse::<std::net::IpAddr>().is_ok();
    is_ip.then(|| check::invalid(path, host, "must be a DNS name, not an IP address"))
}

/// A reference to an object of any kind: a backend, or the parameters of a class.
pub(super) fn typed_reference(reference: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = check::required(path, reference, &["kind", "name"]);
    if let Some(group) = reference["apiGroup"].as_str() {
        errors.extend(check::dns_subdomain(&format!("{path}.apiGroup"), group));
    }
    for field in ["kind", "name"] {
        let value = reference.text(field);
        errors.extend(check::texts(
            &format!("{path}.{field}"),
            value,
            check::path_segment_name(value, false),
        ));
    }
    errors
}

fn validate_host_name(path: &str, host: &str) -> Vec<FieldError> {
    if host.contains('*') {
        return check::texts(path, host, kijabi_model::name::wildcard_dns1123_subdomain(host));
    }
    check::dns_subdomain(path, host)
}

fn validate_rule(rule: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if !rule.text("host").is_empty() {
        let (path, host) = (format!("{path}.host"), rule.text("host"));
        errors.extend(not_an_ip(&path, host));
        errors.extend(validate_host_name(&path, host));
    }
    if !rule.has("http") {
        return errors;
    }
    let path = format!("{path}.http.paths");
    let paths = rule.get_or_null("http").list("paths");
    if paths.is_empty() {
        errors.push(FieldError::required(path.clone(), ""));
    }
    for (index, one) in paths.iter().enumerate() {
        errors.extend(validate_http_path(one, &format!("{path}[{index}]")));
    }
    errors
}

fn validate_http_path(one: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let at = format!("{path}.path");
    let place = one.text("path");
    match one.text("pathType") {
        "Exact" | "Prefix" => {
            if !place.starts_with('/') {
                errors.push(check::invalid(at.clone(), place, "must be an absolute path"));
            }
            for bad in ["//", "/./", "/../", "%2f", "%2F"] {
                if place.contains(bad) {
                    let detail = format!("must not contain '{bad}'");
                    errors.push(check::invalid(at.clone(), place, &detail));
                }
            }
            for bad in ["/..", "/."] {
                if place.ends_with(bad) {
                    let detail = format!("cannot end with '{bad}'");
                    errors.push(check::invalid(at.clone(), place, &detail));
                }
            }
        }
        "ImplementationSpecific" => {
            if !place.is_empty() && !place.starts_with('/') {
                errors.push(check::invalid(at, place, "must be an absolute path"));
            }
        }
        "" => {
            errors.push(FieldError::required(
                format!("{path}.pathType"),
                "pathType must be specified",
            ));
        }
        other => {
            let types = ["Exact", "ImplementationSpecific", "Prefix"];
            errors.extend(check::one_of(&format!("{path}.pathType"), other, &types));
        }
    }
    errors.extend(validate_backend(one.get_or_null("backend"), &format!("{path}.backend")));
    errors
}

fn validate_backend(one: &Value, path: &str) -> Vec<FieldError> {
    let (service, resource) = (one.has("service"), one.has("resource"));
    if service && resource {
        let detail = "cannot set both resource and service backends";
        return vec![check::invalid(path, "", detail)];
    }
    if resource {
        return typed_reference(&one["resource"], &format!("{path}.resource"));
    }
    if !service {
        let detail = "must set one of resource or service";
        return vec![FieldError::required(path, detail)];
    }
    let service = one.get_or_null("service");
    let mut errors = Vec::new();
    let at = format!("{path}.service.name");
    match service.text("name") {
        "" => errors.push(FieldError::required(at, "")),
        name => errors.extend(check::dns_label(&at, name)),
    }
    let port = service.get_or_null("port");
    let at = format!("{path}.service.port");
    match (port.text("name"), port.int("number")) {
        ("", 0) => errors.push(FieldError::required(at, "port name or number is required")),
        ("", number) => errors.extend(check::port(&format!("{at}.number"), number)),
        (name, 0) => {
            let texts = kijabi_model::name::port_name(name);
            errors.extend(check::texts(&format!("{at}.name"), name, texts));
        }
        _ => errors.push(check::invalid(path, "", "cannot set both port name & port number")),
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_fields_get_their_validation_messages() {
        let ingress = json!({"spec": {"rules": [{"host": "10.0.0.1", "http": {"paths": [
            {"path": "x//y", "pathType": "Exact", "backend": {}},
            {"pathType": "Near", "backend": {"service": {"name": "s", "port": {}}}},
            {"backend": {"service": {"name": "s", "port": {"name": "a", "number": 1}}}}]}}]}});
        let got: Vec<_> =
            Ingress.validate_create(&ingress).iter().map(ToString::to_string).collect();
        assert_eq!(
            got,
            [
                "spec.rules[0].host: Invalid value: \"10.0.0.1\": must be a DNS name, not an IP address",
                "spec.rules[0].http.paths[0].path: Invalid value: \"x//y\": must be an absolute path",
                "spec.rules[0].http.paths[0].path: Invalid value: \"x//y\": must not contain '//'",
                "spec.rules[0].http.paths[0].backend: Required value: must set one of resource or service",
                "spec.rules[0].http.paths[1].pathType: Unsupported value: \"Near\": supported values: \"Exact\", \"ImplementationSpecific\", \"Prefix\"",
                "spec.rules[0].http.paths[1].backend.service.port: Required value: port name or number is required",
                "spec.rules[0].http.paths[2].pathType: Required value: pathType must be specified",
                "spec.rules[0].http.paths[2].backend: Invalid value: \"\": cannot set both port name & port number",
            ]
        );
    }
}
