//! Builds and validates the ConversionReviews (v1 and v1beta1) of CRD conversion webhooks.
//!
//! Of an object's metadata, a webhook may change only labels and annotations.

use kijabi_model::look::Look as _;
use kijabi_model::objectmeta::{annotation_errors, label_errors};
use serde_json::{Map, Value};

/// The supported versions of AdmissionReview and ConversionReview.
pub const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];

/// A CRD's conversion webhook.
#[derive(Clone, Debug)]
pub struct Conversion {
    /// Changes whenever the CRD does.
    pub identity: String,
    /// The webhook's `clientConfig`.
    pub client_config: Value,
    review_version: Option<&'static str>,
}

impl Conversion {
    pub(crate) fn of(definition: &Value) -> Option<Self> {
        let conversion = definition.get_or_null("spec").get_or_null("conversion");
        if conversion.text("strategy") != "Webhook" {
            return None;
        }
        let metadata = definition.get_or_null("metadata");
        let webhook = conversion.get_or_null("webhook");
        let mut versions = webhook.list("conversionReviewVersions").iter();
        let known = |given: &Value| REVIEW_VERSIONS.into_iter().find(|known| given == known);
        Some(Self {
            identity: format!("{}/{}", metadata.text("uid"), metadata.int("generation")),
            client_config: webhook.get_or_null("clientConfig").clone(),
            review_version: versions.find_map(known),
        })
    }

    /// Builds the request to convert `objects`, which are JSON, to `api_version`.
    pub fn question(
        &self,
        uid: &str,
        api_version: &str,
        objects: &[String],
    ) -> Result<String, String> {
        let version = self.review_version.ok_or("no supported conversion review versions")?;
        let objects = objects.join(",");
        Ok(format!(
            "{{\"kind\":\"ConversionReview\",\"apiVersion\":\"apiextensions.k8s.io/{version}\",\
             \"request\":{{\"uid\":\"{uid}\",\"desiredAPIVersion\":\"{api_version}\",\
             \"objects\":[{objects}]}}}}"
        ))
    }

    /// Extracts the converted objects from a response and restores the metadata of the `originals`.
    pub fn answer(
        &self,
        answer: &[u8],
        uid: &str,
        api_version: &str,
        originals: &[&Value],
    ) -> Result<Vec<Value>, String> {
        let mut answer: Value =
            serde_json::from_slice(answer).map_err(|error| format!("failed: {error}"))?;
        self.check(&answer, uid).map_err(|why| format!("failed: {why}"))?;
        let converted = answer["response"]["convertedObjects"].take();
        let converted = if let Value::Array(all) = converted { all } else { Vec::new() };
        let (got, expected) = (converted.len(), originals.len());
        if got != expected {
            return Err(format!("returned {got} objects, expected {expected}"));
        }
        let pairs = originals.iter().zip(converted);
        pairs
            .map(|(original, converted)| validate_converted(original, converted, api_version))
            .collect()
    }

    fn check(&self, answer: &Value, uid: &str) -> Result<(), String> {
        let response = answer.get_or_null("response");
        if self.review_version == Some("v1") {
            let (api_version, kind) = (answer.text("apiVersion"), answer.text("kind"));
            if (api_version, kind) != ("apiextensions.k8s.io/v1", "ConversionReview") {
                let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
                return Err(format!(
                    "expected webhook response of apiextensions.k8s.io/v1, Kind=ConversionReview, \
                     got {group}/{version}, Kind={kind}"
                ));
            }
        }
        if response.is_null() {
            return Err("no response provided".into());
        }
        if self.review_version == Some("v1") && response.text("uid") != uid {
            let given = response.text("uid");
            return Err(format!("expected response.uid={uid:?}, got {given:?}"));
        }
        let result = response.get_or_null("result");
        match (result.text("status"), result.text("message")) {
            ("Success", _) => Ok(()),
            (status, "") => Err(format!("response.result.status was '{status}', not 'Success'")),
            (_, message) => Err(message.to_owned()),
        }
    }
}

