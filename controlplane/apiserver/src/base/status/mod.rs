//! Errors as the `metav1.Status` that Kubernetes clients expect.
//!
//! Clients distinguish absent `details` from empty ones. Messages name a resource in the plural
//! (`deployments.apps`), but an invalid object by its kind (`Deployment.apps`).

use std::borrow::Cow;
use std::fmt::Write as _;

use kijabi_kinds::kind::Kind;
use kijabi_model::field::FieldError;
use serde::{Deserialize, Serialize};

/// A resource as error texts name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GroupResource<'a> {
    /// API group, empty for the core group.
    pub(crate) group: &'a str,
    /// The plural, such as `pods`.
    pub(crate) resource: &'a str,
}

impl<'a> GroupResource<'a> {
    /// A resource of a group.
    pub(crate) fn new(group: &'a str, resource: &'a str) -> Self {
        Self { group, resource }
    }
}

impl GroupResource<'static> {
    /// The resource of a kind.
    pub(crate) fn of(kind: &Kind) -> Self {
        Self { group: kind.group, resource: kind.plural }
    }
}

impl std::fmt::Display for GroupResource<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.resource)?;
        if self.group.is_empty() { Ok(()) } else { write!(f, ".{}", self.group) }
    }
}

/// One cause in `details.causes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cause {
    /// Machine-readable, such as `FieldValueInvalid`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) reason: String,
    /// Human-readable.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) message: String,
    /// The field, if one is at fault.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) field: String,
}

/// `status.details`: what the error is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Details {
    /// Name of the object.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) name: String,
    /// API group.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) group: String,
    /// The plural resource, or the kind for invalid objects.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) kind: String,
    /// Uid of the object.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) uid: String,
    /// Single causes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) causes: Vec<Cause>,
    /// When to try again.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) retry_after_seconds: u32,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
fn is_zero(value: &u32) -> bool {
    *value == 0
}

/// `metadata` of a Status, which is a list's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListMeta {
    /// The token with which an expired list can continue inconsistently.
    #[serde(rename = "continue", default, skip_serializing_if = "String::is_empty")]
    pub(crate) next: String,
}

/// A `metav1.Status`: the body of every error response, and of a finished deletion.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[expect(clippy::struct_field_names, reason = "the field is named so on the wire")]
#[serde(rename_all = "camelCase")]
pub(crate) struct Status {
    kind: &'static str,
    api_version: &'static str,
    metadata: ListMeta,
    /// `Success` or `Failure`.
    status: &'static str,
    /// The text shown to a user.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) message: String,
    /// The reason, empty for a success.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(crate) reason: Cow<'static, str>,
    /// The object and the causes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) details: Option<Details>,
    /// The HTTP status code, absent for a success.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) code: Option<u16>,
}

impl Status {
    /// The response to a deletion that removed the object.
    pub(crate) fn deleted(resource: GroupResource<'_>, name: &str, uid: &str) -> Self {
        let details = Details { uid: uid.into(), ..about(resource, name) };
        Self::success(Some(details))
    }

    /// A bare success.
    pub(crate) fn success(details: Option<Details>) -> Self {
        Self {
            kind: "Status",
            api_version: "v1",
            metadata: ListMeta::default(),
            status: "Success",
            message: String::new(),
            reason: Cow::Borrowed(""),
            details,
            code: None,
        }
    }

    /// A success with an explicit code, such as a binding's `201`.
    pub(crate) fn success_code(code: u16) -> Self {
        Self { code: Some(code), ..Self::success(None) }
    }
}

/// A failed request's Status. Boxed, so that `Result`s stay small.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ApiError(Box<Status>);

impl std::fmt::Display for ApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0.message)
    }
}

impl std::error::Error for ApiError {}

fn about(resource: GroupResource<'_>, name: &str) -> Details {
    Details {
        name: name.into(),
        group: resource.group.into(),
        kind: resource.resource.into(),
        ..Details::default()
    }
}

