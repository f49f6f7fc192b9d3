//! `--allow-privileged=false`: a privileged container makes a pod or a pod template invalid.

use futures::future::BoxFuture;
use kijabi_model::field::FieldError;
use serde_json::Value;

use super::{Attributes, Plugin};
use crate::backend::objects::items;
use crate::base::status::ApiError;

pub(super) struct Unprivileged;

/// Where the objects of a resource have a pod spec.
fn spec_path(group: &str, plural: &str) -> Option<&'static str> {
    Some(match (group, plural) {
        ("", "pods") => "spec",
        ("", "podtemplates") => "template.spec",
        ("", "replicationcontrollers")
        | ("apps", "deployments" | "replicasets" | "daemonsets" | "statefulsets")
        | ("batch", "jobs") => "spec.template.spec",
        ("batch", "cronjobs") => "spec.jobTemplate.spec.template.spec",
        _ => return None,
    })
}

fn check(attributes: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
    let kind = attributes.kind;
    let changes_spec = matches!(attributes.subresource, "" | "ephemeralcontainers");
    let Some(path) = spec_path(kind.group, kind.plural).filter(|_| changes_spec) else {
        return Ok(());
    };
    let spec = path.split('.').fold(object, |value, field| &value[field]);
    let mut errors = Vec::new();
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        for (index, container) in items(&spec[list]).iter().enumerate() {
            if container["securityContext"]["privileged"] == true {
                let field = format!("{path}.{list}[{index}].securityContext.privileged");
                errors.push(FieldError::forbidden(field, "disallowed by cluster policy"));
            }
        }
    }
    if errors.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid(kind.group, kind.kind, attributes.name, &errors))
}

impl Plugin for Unprivileged {
    fn name(&self) -> &'static str {
        "Unprivileged"
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(std::future::ready(object.map_or(Ok(()), |object| check(attributes, object))))
    }
}
