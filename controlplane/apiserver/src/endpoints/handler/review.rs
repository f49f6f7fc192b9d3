//! TokenReview and the subject and access reviews, which are created but never stored. A denial is
//! a successful response.

use http::StatusCode;
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use super::options::WriteOptions;
use super::{Call, Handlers, decode, managed, meta, timestamp};
use crate::base::body::RequestBody;
use crate::base::exchange::Response;
use crate::base::status::ApiError;
use crate::base::user::{AUTHENTICATED, User, user_info};
use crate::security::authz::{Authorizer, review_attributes};

const AUTHORIZATION: &str = "authorization.k8s.io";

/// Whether a kind is a review.
pub(super) fn is_review(call: &Call) -> bool {
    matches!(call.kind.group, AUTHORIZATION | "authentication.k8s.io")
}

impl Handlers {
    pub(super) async fn create_review(
        &self,
        call: &Call,
        body: RequestBody,
    ) -> Result<Response, ApiError> {
        let options = WriteOptions::parse(&call.info.query, "CreateOptions", false)?;
        let expected = decode::expected(&call.kind);
        let mut review = decode::read(call, body, expected, options.field_validation).await?;
        decode::match_namespace(call, &mut review)?;
        let authorizer = self.authorizer().ok_or_else(ApiError::unknown_resource)?;
        let answer = match call.kind.kind {
            "SelfSubjectReview" => self_subject_review(call),
            "SelfSubjectRulesReview" => rules_review(call, authorizer, &review)?,
            "TokenReview" => {
                managed::created(call, &options, &mut review);
                review["status"] = self.token_review(&review["spec"]).await?;
                review
            }
            "SelfSubjectAccessReview" => {
                managed::created(call, &options, &mut review);
                check_attributes(&review["spec"])?;
                review["status"] = access_review(authorizer, &call.user, &review["spec"]).await?;
                review
            }
            "SubjectAccessReview" | "LocalSubjectAccessReview" => {
                managed::created(call, &options, &mut review);
                check_subject(&review["spec"])?;
                check_attributes(&review["spec"])?;
                if call.kind.namespaced {
                    check_local(call, &review)?;
                }
                let user = subject(&review["spec"]);
                review["status"] = access_review(authorizer, &user, &review["spec"]).await?;
                review
            }
            _ => return Err(ApiError::unknown_resource()),
        };
        Ok(call.output.plain(StatusCode::CREATED, &answer))
    }

    async fn token_review(&self, spec: &Value) -> Result<Value, ApiError> {
        let bearers = self.bearers().ok_or_else(ApiError::unknown_resource)?;
        let texts = |value: &Value| -> Vec<String> {
            let all = value.as_array().into_iter().flatten();
            all.filter_map(|one| one.as_str().map(str::to_owned)).collect()
        };
        let mut audiences = texts(&spec["audiences"]);
        if audiences.is_empty() {
            audiences.extend_from_slice(bearers.own().audiences());
        }
        let token = spec["token"].as_str().unwrap_or_default();
        let Some((mut user, fitting)) = bearers.user_for(token, &audiences).await? else {
            return Ok(json!({"user": {}, "error": "invalid bearer token"}));
        };
        user.groups.push(AUTHENTICATED.into());
        Ok(json!({"authenticated": true, "user": user_info(&user), "audiences": fitting}))
    }
}

fn self_subject_review(call: &Call) -> Value {
    json!({
        "kind": call.kind.kind,
        "apiVersion": call.kind.api_version(),
        "metadata": {"creationTimestamp": timestamp()},
        "status": {"userInfo": user_info(&call.user)},
    })
}

fn rules_review(call: &Call, authorizer: &Authorizer, review: &Value) -> Result<Value, ApiError> {
    let namespace = review["spec"]["namespace"].as_str().unwrap_or_default();
    if namespace.is_empty() {
        return Err(ApiError::bad_request("no namespace on request"));
    }
    Ok(json!({
        "kind": call.kind.kind,
        "apiVersion": call.kind.api_version(),
        "metadata": {},
        "spec": {},
        "status": authorizer.rules_status(&call.user, namespace),
    }))
}

/// The user of a SubjectAccessReview.
fn subject(spec: &Value) -> User {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let texts = |value: &Value| value.as_array().into_iter().flatten().map(text).collect();
    let extra = spec["extra"].as_object().into_iter().flatten();
    User {
        name: text(&spec["user"]),
        uid: text(&spec["uid"]),
        groups: texts(&spec["groups"]),
        extra: extra.map(|(key, values)| (key.to_lowercase(), texts(values))).collect(),
    }
}

fn invalid(errors: &[FieldError]) -> ApiError {
    ApiError::invalid(AUTHORIZATION, "", "", errors)
}

fn check_attributes(spec: &Value) -> Result<(), ApiError> {
    let (resource, path) = (&spec["resourceAttributes"], &spec["nonResourceAttributes"]);
    let error = match (resource.is_null(), path.is_null()) {
        (true, true) => FieldError::invalid(
            "spec.resourceAttributes",
            resource,
            "exactly one of nonResourceAttributes or resourceAttributes must be specified",
        ),
        (false, false) => FieldError::invalid(
            "spec.nonResourceAttributes",
            path,
            "cannot be specified in combination with resourceAttributes",
        ),
        _ => return Ok(()),
    };
    Err(invalid(&[error]))
}

fn check_subject(spec: &Value) -> Result<(), ApiError> {
    let has_user = spec["user"].as_str().is_some_and(|user| !user.is_empty());
    let has_groups = spec["groups"].as_array().is_some_and(|groups| !groups.is_empty());
    if has_user || has_groups {
        return Ok(());
    }
    let detail = "at least one of user or group must be specified";
    Err(invalid(&[FieldError::invalid("spec.user", &"".into(), detail)]))
}

/// A local review is about its own namespace's resources only.
fn check_local(call: &Call, review: &Value) -> Result<(), ApiError> {
    let spec = &review["spec"];
    let namespace = &spec["resourceAttributes"]["namespace"];
    let error = if !spec["nonResourceAttributes"].is_null() {
        let detail = "disallowed on this kind of request";
        FieldError::invalid("spec.nonResourceAttributes", &spec["nonResourceAttributes"], detail)
    } else if *namespace != call.namespace.as_str() {
        let detail = "must match metadata.namespace";
        FieldError::invalid("spec.resourceAttributes.namespace", namespace, detail)
    } else {
        return Ok(());
    };
    Err(ApiError::invalid(AUTHORIZATION, "", meta(review, "name"), &[error]))
}

async fn access_review(
    authorizer: &Authorizer,
    user: &User,
    spec: &Value,
) -> Result<Value, ApiError> {
    let (verb, info) = review_attributes(spec);
    authorizer.review(user, verb, &info).await
}