/// Checks that conversion preserved the object's identity.
fn validate_converted(
    original: &Value,
    mut converted: Value,
    api_version: &str,
) -> Result<Value, String> {
    let given = converted.text("apiVersion");
    if given != api_version {
        return Err(format!(
            "returned invalid object at index 0: invalid groupVersion (expected {api_version}, \
             received {given})"
        ));
    }
    let (expected, given) = (original.text("kind"), converted.text("kind"));
    if given != expected {
        return Err(format!(
            "returned invalid object at index 0: invalid kind (expected {expected}, received {given})"
        ));
    }
    let (before, after) = (original.get_or_null("metadata"), converted.get_or_null("metadata"));
    for (field, what) in [("name", "name"), ("namespace", "namespace"), ("uid", "UID")] {
        let (before, after) = (before.text(field), after.text(field));
        if before != after {
            return Err(format!(
                "returned invalid object: must have the same {what}: {before} != {after}"
            ));
        }
    }
    let metadata = restore_metadata(before, after)
        .map_err(|why| format!("returned invalid metadata: {why}"))?;
    converted["metadata"] = metadata;
    Ok(converted)
}

/// The original metadata with the converted object's labels and annotations.
fn restore_metadata(before: &Value, after: &Value) -> Result<Value, String> {
    if !after.is_object() {
        return Err("missing metadata in converted object".into());
    }
    let mut metadata = before.as_object().cloned().unwrap_or_else(Map::new);
    for field in ["labels", "annotations"] {
        let given = after.get_or_null(field);
        if given.is_null() {
            metadata.remove(field);
            continue;
        }
        let all = given
            .as_object()
            .ok_or_else(|| format!("invalid metadata.{field} in converted object"))?;
        if let Some((key, _)) = all.iter().find(|(_, value)| !value.is_string()) {
            return Err(format!("metadata.{field}[{key}] must be a string"));
        }
        if before.get_or_null(field) != given {
            let errors = match field {
                "labels" => label_errors(given, "metadata.labels"),
                _ => annotation_errors(given, "metadata.annotation"),
            };
            let texts: Vec<_> = errors.iter().map(ToString::to_string).collect();
            match texts.as_slice() {
                [] => {}
                [one] => return Err(one.clone()),
                all => return Err(format!("[{}]", all.join(", "))),
            }
        }
        metadata.insert(field.to_owned(), given.clone());
    }
    Ok(metadata.into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn conversion() -> Conversion {
        let webhook = json!({"conversionReviewVersions": ["v9", "v1"], "clientConfig": {}});
        let spec = json!({"conversion": {"strategy": "Webhook", "webhook": webhook}});
        Conversion::of(&json!({"metadata": {"uid": "u"}, "spec": spec})).unwrap()
    }

    fn read(response: &Value) -> Result<Vec<Value>, String> {
        let original = json!({"kind": "A", "apiVersion": "g/v1",
            "metadata": {"name": "a", "uid": "1", "labels": {"a": "b"}, "generation": 3}});
        let review = json!({"kind": "ConversionReview", "apiVersion": "apiextensions.k8s.io/v1",
            "response": response});
        conversion().answer(review.to_string().as_bytes(), "u", "g/v2", &[&original])
    }

    #[test]
    fn a_webhook_changes_all_but_the_metadata() {
        let answer = |object: Value| json!({"uid": "u", "convertedObjects": [object], "result": {"status": "Success"}});
        let metadata = json!({"name": "a", "uid": "1", "annotations": {"c": "d"}, "generation": 9});
        let object =
            json!({"kind": "A", "apiVersion": "g/v2", "metadata": metadata, "spec": {"x": 1}});
        let mut wanted = object.clone();
        wanted["metadata"]["generation"] = 3.into();
        assert_eq!(read(&answer(object.clone())).unwrap(), [wanted]);
        let with = |pointer: &str, value: &str| {
            let mut object = object.clone();
            *object.pointer_mut(pointer).unwrap() = value.into();
            read(&answer(object)).unwrap_err()
        };
        assert_eq!(
            with("/metadata/name", "b"),
            "returned invalid object: must have the same name: a != b"
        );
        assert_eq!(
            with("/apiVersion", "g/v1"),
            "returned invalid object at index 0: invalid groupVersion (expected g/v2, received g/v1)"
        );
        assert!(with("/metadata/annotations", "x").starts_with("returned invalid metadata: "));
    }

    #[test]
    fn conversion_webhook_failures_are_reported() {
        for (response, text) in [
            (json!(null), "failed: no response provided"),
            (json!({"uid": "x"}), r#"failed: expected response.uid="u", got "x""#),
            (json!({"uid": "u", "result": {"message": "no"}}), "failed: no"),
            (json!({"uid": "u"}), "failed: response.result.status was '', not 'Success'"),
            (
                json!({"uid": "u", "result": {"status": "Success"}}),
                "returned 0 objects, expected 1",
            ),
        ] {
            assert_eq!(read(&response).unwrap_err(), text);
        }
    }
}
