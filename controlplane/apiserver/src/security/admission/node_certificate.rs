//! A node may request certificates only for its own pods, from the signers that they name. Signers rely
//! on this: they take a request's pod, account and node as proven.

use std::sync::Arc;

use serde_json::Value;

use super::Attributes;
use crate::backend::objects::{ObjectAt, Objects, is_mirror, items};
use crate::base::request::RequestInfo;
use crate::base::status::ApiError;
use crate::security::authz::Authorizer;

const NAMED: &str = "named in the PodCertificateRequest";

pub(super) async fn check(
    objects: &dyn Objects,
    authorizer: &Authorizer,
    attributes: &Attributes<'_>,
    request: &Value,
) -> Result<(), ApiError> {
    let given = |field: &str| request["spec"][field].as_str().unwrap_or_default();
    let refuse = |why: String| Err(attributes.refused(request, &why));
    let (namespace, node, own) =
        (attributes.namespace, given("nodeName"), attributes.user.node().unwrap_or_default());
    if node != own {
        return refuse(format!(
            "PodCertificateRequest.Spec.NodeName={node:?}, which is not the requesting node {own:?}"
        ));
    }
    let place = format!("{namespace}/{}", given("podName"));
    // As in Kubernetes, these are not Forbidden: the node may be behind, and retries.
    let outdated = |why: String| {
        Err(ApiError::generic(format!("PodCertificateRequest for pod {place:?} {why}")))
    };
    let found = read(objects, "node", "", node).await?;
    let (uid, named) = (&found["metadata"]["uid"], given("nodeUID"));
    if uid != named {
        return outdated(format!(
            "names node UID {named:?}, inconsistent with the running node ({uid})"
        ));
    }
    let pod = read(objects, "pod", namespace, given("podName")).await?;
    let (uid, named) = (&pod["metadata"]["uid"], given("podUID"));
    if uid != named {
        return outdated(format!(
            "contains pod UID ({named:?}) which differs from running pod {uid}"
        ));
    }
    if pod["spec"]["nodeName"] != node {
        return refuse(format!("pod {place:?} is not running on node {node:?} {NAMED}"));
    }
    if is_mirror(&pod) {
        return refuse(format!("pod {place:?} is a mirror pod"));
    }
    let (account, used) = (given("serviceAccountName"), &pod["spec"]["serviceAccountName"]);
    if used != account {
        return refuse(format!(
            "PodCertificateRequest for pod {place:?} contains serviceAccountName ({account:?}) that differs from running pod ({used})"
        ));
    }
    let found = read(objects, "service account", namespace, account).await?;
    let (uid, named) = (&found["metadata"]["uid"], given("serviceAccountUID"));
    if uid != named {
        return outdated(format!(
            "names service account UID {named:?}, which differs from the running service account ({uid})"
        ));
    }
    let signer = given("signerName");
    if mounts(&pod, signer)
        || authorizer.allows(attributes.user, &permission(attributes, signer, account)).await?
    {
        return Ok(());
    }
    refuse(format!(
        "pod {place:?} does not mount a podCertificate projected volume for signer {signer:?}"
    ))
}

async fn read(
    objects: &dyn Objects,
    what: &str,
    namespace: &str,
    name: &str,
) -> Result<Arc<Value>, ApiError> {
    let singular = what.replace(' ', "");
    let at = ObjectAt { group: "", plural: &format!("{singular}s"), namespace, name };
    objects.get_live(at).await?.ok_or_else(|| {
        let place = format!("{namespace}/{name}");
        let place = place.trim_start_matches('/');
        ApiError::generic(format!(
            "while retrieving {what} {place:?} {NAMED}: {singular} {name:?} not found"
        ))
    })
}

fn mounts(pod: &Value, signer: &str) -> bool {
    let mut sources =
        items(&pod["spec"]["volumes"]).iter().flat_map(|it| items(&it["projected"]["sources"]));
    sources.any(|source| source["podCertificate"]["signerName"] == signer)
}

/// The permission that lets a node use a signer that the pod does not name.
fn permission(attributes: &Attributes<'_>, signer: &str, account: &str) -> RequestInfo {
    RequestInfo {
        is_resource: true,
        verb: "request-serviceaccounts-podcertificate-signer",
        api_group: attributes.kind.group.into(),
        api_version: attributes.kind.version.into(),
        namespace: attributes.namespace.into(),
        resource: signer.replace('/', ":"),
        name: account.into(),
        ..RequestInfo::default()
    }
}
