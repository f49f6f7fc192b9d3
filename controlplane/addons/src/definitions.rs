//! The CRDs of k3s' kinds. An existing CRD only gains the fields that it lacks.

use std::time::Duration;

use kijabi_common::backoff::Backoff;
use serde_json::{Map, Value, json};

use crate::api::{Api, path_of, text};

const RETRY: Backoff = Backoff { min: Duration::from_millis(100), max: Duration::from_secs(10) };
/// The JSON pointer to a CRD's `spec` properties.
pub(crate) const FIELDS: &str =
    "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties";
/// On a HelmChart: an administrator accepts helm's records of its release, whoever wrote them.
pub(crate) const TRUST_RELEASE: &str = "kijabi.io/trust-release";

/// Returns once the kind is served.
pub(crate) async fn ensure(api: &Api, definition: &Value) {
    let (spec, mut retries) = (&definition["spec"], RETRY.retries());
    let list =
        format!("/apis/{}/v1/{}?limit=1", text(&spec["group"]), text(&spec["names"]["plural"]));
    loop {
        let served = async {
            let path = path_of(definition);
            let Some(found) = api.get(&path).await? else {
                api.create(definition).await?;
                return Ok(None);
            };
            if let Some(patch) = completion(found, definition) {
                api.merge(&path, &patch).await?;
            }
            api.get(&list).await
        };
        let wait = retries.failed();
        match served.await {
            Ok(Some(_)) => return,
            Err(error) if wait > RETRY.max / 2 => {
                tracing::warn!(error = error.to_string(), list, "cannot define a kind for add-ons");
            }
            _ => {}
        }
        tokio::time::sleep(wait).await;
    }
}

/// The patch that adds missing fields to the definition of an older Kijabi or k3s.
fn completion(mut found: Value, wanted: &Value) -> Option<Value> {
    let fields = found.pointer_mut(FIELDS)?.as_object_mut()?;
    let before = fields.len();
    for (name, schema) in wanted.pointer(FIELDS)?.as_object()? {
        // A new default would change every chart, and so upgrade its release.
        if schema["default"].is_null() {
            fields.entry(name).or_insert_with(|| schema.clone());
        }
    }
    (fields.len() > before).then(|| {
        json!({
            "metadata": {"resourceVersion": found["metadata"]["resourceVersion"]},
            "spec": {"versions": found["spec"]["versions"]},
        })
    })
}

pub(crate) fn addon() -> Value {
    definition(
        "k3s.cattle.io",
        "Addon",
        &[],
        object(&[("source checksum", of("string"))]),
        &["source", "checksum"],
    )
}

pub(crate) fn chart() -> Value {
    let reference = object(&[("name", of("string"))]);
    let set =
        json!({"type": "object", "additionalProperties": {"x-kubernetes-int-or-string": true}});
    let fixed = json!([{"rule": "self == oldSelf", "message": "driver cannot be changed"}]);
    let driver = json!({
        "type": "string", "enum": ["secret", "configmap"], "default": "secret",
        "x-kubernetes-validations": fixed,
    });
    let own = [
        ("chart chartContent helmVersion jobImage repo repoCA", of("string")),
        ("targetNamespace timeout version", of("string")),
        ("authPassCredentials bootstrap createNamespace", of("boolean")),
        ("insecureSkipTLSVerify plainHTTP takeOwnership", of("boolean")),
        ("authSecret dockerRegistrySecret repoCAConfigMap", reference),
        ("podSecurityContext securityContext", anything()),
        ("backOffLimit", of("integer")),
        ("set", set),
        ("driver", driver),
    ];
    let spec = object(&[&own[..], &overridable()].concat());
    let mut all = definition(
        "helm.cattle.io",
        "HelmChart",
        &["hc"],
        spec,
        &["repo", "chart", "version", "targetNamespace"],
    );
    let version = &mut all["spec"]["versions"][0];
    version["subresources"] = json!({"status": {}});
    version["schema"]["openAPIV3Schema"]["properties"]["status"] = anything();
    if let Some(columns) = version["additionalPrinterColumns"].as_array_mut() {
        columns.push(column("failed", ".status.conditions[?(@.type=='Failed')].status"));
    }
    all
}

pub(crate) fn chart_config() -> Value {
    definition("helm.cattle.io", "HelmChartConfig", &["hcc"], object(&overridable()), &[])
}

/// The fields that a HelmChartConfig has, too.
fn overridable() -> Vec<(&'static str, Value)> {
    let keys = json!({"type": "array", "items": of("string")});
    let secret =
        object(&[("name", of("string")), ("keys", keys), ("ignoreUpdates", of("boolean"))]);
    vec![
        ("values", anything()),
        ("valuesContent", of("string")),
        ("valuesSecrets", json!({"type": "array", "items": secret})),
        ("failurePolicy", json!({"type": "string", "enum": ["abort", "reinstall", "retry"]})),
        ("serverSide", json!({"type": "string", "enum": ["true", "false", "auto"]})),
        ("forceConflicts", of("boolean")),
    ]
}

fn of(kind: &str) -> Value {
    json!({"type": kind})
}

fn anything() -> Value {
    json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true})
}

/// Each entry has the names of fields, and their schema.
fn object(fields: &[(&str, Value)]) -> Value {
    let all = fields
        .iter()
        .flat_map(|(names, schema)| names.split(' ').map(|name| (name.to_owned(), schema.clone())));
    json!({"type": "object", "properties": all.collect::<Map<_, _>>()})
}

fn column(name: &str, path: &str) -> Value {
    json!({"name": name, "type": "string", "jsonPath": path})
}

fn definition(group: &str, kind: &str, short: &[&str], spec: Value, shown: &[&str]) -> Value {
    let plural = kind.to_lowercase() + "s";
    let columns: Vec<_> = shown.iter().map(|it| column(it, &format!(".spec.{it}"))).collect();
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {
            "group": group, "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural, "shortNames": short},
            "versions": [{
                "name": "v1", "served": true, "storage": true, "additionalPrinterColumns": columns,
                "schema": {"openAPIV3Schema": object(&[("spec", spec)])},
            }],
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_definition_gains_fields_and_keeps_its_own() {
        assert_eq!(completion(chart(), &chart()), None);
        let mut old = chart();
        *old.pointer_mut(FIELDS).unwrap() = json!({"failurePolicy": {"default": "reinstall"}});
        let patch = completion(old, &chart()).unwrap();
        let fields = patch.pointer(FIELDS).unwrap();
        assert_eq!(fields["forceConflicts"], of("boolean"));
        assert_eq!(fields["failurePolicy"], json!({"default": "reinstall"}));
        assert!(fields["driver"].is_null());
    }
}