impl ApiError {
    fn new(
        code: u16,
        reason: &'static str,
        message: impl Into<String>,
        details: impl Into<Option<Details>>,
    ) -> Self {
        Self(Box::new(Status {
            status: "Failure",
            message: message.into(),
            reason: Cow::Borrowed(reason),
            details: details.into(),
            code: Some(code),
            ..Status::success(None)
        }))
    }

    /// The Status itself.
    pub(crate) fn status(&self) -> &Status {
        &self.0
    }

    /// The HTTP status code.
    pub(crate) fn code(&self) -> u16 {
        self.0.code.unwrap_or(500)
    }

    /// The reason, such as `NotFound`.
    pub(crate) fn reason(&self) -> &str {
        &self.0.reason
    }

    /// Seconds for the header `Retry-After`, if the client should try again.
    pub(crate) fn retry_after_seconds(&self) -> Option<u32> {
        self.0.details.as_ref().map(|d| d.retry_after_seconds).filter(|&s| s > 0)
    }

    /// Adds a cause.
    pub(crate) fn with_cause(mut self, reason: &str, message: &str, field: &str) -> Self {
        let cause = Cause { reason: reason.into(), message: message.into(), field: field.into() };
        self.0.details.get_or_insert_default().causes.push(cause);
        self
    }

    /// Sets one of the reasons that an admission policy may give, and the matching code.
    pub(crate) fn with_reason(mut self, reason: &str) -> Self {
        let code = match reason {
            "Unauthorized" => 401,
            "Forbidden" => 403,
            "RequestEntityTooLarge" => 413,
            _ => 422,
        };
        self.0.reason = Cow::Owned(reason.to_owned());
        self.0.code = Some(code);
        self
    }

    /// Replaces the message, and the reason unless `reason` is empty.
    pub(crate) fn saying(mut self, text: &str, reason: &'static str) -> Self {
        text.clone_into(&mut self.0.message);
        if !reason.is_empty() {
            self.0.reason = Cow::Borrowed(reason);
        }
        self
    }

    /// Sets the continue token.
    pub(crate) fn with_continue(mut self, token: String) -> Self {
        self.0.metadata.next = token;
        self
    }

    /// Puts `prefix: ` before the text.
    pub(crate) fn with_prefix(mut self, prefix: &str) -> Self {
        self.0.message = format!("{prefix}: {}", self.0.message);
        self
    }

