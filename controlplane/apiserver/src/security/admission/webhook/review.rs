//! Encodes AdmissionReview requests and validates their responses, in v1 and v1beta1.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kijabi_kinds::kind::Kind;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::base::user::user_info;
use crate::security::admission::Attributes;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Review<'a> {
    kind: &'static str,
    api_version: String,
    request: AdmissionRequest<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct AdmissionRequest<'a> {
    uid: &'a str,
    kind: Value,
    resource: Value,
    #[serde(skip_serializing_if = "str::is_empty")]
    sub_resource: &'a str,
    request_kind: Value,
    request_resource: Value,
    #[serde(skip_serializing_if = "str::is_empty")]
    request_sub_resource: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    namespace: &'a str,
    operation: &'static str,
    user_info: Value,
    object: &'a Value,
    old_object: Option<&'a Value>,
    dry_run: bool,
    options: &'a Value,
}

/// Encodes a review. `object` and `old` are in the version of `kind`.
pub(super) fn question(
    uid: &str,
    version: &str,
    attributes: &Attributes<'_>,
    kind: &Kind,
    object: &Value,
    old: Option<&Value>,
) -> Bytes {
    let shown = |(group, version, kind): (&str, &str, &str)| json!({"group": group, "version": version, "kind": kind});
    let resource = |kind: &Kind| json!({"group": kind.group, "version": kind.version, "resource": kind.plural});
    let subresource = attributes.subresource;
    let review = Review {
        kind: "AdmissionReview",
        api_version: format!("admission.k8s.io/{version}"),
        request: AdmissionRequest {
            uid,
            kind: shown(kind.object_kind(subresource)),
            resource: resource(kind),
            sub_resource: subresource,
            request_kind: shown(attributes.object_kind()),
            request_resource: resource(attributes.kind),
            request_sub_resource: subresource,
            name: attributes.name,
            namespace: attributes.effective_namespace(),
            operation: attributes.operation.as_str(),
            user_info: user_info(attributes.user),
            object,
            old_object: old,
            dry_run: attributes.dry_run,
            options: attributes.options,
        },
    };
    serde_json::to_vec(&review).expect("a JSON value always has a JSON form").into()
}

/// A validated AdmissionResponse.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Verdict {
    pub(super) is_allowed: bool,
    /// A JSON patch, empty if there is none.
    pub(super) patch: Vec<u8>,
    /// A Status, null if there is none.
    pub(super) status: Value,
    pub(super) warnings: Vec<String>,
    pub(super) annotations: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Answer {
    kind: Option<String>,
    api_version: Option<String>,
    response: Option<Response>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    uid: Option<String>,
    allowed: Option<bool>,
    status: Option<Value>,
    patch: Option<String>,
    patch_type: Option<String>,
    audit_annotations: Option<BTreeMap<String, String>>,
    warnings: Option<Vec<String>>,
}

/// Decodes and validates the response to the review `uid`.
pub(super) fn answer(
    bytes: &[u8],
    uid: &str,
    version: &str,
    is_mutating: bool,
) -> Result<Verdict, String> {
    let unreadable = |error: &dyn std::fmt::Display| {
        format!("failed to call webhook: couldn't get version/kind; json parse error: {error}")
    };
    let answer: Answer = serde_json::from_slice(bytes).map_err(|error| unreadable(&error))?;
    let invalid = |why: String| format!("received invalid webhook response: {why}");
    let response = answer.response.ok_or_else(|| invalid("webhook response was absent".into()))?;
    let patch = response.patch.unwrap_or_default();
    let patch = STANDARD.decode(patch).map_err(|error| unreadable(&error))?;
    if version == "v1" {
        let given = response.uid.unwrap_or_default();
        if given != uid {
            return Err(invalid(format!("expected response.uid={uid:?}, got {given:?}")));
        }
        let (api_version, kind) =
            (answer.api_version.unwrap_or_default(), answer.kind.unwrap_or_default());
        if (api_version.as_str(), kind.as_str()) != ("admission.k8s.io/v1", "AdmissionReview") {
            let (group, version) = api_version.split_once('/').unwrap_or(("", &api_version));
            return Err(invalid(format!(
                "expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got \
                 {group}/{version}, Kind={kind}"
            )));
        }
        check_patch(&patch, response.patch_type.as_deref(), is_mutating).map_err(invalid)?;
    }
    Ok(Verdict {
        is_allowed: response.allowed.unwrap_or_default(),
        patch: if is_mutating { patch } else { Vec::new() },
        status: response.status.unwrap_or_default(),
        warnings: response.warnings.unwrap_or_default(),
        annotations: response.audit_annotations.unwrap_or_default(),
    })
}

fn check_patch(patch: &[u8], patch_type: Option<&str>, is_mutating: bool) -> Result<(), String> {
    let text = match (is_mutating, patch.is_empty(), patch_type) {
        (false, false, _) => "validating webhook may not return response.patch",
        (false, true, Some(_)) => "validating webhook may not return response.patchType",
        (true, false, None) => "webhook returned response.patch but not response.patchType",
        (true, true, Some(_)) => "webhook returned response.patchType but not response.patch",
        (true, false, Some("")) => "webhook returned invalid response.patchType of \"\"",
        (true, false, Some(other)) if other != "JSONPatch" => {
            return Err(format!("unsupported patch type {other:?}"));
        }
        _ => return Ok(()),
    };
    Err(text.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(response: &Value, is_mutating: bool) -> Result<Verdict, String> {
        let review = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview",
            "response": response});
        answer(review.to_string().as_bytes(), "u", "v1", is_mutating)
    }

    #[test]
    fn invalid_webhook_responses_are_rejected() {
        let patch = STANDARD.encode("[]");
        let good = json!({"uid": "u", "allowed": true, "patch": patch, "patchType": "JSONPatch"});
        assert_eq!(read(&good, true).unwrap().patch, b"[]");
        let head = "received invalid webhook response: ";
        for (response, is_mutating, text) in [
            (json!(null), true, "webhook response was absent"),
            (json!({"uid": "x"}), true, r#"expected response.uid="u", got "x""#),
            (good.clone(), false, "validating webhook may not return response.patch"),
            (
                json!({"uid": "u", "patch": patch}),
                true,
                "webhook returned response.patch but not response.patchType",
            ),
        ] {
            assert_eq!(read(&response, is_mutating).unwrap_err(), format!("{head}{text}"));
        }
        let plain = answer(br#"{"response": {"uid": "u", "allowed": true}}"#, "u", "v1", false);
        assert_eq!(
            plain.unwrap_err(),
            format!(
                "{head}expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got /, Kind="
            )
        );
        let older = answer(br#"{"response": {"allowed": true}}"#, "u", "v1beta1", false);
        assert!(older.unwrap().is_allowed);
        assert!(answer(b"<html>", "u", "v1", false).unwrap_err().contains("json parse error"));
    }
}
