//! DELETE of one object: its options and its response.
//!
//! Most kinds return a Status. A few return the object, as does any deletion that is still pending.

use http::{HeaderValue, StatusCode, header};
use kijabi_kinds::kind::Kind;
use kijabi_model::codec::Expected;
use serde_json::Value;

use super::deletion::Removed;
use super::options::{DeleteOptions, FieldValidation};
use super::{Call, Handlers, decode, meta};
use crate::base::body::{self, RequestBody};
use crate::base::exchange::Response;
use crate::base::status::{ApiError, GroupResource, Status};

const OPTIONS: Expected<'static> =
    Expected { group: "meta.k8s.io", version: "v1", kind: "DeleteOptions" };

impl Handlers {
    pub(super) async fn delete(
        &self,
        call: &Call,
        body: RequestBody,
    ) -> Result<Response, ApiError> {
        let options = delete_options(call, body).await?;
        if options.is_unsafe {
            return self.delete_unreadable(call, options.dry_run).await;
        }
        let removed = if call.kind.plural == "namespaces" && call.kind.group.is_empty() {
            self.delete_namespace(call, &options).await?
        } else {
            self.remove(call, &call.name, &options).await?
        };
        respond(call, &options, removed)
    }
}

/// The options in the body, or in the query if there is no body.
pub(super) async fn delete_options(
    call: &Call,
    body: RequestBody,
) -> Result<DeleteOptions, ApiError> {
    let bytes = body::read(body).await?;
    if bytes.is_empty() {
        return DeleteOptions::from_query(&call.info.query);
    }
    let body = body::full(bytes);
    let object = decode::read(call, body, OPTIONS, FieldValidation::Ignore).await?;
    DeleteOptions::from_object(&object)
}

fn respond(call: &Call, options: &DeleteOptions, removed: Removed) -> Result<Response, ApiError> {
    // Kubernetes returns 202 only with the deprecated `orphanDependents=false`.
    let pending = !removed.gone && options.orphan_dependents == Some(false);
    let code = if pending { StatusCode::ACCEPTED } else { StatusCode::OK };
    let is_job = (call.kind.group, call.kind.plural) == ("batch", "jobs");
    if is_job && options.propagation.is_none() && options.orphan_dependents.is_none() {
        call.warnings.add(
            "child pods are preserved by default when jobs are deleted; set \
             propagationPolicy=Background to remove them or set propagationPolicy=Orphan to \
             suppress this warning",
        );
    }
    if !removed.gone || answers_with_object(&call.kind) {
        return removed.object.response(call, code);
    }
    let object = removed.object.into_object();
    let uid = meta(&object, "uid");
    let status = Status::deleted(GroupResource::of(&call.kind), &call.name, uid);
    Ok(status_response(call, code, &status))
}

pub(super) fn status_response(call: &Call, code: StatusCode, status: &Status) -> Response {
    let value = serde_json::to_value(status).unwrap_or(Value::Null);
    let mut response = call.output.plain(code, &value);
    let content_type = HeaderValue::from_static(call.output.form.format.content_type());
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

/// The kinds whose deletion returns the object.
fn answers_with_object(kind: &Kind) -> bool {
    let plurals: &[&str] = match kind.group {
        "" => &[
            "pods",
            "services",
            "serviceaccounts",
            "podtemplates",
            "resourcequotas",
            "persistentvolumes",
            "persistentvolumeclaims",
            "namespaces",
        ],
        "storage.k8s.io" => &[
            "storageclasses",
            "csidrivers",
            "csinodes",
            "volumeattachments",
            "volumeattributesclasses",
        ],
        "resource.k8s.io" => &[
            "deviceclasses",
            "devicetaintrules",
            "resourceclaims",
            "resourceclaimtemplates",
            "resourceslices",
        ],
        _ => &[],
    };
    plurals.contains(&kind.plural)
}
