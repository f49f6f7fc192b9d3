//! Defaults, validation and table rows for networking.k8s.io/v1 NetworkPolicy.
//!
//! If `policyTypes` is omitted, it is derived from the rules that are present.

use ipnet::IpNet;
use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::Value;

use super::check;
use super::equality::bump_generation_for;
use super::look::{EditFields, Look};
use super::show;
use crate::strategy::Strategy;

/// The strategy for NetworkPolicies.
#[derive(Debug)]
pub(crate) struct NetworkPolicy;

impl Strategy for NetworkPolicy {
    fn default(&self, object: &mut Value) {
        let spec = object.child("spec");
        if spec.list("policyTypes").is_empty() {
            let mut types = vec!["Ingress"];
            if !spec.list("egress").is_empty() {
                types.push("Egress");
            }
            spec.put("policyTypes", types);
        }
        for list in ["ingress", "egress"] {
            for rule in spec.items_mut(list) {
                for port in rule.items_mut("ports") {
                    port.default_to("protocol", "TCP");
                }
            }
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        object.child("metadata").put("generation", 1);
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        bump_generation_for("spec", object, old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let spec = object.get_or_null("spec");
        let selector = spec.get_or_null("podSelector");
        let mut errors = check::label_selector("spec.podSelector", selector);
        for (list, peers) in [("ingress", "from"), ("egress", "to")] {
            for (index, rule) in spec.list(list).iter().enumerate() {
                let path = format!("spec.{list}[{index}]");
                for (index, one) in rule.list("ports").iter().enumerate() {
                    errors.extend(validate_port(one, &format!("{path}.ports[{index}]")));
                }
                for (index, one) in rule.list(peers).iter().enumerate() {
                    errors.extend(validate_peer(one, &format!("{path}.{peers}[{index}]")));
                }
            }
        }
        let types = spec.list("policyTypes");
        if types.len() > 2 {
            let shown = spec.get_or_null("policyTypes");
            let detail = "may not specify more than two policyTypes";
            errors.push(FieldError::invalid("spec.policyTypes", shown, detail));
            return errors;
        }
        for (index, one) in types.iter().enumerate() {
            let path = format!("spec.policyTypes[{index}]");
            errors.extend(check::one_of(&path, one.as_str().unwrap_or(""), &["Egress", "Ingress"]));
        }
        errors
    }

    fn validate_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        self.validate_create(object)
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let selector = object.get_or_null("spec").get_or_null("podSelector");
        vec![show::name(object), show::selector_cell(selector).into(), show::age(object, now)]
    }
}

fn validate_port(one: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if one.has("protocol") {
        let path = format!("{path}.protocol");
        errors.extend(check::one_of(&path, one.text("protocol"), check::PROTOCOLS));
    }
    if one.has("port") {
        let port = one.get_or_null("port");
        errors.extend(check::port_or_name(&format!("{path}.port"), port));
        if let Some(end) = one.int_opt("endPort") {
            let path = format!("{path}.endPort");
            match port.as_i64() {
                None => {
                    let detail = "may not be specified when `port` is non-numeric";
                    errors.push(FieldError::invalid(path, &end.into(), detail));
                }
                Some(port) if end < port => {
                    let detail = "must be greater than or equal to `port`";
                    errors.push(FieldError::invalid(path, &end.into(), detail));
                }
                Some(_) => errors.extend(check::port(&path, end)),
            }
        }
    } else if let Some(end) = one.int_opt("endPort") {
        let detail = "may not be specified when `port` is not specified";
        errors.push(FieldError::invalid(format!("{path}.endPort"), &end.into(), detail));
    }
    errors
}

fn validate_peer(one: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for field in ["podSelector", "namespaceSelector"] {
        errors.extend(check::label_selector(&format!("{path}.{field}"), one.get_or_null(field)));
    }
    let selectors = one.has("podSelector") || one.has("namespaceSelector");
    if one.has("ipBlock") {
        errors.extend(validate_ip_block(&one["ipBlock"], &format!("{path}.ipBlock")));
        if selectors {
            let detail = "may not specify both ipBlock and another peer";
            errors.push(FieldError::forbidden(path, detail));
        }
    } else if !selectors {
        errors.push(FieldError::required(path, "must specify a peer"));
    }
    errors
}

fn validate_ip_block(block: &Value, path: &str) -> Vec<FieldError> {
    if block.text("cidr").is_empty() {
        return check::required(path, block, &["cidr"]);
    }
    let mut errors = check::cidr(&format!("{path}.cidr"), block.text("cidr"));
    let Ok(whole) = block.text("cidr").parse::<IpNet>() else { return errors };
    for (index, except) in block.list("except").iter().filter_map(Value::as_str).enumerate() {
        let path = format!("{path}.except[{index}]");
        errors.extend(check::cidr(&path, except));
        let is_outside =
            |part: IpNet| !whole.contains(&part) || part.prefix_len() == whole.prefix_len();
        if except.parse().is_ok_and(is_outside) {
            errors.push(check::invalid(path, except, "must be a strict subset of `cidr`"));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_fields_get_their_validation_messages() {
        let mut policy = json!({"spec": {"podSelector": {}, "policyTypes": ["Sideways"], "ingress": [{
            "ports": [{"port": "http", "endPort": 5}, {"port": 80, "endPort": 79}],
            "from": [{}, {"ipBlock": {"cidr": "10.0.0.0/8"}, "podSelector": {}}]}]}});
        NetworkPolicy.default(&mut policy);
        let got: Vec<_> =
            NetworkPolicy.validate_create(&policy).iter().map(ToString::to_string).collect();
        assert_eq!(
            got,
            [
                "spec.ingress[0].ports[0].endPort: Invalid value: 5: may not be specified when `port` is non-numeric",
                "spec.ingress[0].ports[1].endPort: Invalid value: 79: must be greater than or equal to `port`",
                "spec.ingress[0].from[0]: Required value: must specify a peer",
                "spec.ingress[0].from[1]: Forbidden: may not specify both ipBlock and another peer",
                "spec.policyTypes[0]: Unsupported value: \"Sideways\": supported values: \"Egress\", \"Ingress\"",
            ]
        );
    }

    #[test]
    fn policy_types_follow_the_rules() {
        let mut policy = json!({"spec": {"egress": [{}]}});
        NetworkPolicy.default(&mut policy);
        assert_eq!(policy["spec"]["policyTypes"], json!(["Ingress", "Egress"]));
    }
}
