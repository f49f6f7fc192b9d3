//! Strategies for networking.k8s.io/v1 IPAddress and ServiceCIDR.

use std::net::IpAddr;

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use kijabi_model::{name, objectmeta};
use serde_json::{Value, json};

use super::look::{EditFields, Look};
use super::table::{AGE, NAME, text};
use super::{check, show};
use crate::strategy::{Column, Strategy};

pub(crate) const IP_ADDRESS: &[Column] =
    &[NAME, text("ParentRef", "The object that has the address."), AGE];
pub(crate) const SERVICE_CIDR: &[Column] =
    &[NAME, text("CIDRs", "Ranges from which services get their addresses."), AGE];

/// The strategy for IPAddresses.
#[derive(Debug)]
pub(crate) struct IpAddress;

/// The strategy for ServiceCIDRs.
#[derive(Debug)]
pub(crate) struct ServiceCidr;

impl Strategy for IpAddress {
    fn validate_name(&self, name: &str, _prefix: bool) -> Vec<String> {
        match name.parse::<IpAddr>() {
            Ok(address) if address.to_string() == name => Vec::new(),
            Ok(address) => vec![format!("must be in canonical form ({:?})", address.to_string())],
            Err(_) => {
                vec!["must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)".to_owned()]
            }
        }
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let parent = object.get_or_null("spec").get_or_null("parentRef");
        let path = "spec.parentRef";
        if parent.is_null() {
            return vec![FieldError::required(path, "")];
        }
        let mut errors = Vec::new();
        if !parent.text("group").is_empty() {
            errors.extend(check::dns_subdomain(&format!("{path}.group"), parent.text("group")));
        }
        for (field, is_required) in [("resource", true), ("name", true), ("namespace", false)] {
            let (path, value) = (format!("{path}.{field}"), parent.text(field));
            if !value.is_empty() {
                errors.extend(check::texts(&path, value, name::path_segment(value, false)));
            } else if is_required {
                errors.push(FieldError::required(path, ""));
            }
        }
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let parent = |one: &Value| one.get_or_null("spec").get_or_null("parentRef").clone();
        let mut errors = self.validate_create(object);
        errors.extend(check::immutable("spec.parentRef", &parent(object), &parent(old)));
        errors
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let parent = object.get_or_null("spec").get_or_null("parentRef");
        let resource = match parent.text("group") {
            "" => parent.text("resource").to_owned(),
            group => format!("{}.{group}", parent.text("resource")),
        };
        let parts = [resource.as_str(), parent.text("namespace"), parent.text("name")];
        let shown: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        let shown = if parent.is_null() { "<none>".into() } else { shown.join("/") };
        vec![show::name(object), shown.into(), show::age(object, now)]
    }
}

fn cidrs(object: &Value) -> Vec<&str> {
    object.get_or_null("spec").list("cidrs").iter().filter_map(Value::as_str).collect()
}

impl Strategy for ServiceCidr {
    fn prepare_create(&self, object: &mut Value) {
        object.put("status", json!({}));
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("status", old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        let wished = std::mem::replace(object, old.clone());
        object.copy_field("status", &wished);
        for field in ["managedFields", "resourceVersion"] {
            objectmeta::set(object, field, wished["metadata"][field].clone());
        }
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let (path, all) = ("spec.cidrs", cidrs(object));
        let shown = object.get_or_null("spec").get_or_null("cidrs");
        match all.as_slice() {
            [] => return vec![FieldError::required(path, "at least one CIDR required")],
            [_, _, _, ..] => {
                return vec![FieldError::invalid(path, shown, "may only hold up to 2 values")];
            }
            _ => {}
        }
        let each = all.iter().enumerate();
        let mut errors: Vec<FieldError> =
            each.flat_map(|(index, cidr)| check::cidr(&format!("{path}[{index}]"), cidr)).collect();
        if let [one, other] = all.as_slice()
            && errors.is_empty()
            && one.contains(':') == other.contains(':')
        {
            let detail = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and \
                          2001:db8::/64";
            errors.push(FieldError::invalid(path, shown, detail));
        }
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let (now, before) = (cidrs(object), cidrs(old));
        // A second family may be added, and nothing else.
        let is_added = before.len() == 1 && now.len() == 2;
        if !is_added && now.len() != before.len() {
            let shown = object.get_or_null("spec").get_or_null("cidrs");
            return vec![FieldError::invalid("spec.cidrs", shown, check::IMMUTABLE)];
        }
        let pairs = now.iter().zip(&before).enumerate().filter(|(_, (now, before))| now != before);
        let mut errors: Vec<FieldError> = pairs
            .map(|(index, (now, _))| {
                check::invalid(format!("spec.cidrs[{index}]"), now, check::IMMUTABLE)
            })
            .collect();
        if is_added {
            errors.extend(self.validate_create(object));
        }
        errors
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![show::name(object), cidrs(object).join(",").into(), show::age(object, now)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_have_their_own_names_and_an_owner() {
        let name = |name: &str| IpAddress.validate_name(name, false);
        assert!(name("255.255.255.255").is_empty() && name("fe80::42:1dff:fe84:f9e2").is_empty());
        assert_eq!(name("FE80::1"), ["must be in canonical form (\"fe80::1\")"]);
        assert_eq!(name("x").len(), 1);
        let parent = json!({"group": "mygroup", "resource": "myresources", "name": "bar"});
        let object = |parent: Value| json!({"spec": {"parentRef": parent}});
        assert_eq!(IpAddress.validate_create(&object(parent.clone())), []);
        assert_eq!(IpAddress.validate_create(&object(json!({"name": "a/b"}))).len(), 2);
        let row = IpAddress.row(&object(parent), Timestamp::UNIX_EPOCH);
        assert_eq!(row[1], "myresources.mygroup/bar");
    }

    #[test]
    fn ranges_are_of_two_families_at_most() {
        let object = |cidrs: Value| json!({"spec": {"cidrs": cidrs}});
        let (one, both) =
            (object(json!(["10.0.0.0/24"])), object(json!(["10.0.0.0/24", "fd00::/64"])));
        assert_eq!(
            (ServiceCidr.validate_create(&one), ServiceCidr.validate_create(&both)),
            (vec![], vec![])
        );
        assert_eq!(ServiceCidr.validate_update(&both, &one), []);
        for wrong in [json!([]), json!(["10.0.0.1/24"]), json!(["10.0.0.0/24", "10.1.0.0/24"])] {
            assert_eq!(ServiceCidr.validate_create(&object(wrong.clone())).len(), 1, "{wrong}");
        }
        assert_eq!(ServiceCidr.validate_update(&one, &both).len(), 1);
        assert_eq!(ServiceCidr.validate_update(&object(json!(["10.1.0.0/24"])), &one).len(), 1);
    }
}
