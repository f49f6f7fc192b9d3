//! Converts CRDs from v1beta1, the version in which kube-apiserver stores them. There, fields
//! common to all versions appear once, at the top of the spec.

use serde_json::{Map, Value, json};

/// The `apiVersion` of stored CRDs.
pub const OLD_VERSION: &str = "apiextensions.k8s.io/v1beta1";
/// Fields that v1 has in each version, by their old names.
const FOR_ALL_VERSIONS: [(&str, &str); 4] = [
    ("validation", "schema"),
    ("subresources", "subresources"),
    ("additionalPrinterColumns", "additionalPrinterColumns"),
    ("selectableFields", "selectableFields"),
];

/// Converts a CRD to v1.
pub fn to_v1(definition: &mut Value) {
    definition["apiVersion"] = "apiextensions.k8s.io/v1".into();
    let Some(spec) = definition.get_mut("spec").and_then(Value::as_object_mut) else { return };
    let only = spec.remove("version").unwrap_or_default();
    if spec.get("versions").and_then(Value::as_array).is_none_or(Vec::is_empty) {
        spec.insert("versions".into(), json!([{"name": only, "served": true, "storage": true}]));
    }
    let common = FOR_ALL_VERSIONS.map(|(old, new)| (new, spec.remove(old).unwrap_or_default()));
    for version in spec.get_mut("versions").and_then(Value::as_array_mut).into_iter().flatten() {
        let Some(version) = version.as_object_mut() else { continue };
        for (name, value) in common.iter().filter(|(_, value)| !value.is_null()) {
            version.insert((*name).into(), value.clone());
        }
        let columns = version.get_mut("additionalPrinterColumns").and_then(Value::as_array_mut);
        for column in columns.into_iter().flatten().filter_map(Value::as_object_mut) {
            rename(column, "JSONPath", "jsonPath");
        }
    }
    // The default is true in v1beta1 and false in v1.
    if spec.get("preserveUnknownFields").is_none_or(Value::is_null) {
        spec.insert("preserveUnknownFields".into(), true.into());
    } else if spec["preserveUnknownFields"] == false {
        spec.remove("preserveUnknownFields");
    }
    let Some(conversion) = spec.get_mut("conversion").and_then(Value::as_object_mut) else {
        return;
    };
    rename(conversion, "webhookClientConfig", "clientConfig");
    let parts = ["clientConfig", "conversionReviewVersions"];
    let webhook = parts.iter().filter_map(|name| conversion.remove_entry(*name));
    let webhook: Map<String, Value> = webhook.collect();
    if !webhook.is_empty() {
        conversion.insert("webhook".into(), webhook.into());
    }
}

fn rename(fields: &mut Map<String, Value>, old: &str, new: &str) {
    if let Some(value) = fields.remove(old) {
        fields.insert(new.into(), value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn top_level_v1beta1_fields_are_copied_to_each_version() {
        let schema = json!({"openAPIV3Schema": {"type": "object"}});
        let mut stored = json!({
            "apiVersion": OLD_VERSION,
            "spec": {
                "version": "v2",
                "validation": schema,
                "additionalPrinterColumns": [{"name": "Size", "JSONPath": ".spec.size"}],
                "versions": [
                    {"name": "v2", "served": true, "storage": true, "subresources": {"status": {}}},
                    {"name": "v1", "served": true, "storage": false},
                ],
                "conversion": {"strategy": "Webhook", "webhookClientConfig": {"url": "https://x"},
                               "conversionReviewVersions": ["v1"]},
                "preserveUnknownFields": false,
            },
        });
        to_v1(&mut stored);
        let columns = json!([{"name": "Size", "jsonPath": ".spec.size"}]);
        let webhook =
            json!({"clientConfig": {"url": "https://x"}, "conversionReviewVersions": ["v1"]});
        assert_eq!(
            stored,
            json!({
                "apiVersion": "apiextensions.k8s.io/v1",
                "spec": {
                    "versions": [
                        {"name": "v2", "served": true, "storage": true, "schema": schema,
                         "subresources": {"status": {}}, "additionalPrinterColumns": columns},
                        {"name": "v1", "served": true, "storage": false, "schema": schema,
                         "additionalPrinterColumns": columns},
                    ],
                    "conversion": {"strategy": "Webhook", "webhook": webhook},
                },
            })
        );

        let mut oldest = json!({"apiVersion": OLD_VERSION, "spec": {"version": "v1"}});
        to_v1(&mut oldest);
        let versions = json!([{"name": "v1", "served": true, "storage": true}]);
        assert_eq!(oldest["spec"], json!({"versions": versions, "preserveUnknownFields": true}));
    }
}
