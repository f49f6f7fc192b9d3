//! The audiences for which a node may ask for a pod's token: those that the pod's volumes or their CSI
//! drivers name, and those that RBAC grants the node.

use std::sync::Arc;

use serde_json::Value;

use super::Attributes;
use crate::backend::objects::{ObjectAt, Objects, items};
use crate::base::request::RequestInfo;
use crate::base::status::{ApiError, GroupResource};
use crate::security::authz::Authorizer;

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Checks a node's TokenRequest. That it is bound to a pod of this node is checked by the handler.
pub(super) async fn check(
    objects: &dyn Objects,
    authorizer: &Authorizer,
    attributes: &Attributes<'_>,
    request: &Value,
) -> Result<(), ApiError> {
    let bound = &request["spec"]["boundObjectRef"];
    if bound["kind"] != "Pod" || text(&bound["name"]).is_empty() {
        return Err(attributes.forbidden("node requested token not bound to a pod"));
    }
    let audience = match items(&request["spec"]["audiences"]) {
        [] => "",
        [one] => text(one),
        _ => return Err(attributes.forbidden("node may only request 0 or 1 audiences")),
    };
    let (namespace, name) = (attributes.namespace, text(&bound["name"]));
    let at = ObjectAt { group: "", plural: "pods", namespace, name };
    let missing = || ApiError::not_found(GroupResource::new("", "pods"), name);
    let pod = objects.get_live(at).await?.ok_or_else(missing)?;
    if names_audience(objects, &pod, audience).await? {
        return Ok(());
    }
    let info = RequestInfo {
        is_resource: true,
        verb: "request-serviceaccounts-token-audience",
        api_version: "v1".into(),
        namespace: namespace.into(),
        resource: audience.into(),
        name: attributes.name.into(),
        ..RequestInfo::default()
    };
    if authorizer.allows(attributes.user, &info).await? {
        return Ok(());
    }
    let who = &attributes.user.name;
    let why = format!("{who} is not authorized to request tokens for audience {audience:?}");
    Err(attributes.forbidden(&why))
}

async fn names_audience(
    objects: &dyn Objects,
    pod: &Value,
    audience: &str,
) -> Result<bool, ApiError> {
    let is_for = |token: &Value| token.is_object() && text(&token["audience"]) == audience;
    let volumes = items(&pod["spec"]["volumes"]);
    let mut projected = volumes.iter().flat_map(|volume| items(&volume["projected"]["sources"]));
    if projected.any(|source| is_for(&source["serviceAccountToken"])) {
        return Ok(true);
    }
    for volume in volumes {
        let name = driver_of(objects, pod, volume).await?;
        let driver = find(objects, "storage.k8s.io", "csidrivers", "", &name).await?;
        if items(&driver["spec"]["tokenRequests"]).iter().any(is_for) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The CSI driver of a volume, empty if it has none.
async fn driver_of(objects: &dyn Objects, pod: &Value, volume: &Value) -> Result<String, ApiError> {
    if volume["csi"].is_object() {
        return Ok(text(&volume["csi"]["driver"]).to_owned());
    }
    let meta = &pod["metadata"];
    let claim = if volume["ephemeral"].is_object() {
        format!("{}-{}", text(&meta["name"]), text(&volume["name"]))
    } else {
        text(&volume["persistentVolumeClaim"]["claimName"]).to_owned()
    };
    let claim =
        find(objects, "", "persistentvolumeclaims", text(&meta["namespace"]), &claim).await?;
    let name = text(&claim["spec"]["volumeName"]);
    let bound = find(objects, "", "persistentvolumes", "", name).await?;
    Ok(text(&bound["spec"]["csi"]["driver"]).to_owned())
}

/// The object, or null if there is no name or no such object.
async fn find(
    objects: &dyn Objects,
    group: &str,
    plural: &str,
    namespace: &str,
    name: &str,
) -> Result<Arc<Value>, ApiError> {
    if name.is_empty() {
        return Ok(Arc::default());
    }
    Ok(objects.get_live(ObjectAt { group, plural, namespace, name }).await?.unwrap_or_default())
}