    /// The error as bytes of JSON, as it stands in a response body.
    pub(crate) fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(&*self.0).expect("a Status is plain strings and numbers")
    }

    /// 404 `pods "x" not found`.
    pub(crate) fn not_found(resource: GroupResource<'_>, name: &str) -> Self {
        Self::new(404, "NotFound", format!("{resource} {name:?} not found"), about(resource, name))
    }

    /// 404 for a path that names no known resource or subresource.
    pub(crate) fn unknown_resource() -> Self {
        let text = "the server could not find the requested resource";
        Self::new(404, "NotFound", text, Details::default())
    }

    /// 409 `pods "x" already exists`.
    pub(crate) fn already_exists(resource: GroupResource<'_>, name: &str) -> Self {
        let text = format!("{resource} {name:?} already exists");
        Self::new(409, "AlreadyExists", text, about(resource, name))
    }

    /// 409 for a generated name that was taken each time.
    pub(crate) fn generate_name_conflict(resource: GroupResource<'_>, name: &str) -> Self {
        let text = format!(
            "{resource} {name:?} already exists, the server was not able to generate a unique name \
             for the object"
        );
        let details = Details { retry_after_seconds: 1, ..about(resource, name) };
        Self::new(409, "AlreadyExists", text, details)
    }

    /// 409 `Operation cannot be fulfilled on pods "x": <why>`.
    pub(crate) fn conflict(resource: GroupResource<'_>, name: &str, why: &str) -> Self {
        let text = format!("Operation cannot be fulfilled on {resource} {name:?}: {why}");
        Self::new(409, "Conflict", text, about(resource, name))
    }

    /// 409 because the object changed since it was read.
    pub(crate) fn modified(resource: GroupResource<'_>, name: &str) -> Self {
        let why = "the object has been modified; please apply your changes to the latest version \
                   and try again";
        Self::conflict(resource, name, why)
    }

    /// 409 of a server-side apply, with a cause for each conflicting field's path and message.
    pub(crate) fn apply_conflict(message: &str, conflicts: &[(String, String)]) -> Self {
        let cause = |(field, message): &(String, String)| Cause {
            reason: "FieldManagerConflict".into(),
            message: message.clone(),
            field: field.clone(),
        };
        let causes = conflicts.iter().map(cause).collect();
        Self::new(409, "Conflict", message, Details { causes, ..Details::default() })
    }

    /// 422 with a cause for each field error. `kind` is a kind such as `ConfigMap`.
    pub(crate) fn invalid(group: &str, kind: &str, name: &str, errors: &[FieldError]) -> Self {
        let causes = errors
            .iter()
            .map(|e| Cause {
                reason: e.reason.as_str().into(),
                message: e.message.clone(),
                field: e.field.clone(),
            })
            .collect();
        let shown = GroupResource { group, resource: kind };
        let text = format!("{shown} {name:?} is invalid: {}", aggregate(errors));
        Self::new(422, "Invalid", text, Details { causes, ..about(shown, name) })
    }

    /// 422 for query parameters: `ListOptions.meta.k8s.io "" is invalid: …`.
    pub(crate) fn invalid_options(kind: &str, errors: &[FieldError]) -> Self {
        Self::invalid("meta.k8s.io", kind, "", errors)
    }

    /// 422 without details, for a JSON patch that does not apply.
    pub(crate) fn unprocessable() -> Self {
        let text = "the server rejected our request due to an error in our request";
        Self::new(422, "Invalid", text, Details::default())
    }

    /// 400.
    pub(crate) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(400, "BadRequest", message, None)
    }

    /// 401.
    pub(crate) fn unauthorized() -> Self {
        Self::new(401, "Unauthorized", "Unauthorized", None)
    }

    /// 403 `pods "x" is forbidden: <why>`; an empty name is left out.
    pub(crate) fn forbidden(resource: GroupResource<'_>, name: &str, why: &str) -> Self {
        let text = if resource.resource.is_empty() {
            format!("forbidden: {why}")
        } else if name.is_empty() {
            format!("{resource} is forbidden: {why}")
        } else {
            format!("{resource} {name:?} is forbidden: {why}")
        };
        Self::new(403, "Forbidden", text, about(resource, name))
    }

    /// 405 for a path that exists, with another method.
    pub(crate) fn method_not_allowed() -> Self {
        let text = "the server does not allow this method on the requested resource";
        Self::new(405, "MethodNotAllowed", text, Details::default())
    }

    /// 406 of a request for an object.
    pub(crate) fn not_acceptable() -> Self {
        Self::not_acceptable_text("406: Not Acceptable").with_available(
            "application/json, application/yaml, application/vnd.kubernetes.protobuf",
        )
    }

    /// 406 because the object cannot take the asked shape.
    pub(crate) fn not_acceptable_transform(why: &str) -> Self {
        Self::new(406, "NotAcceptable", why, None)
    }

    /// 406 that says which types there are.
    pub(crate) fn not_acceptable_types(types: &[&str]) -> Self {
        let list = types.join(", ");
        let text = format!("only the following media types are accepted: {list}");
        Self::new(406, "NotAcceptable", text, None)
    }

    fn not_acceptable_text(text: &str) -> Self {
        Self::new(406, "NotAcceptable", text, Details::default())
    }

    fn with_available(mut self, types: &str) -> Self {
        let _ = write!(self.0.message, "\n\nAvailable representations: {types}");
        self
    }

    /// 415 of a request body.
    pub(crate) fn unsupported_media_type(accepted: &[&str]) -> Self {
        let text = format!(
            "the body of the request was in an unknown format - accepted media types include: {}",
            accepted.join(", ")
        );
        Self::new(415, "UnsupportedMediaType", text, None)
    }

    /// 415 of a patch whose content type is no patch at all.
    pub(crate) fn unsupported_patch_type() -> Self {
        let text = "415: Unsupported Media Type";
        Self::new(415, "UnsupportedMediaType", text, Details::default())
    }

    /// 413.
    pub(crate) fn entity_too_large(message: impl Into<String>) -> Self {
        let text = format!("Request entity too large: {}", message.into());
        Self::new(413, "RequestEntityTooLarge", text, None)
    }

    /// 410 for a history that is compacted or no longer cached.
    pub(crate) fn expired(message: impl Into<String>) -> Self {
        Self::new(410, "Expired", message, None)
    }

    /// 410 for a resource that is no longer served.
    pub(crate) fn gone(message: impl Into<String>) -> Self {
        Self::new(410, "Gone", message, None)
    }

    /// 504 `Timeout: <why>`.
    pub(crate) fn timeout(why: &str, retry_after_seconds: u32) -> Self {
        let details = Details { retry_after_seconds, ..Details::default() };
        Self::new(504, "Timeout", format!("Timeout: {why}"), details)
    }

    /// 504 for a resource version that the store has not reached.
    pub(crate) fn resource_version_too_large(asked: i64, current: i64) -> Self {
        Self::timeout(&format!("Too large resource version: {asked}, current: {current}"), 1)
            .with_cause("ResourceVersionTooLarge", "Too large resource version", "")
    }

    /// 429.
    pub(crate) fn too_many_requests(message: impl Into<String>, retry_after_seconds: u32) -> Self {
        let details = Details { retry_after_seconds, ..Details::default() };
        Self::new(429, "TooManyRequests", message, details)
    }

    /// 503.
    pub(crate) fn service_unavailable(message: impl Into<String>) -> Self {
        Self::new(503, "ServiceUnavailable", message, None)
    }

    /// 503 from a server that does not know yet which APIs there are.
    pub(crate) fn starting() -> Self {
        let text = "the request has been made before all known HTTP paths have been installed, \
                    please try again";
        let details = Details { retry_after_seconds: 5, ..Details::default() };
        Self::new(503, "ServiceUnavailable", text, details)
    }

    /// 500 with a bare text and no reason, as Kubernetes answers an error it does not know.
    pub(crate) fn generic(message: impl Into<String>) -> Self {
        Self::new(500, "", message, None)
    }

    /// A backend's error response, worded as client-go does.
    pub(crate) fn from_backend(
        code: u16,
        resource: GroupResource<'_>,
        name: &str,
        text: &str,
    ) -> Self {
        let about = about(resource, name);
        let place = format!("( {resource} {name})");
        let unexpected = |error: Self| error.with_cause("UnexpectedServerResponse", text, "");
        match code {
            400 => Self::bad_request(text),
            404 => {
                let head = "the server could not find the requested resource";
                unexpected(Self::new(404, "NotFound", format!("{head} {place}"), about))
            }
            500 => Self::internal(text),
            501.. => {
                let head = format!(
                    "an error on the server ({text:?}) has prevented the request from succeeding"
                );
                unexpected(Self::new(code, "InternalError", format!("{head} {place}"), about))
            }
            _ => {
                let head = "the server rejected our request for an unknown reason";
                unexpected(Self::new(code, "Unknown", format!("{head} {place}"), about))
            }
        }
    }

    /// 500 `Internal error occurred: <why>`.
    pub(crate) fn internal(why: impl std::fmt::Display) -> Self {
        let message = why.to_string();
        let details = Details {
            causes: vec![Cause { message: message.clone(), ..Cause::default() }],
            ..Details::default()
        };
        Self::new(500, "InternalError", format!("Internal error occurred: {message}"), details)
    }
}

/// Joins distinct field errors as Kubernetes' `Aggregate` does.
fn aggregate(errors: &[FieldError]) -> String {
    let mut texts: Vec<String> = Vec::new();
    for error in errors {
        let text = error.to_string();
        if !texts.contains(&text) {
            texts.push(text);
        }
    }
    match texts.as_slice() {
        [one] => one.clone(),
        many => format!("[{}]", many.join(", ")),
    }
}

mod foreign;
#[cfg(test)]
mod tests;
