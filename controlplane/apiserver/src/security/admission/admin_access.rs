//! Administrative access to devices is limited to namespaces labelled for it (KEP-5018).
//!
//! Kubernetes checks this in the storage of claims and templates, so it runs after all mutation.

use std::sync::Arc;

use futures::future::BoxFuture;
use kijabi_model::field::FieldError;
use serde_json::Value;

use super::{Attributes, ObjectAt, Objects, Operation, Plugin};
use crate::base::status::ApiError;

const GROUP: &str = "resource.k8s.io";
const LABEL: &str = "resource.kubernetes.io/admin-access";

pub(super) struct AdminAccess(pub(super) Arc<dyn Objects>);

/// The first field by which this request newly asks for or grants administrative access.
fn requested(attributes: &Attributes<'_>, object: &Value) -> Option<String> {
    if attributes.kind.group != GROUP {
        return None;
    }
    let (items, path) = match (attributes.operation, attributes.subresource) {
        (Operation::Create, _) if attributes.kind.plural == "resourceclaimtemplates" => {
            (&object["spec"]["spec"]["devices"]["requests"], "spec.devices.requests")
        }
        (Operation::Create, _) => (&object["spec"]["devices"]["requests"], "spec.devices.requests"),
        (_, "status") if attributes.old?["status"]["allocation"].is_null() => (
            &object["status"]["allocation"]["devices"]["results"],
            "status.allocation.devices.results",
        ),
        _ => return None,
    };
    let is_admin = |it: &Value| it["exactly"]["adminAccess"] == true || it["adminAccess"] == true;
    Some(format!("{path}[{}].adminAccess", items.as_array()?.iter().position(is_admin)?))
}

impl Plugin for AdminAccess {
    fn name(&self) -> &'static str {
        "DRAAdminAccess"
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let Some(path) = object.and_then(|object| requested(attributes, object)) else {
            return Box::pin(std::future::ready(Ok(())));
        };
        Box::pin(async move {
            let name = attributes.namespace;
            let at = ObjectAt { group: "", plural: "namespaces", namespace: "", name };
            let namespace = self.0.get_live(at).await?;
            if namespace.is_some_and(|it| it["metadata"]["labels"][LABEL] == "true") {
                return Ok(());
            }
            let detail = format!(
                "admin access to devices requires the `{LABEL}: true` label on the containing \
                 namespace"
            );
            let errors = [FieldError::forbidden(path, &detail)];
            Err(ApiError::invalid(GROUP, attributes.kind.kind, attributes.name, &errors))
        })
    }
}
