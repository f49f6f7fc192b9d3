//! The Node authorizer: a kubelet may access only what its own pods need. NodeRestriction limits
//! the fields that it may change.
//!
//! A list or watch needs a selector that can match only the node's own objects.

use kijabi_model::selector::FieldTerm;
use kijabi_model::well_known::NODE_LABEL;
use serde_json::Value;

use crate::backend::objects::{ObjectAt, Objects, is_mirror};
use crate::base::request::RequestInfo;
use crate::base::status::ApiError;

const CLAIMS: &str = "persistentvolumeclaims";
const RESOURCE_CLAIMS: &str = "resourceclaims";

/// Whether the requested object is related to the node. `None` for resources that the static
/// `system:node` rules decide.
pub(super) async fn is_related(
    objects: &dyn Objects,
    node: &str,
    info: &RequestInfo,
) -> Result<Option<bool>, ApiError> {
    let is_read = matches!(info.verb, "get" | "list" | "watch");
    let resource = info.full_resource();
    let related = match (info.api_group.as_str(), resource.as_str()) {
        ("", "nodes") if is_read => info.name == node,
        ("", "pods") if info.verb == "get" && !info.name.is_empty() => {
            owns_pod(objects, node, info).await?
        }
        ("", "pods") if is_read => {
            selects_node(info, node) || names_own_pod(objects, node, info).await?
        }
        ("", what @ ("serviceaccounts" | CLAIMS)) if is_read => {
            info.verb == "get" && uses(objects, node, info, what).await?
        }
        ("", what @ ("secrets" | "configmaps")) if is_read => {
            !info.name.is_empty()
                && (uses(objects, node, info, what).await?
                    || what == "secrets" && needs_secret(objects, node, info).await?)
        }
        ("", "serviceaccounts/token") if info.verb == "create" => {
            uses(objects, node, info, "serviceaccounts").await?
        }
        ("", "persistentvolumeclaims/status") => {
            matches!(info.verb, "update" | "patch") && uses(objects, node, info, CLAIMS).await?
        }
        ("coordination.k8s.io", "leases") => {
            info.namespace == "kube-node-lease" && manages_own(info, node)
        }
        ("storage.k8s.io", "csinodes") => manages_own(info, node),
        ("", "persistentvolumes") => volume(objects, node, info).await?,
        ("storage.k8s.io", "volumeattachments") => attachment(objects, node, info).await?,
        ("resource.k8s.io", RESOURCE_CLAIMS) => {
            info.verb == "get" && uses(objects, node, info, RESOURCE_CLAIMS).await?
        }
        ("resource.k8s.io", "resourceslices") => names_node(objects, node, info).await?,
        ("certificates.k8s.io", "podcertificaterequests") => {
            (is_read || info.verb == "create") && names_node(objects, node, info).await?
        }
        _ => return Ok(None),
    };
    Ok(Some(related))
}

async fn owns_pod(objects: &dyn Objects, node: &str, info: &RequestInfo) -> Result<bool, ApiError> {
    let at = ObjectAt { group: "", plural: "pods", namespace: &info.namespace, name: &info.name };
    if objects.get(at).await?.is_some_and(|pod| pod["spec"]["nodeName"] == node) {
        return Ok(true);
    }
    // The kubelet needs NotFound for a deleted pod, to clean up. Only the store can confirm that,
    // because the cache may not have seen the pod yet.
    let live = objects.get_live(at).await?;
    Ok(live.is_none_or(|pod| pod["spec"]["nodeName"] == node))
}

/// Whether a list or watch is for one pod of the node. Unlike a get, a watch of a pod that does not
/// exist would go on to show another node's.
async fn names_own_pod(
    objects: &dyn Objects,
    node: &str,
    info: &RequestInfo,
) -> Result<bool, ApiError> {
    if info.namespace.is_empty() || info.name.is_empty() {
        return Ok(false);
    }
    let at = ObjectAt { group: "", plural: "pods", namespace: &info.namespace, name: &info.name };
    Ok(objects.get(at).await?.is_some_and(|pod| pod["spec"]["nodeName"] == node))
}

/// Whether the request is for the one object with the node's name. NodeRestriction checks a create.
fn manages_own(info: &RequestInfo, node: &str) -> bool {
    info.verb == "create"
        || info.name == node && matches!(info.verb, "get" | "update" | "patch" | "delete")
}

fn selects_node(info: &RequestInfo, node: &str) -> bool {
    let is_node = |term: &FieldTerm| term.field == "spec.nodeName" && term.value == node;
    info.field_selector().terms.iter().any(|term| !term.negated && is_node(term))
}

/// Whether a PersistentVolume is local to the node or used by one of its pods.
async fn volume(objects: &dyn Objects, node: &str, info: &RequestInfo) -> Result<bool, ApiError> {
    if info.name.is_empty() {
        let selector = info.query.get("labelSelector").unwrap_or_default();
        let own = format!("{NODE_LABEL}={node}");
        return Ok(
            matches!(info.verb, "list" | "watch") && selector.split(',').any(|one| one == own)
        );
    }
    let at = ObjectAt { group: "", plural: "persistentvolumes", namespace: "", name: &info.name };
    let Some(volume) = objects.get(at).await? else { return Ok(false) };
    if volume["metadata"]["labels"][NODE_LABEL] == node {
        return Ok(matches!(info.verb, "get" | "update" | "patch"));
    }
    let claim = &volume["spec"]["claimRef"];
    let (Some(namespace), Some(name)) = (claim["namespace"].as_str(), claim["name"].as_str())
    else {
        return Ok(false);
    };
    Ok(info.verb == "get" && is_used(objects, node, namespace, CLAIMS, name).await?)
}

/// For kinds that belong to the node in `spec.nodeName`. Admission checks creates.
async fn names_node(
    objects: &dyn Objects,
    node: &str,
    info: &RequestInfo,
) -> Result<bool, ApiError> {
    let (group, plural) = (&*info.api_group, &*info.resource);
    let at = ObjectAt { group, plural, namespace: &info.namespace, name: &info.name };
    Ok(match info.verb {
        "create" => true,
        "list" | "watch" | "deletecollection" => selects_node(info, node),
        _ => objects.get_live(at).await?.is_some_and(|one| one["spec"]["nodeName"] == node),
    })
}

/// Whether a volume is to be attached to the node.
async fn attachment(
    objects: &dyn Objects,
    node: &str,
    info: &RequestInfo,
) -> Result<bool, ApiError> {
    let (group, plural) = ("storage.k8s.io", "volumeattachments");
    let at = ObjectAt { group, plural, namespace: "", name: &info.name };
    let found = if info.name.is_empty() { None } else { objects.get(at).await? };
    Ok(info.verb == "get" && found.is_some_and(|one| one["spec"]["nodeName"] == node))
}

/// Whether a CSI volume of one of the node's pods references this Secret.
async fn needs_secret(
    objects: &dyn Objects,
    node: &str,
    info: &RequestInfo,
) -> Result<bool, ApiError> {
    const REFERENCES: [&str; 3] =
        ["nodeStageSecretRef", "nodePublishSecretRef", "nodeExpandSecretRef"];
    for volume in objects.list("", "persistentvolumes").await? {
        let csi = &volume["spec"]["csi"];
        let is_named = REFERENCES.iter().any(|reference| {
            csi[*reference]["name"] == info.name.as_str()
                && csi[*reference]["namespace"] == info.namespace.as_str()
        });
        let claim = &volume["spec"]["claimRef"];
        if let (true, Some(namespace), Some(name)) =
            (is_named, claim["namespace"].as_str(), claim["name"].as_str())
            && is_used(objects, node, namespace, CLAIMS, name).await?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether one of the node's pods references the requested object.
async fn uses(
    objects: &dyn Objects,
    node: &str,
    info: &RequestInfo,
    what: &str,
) -> Result<bool, ApiError> {
    // A request without a namespace spans all of them, but a pod references only its own.
    if info.namespace.is_empty() || info.name.is_empty() {
        return Ok(false);
    }
    is_used(objects, node, &info.namespace, what, &info.name).await
}

async fn is_used(
    objects: &dyn Objects,
    node: &str,
    namespace: &str,
    what: &str,
    name: &str,
) -> Result<bool, ApiError> {
    let pods = objects.pods_on(node, namespace).await?;
    // The node creates its mirror pods itself, so they grant nothing.
    Ok(pods.iter().any(|pod| !is_mirror(pod) && refers_to(pod, what, name)))
}

/// Whether a pod refers to the secret, config map, service account or claim `name`.
fn refers_to(pod: &Value, what: &str, name: &str) -> bool {
    let spec = &pod["spec"];
    let array = |value: &Value| value.as_array().cloned().unwrap_or_default();
    if what == "serviceaccounts" {
        return spec["serviceAccountName"] == name;
    }
    if what == RESOURCE_CLAIMS {
        let lists = [&spec["resourceClaims"], &pod["status"]["resourceClaimStatuses"]];
        return lists.into_iter().flat_map(array).any(|one| one["resourceClaimName"] == name)
            || pod["status"]["extendedResourceClaimStatus"]["resourceClaimName"] == name;
    }
    if what == CLAIMS {
        // An ephemeral volume's claim is named `<pod>-<volume>`.
        let own = pod["metadata"]["name"].as_str().and_then(|pod| name.strip_prefix(pod));
        let own = own.and_then(|rest| rest.strip_prefix('-'));
        let is = |one: &Value| {
            one["persistentVolumeClaim"]["claimName"] == name
                || one["ephemeral"].is_object() && one["name"].as_str() == own
        };
        return array(&spec["volumes"]).iter().any(is);
    }
    let is_secret = what == "secrets";
    let by_volume = array(&spec["volumes"]).iter().any(|volume| {
        let projected = array(&volume["projected"]["sources"]);
        let sources = std::iter::once(volume).chain(projected.iter());
        sources.into_iter().any(|source| {
            if is_secret {
                source["secret"]["secretName"] == name
                    || source["secret"]["name"] == name
                    || source["csi"]["nodePublishSecretRef"]["name"] == name
            } else {
                source["configMap"]["name"] == name
            }
        })
    });
    let by_pull = is_secret && array(&spec["imagePullSecrets"]).iter().any(|s| s["name"] == name);
    let (key_ref, env_from) =
        if is_secret { ("secretKeyRef", "secretRef") } else { ("configMapKeyRef", "configMapRef") };
    let by_env = ["containers", "initContainers", "ephemeralContainers"].iter().any(|list| {
        array(&spec[*list]).iter().any(|container| {
            array(&container["env"]).iter().any(|env| env["valueFrom"][key_ref]["name"] == name)
                || array(&container["envFrom"]).iter().any(|from| from[env_from]["name"] == name)
        })
    });
    by_volume || by_pull || by_env
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use http::Method;
    use serde_json::json;

    use super::*;
    use crate::backend::objects::fixture::Fixture;

    #[tokio::test]
    async fn volumes_are_a_nodes_own_or_those_of_its_pods() {
        let claim = json!({"namespace": "g", "name": "p-data"});
        let objects = Fixture::new(vec![
            json!({"kind": "persistentvolumes", "metadata": {"name": "own",
                "labels": {NODE_LABEL: "a"}}}),
            json!({"kind": "persistentvolumes", "metadata": {"name": "used"}, "spec": {
                "claimRef": claim,
                "csi": {"nodeStageSecretRef": {"namespace": "vault", "name": "key"}}}}),
            json!({"kind": "volumeattachments", "metadata": {"name": "here"},
                "spec": {"nodeName": "a"}}),
            json!({"kind": "pods", "metadata": {"namespace": "g", "name": "p"},
                "spec": {"nodeName": "a", "volumes": [{"name": "data", "ephemeral": {}}]}}),
        ]);
        let selector = |node: &str| Some(format!("labelSelector=kijabi%2Fnode%3D{node}"));
        let all = "/api/v1/persistentvolumes";
        for (method, path, query, node, expected) in [
            (Method::GET, format!("{all}/own"), None, "a", true),
            (Method::PUT, format!("{all}/own"), None, "a", true),
            (Method::DELETE, format!("{all}/own"), None, "a", false),
            (Method::GET, format!("{all}/own"), None, "b", false),
            (Method::GET, format!("{all}/used"), None, "a", true),
            (Method::PUT, format!("{all}/used"), None, "a", false),
            (Method::GET, format!("{all}/used"), None, "b", false),
            (Method::GET, "/api/v1/namespaces/vault/secrets/key".into(), None, "a", true),
            (Method::GET, "/api/v1/namespaces/vault/secrets/key".into(), None, "b", false),
            (Method::GET, "/api/v1/namespaces/vault/secrets/other".into(), None, "a", false),
            (Method::GET, "/apis/storage.k8s.io/v1/volumeattachments/here".into(), None, "a", true),
            (
                Method::GET,
                "/apis/storage.k8s.io/v1/volumeattachments/here".into(),
                None,
                "b",
                false,
            ),
            (Method::GET, all.to_owned(), selector("a"), "a", true),
            (Method::GET, all.to_owned(), selector("a"), "b", false),
            (Method::GET, all.to_owned(), None, "a", false),
            (
                Method::GET,
                "/api/v1/namespaces/g/persistentvolumeclaims/p-data".into(),
                None,
                "a",
                true,
            ),
            (
                Method::GET,
                "/api/v1/namespaces/g/persistentvolumeclaims/p-x".into(),
                None,
                "a",
                false,
            ),
        ] {
            let info = RequestInfo::parse(&method, &path, query.as_deref()).unwrap();
            let related = is_related(&objects, node, &info).await.unwrap();
            assert_eq!(related, Some(expected), "{method} {path} {query:?} {node}");
        }
    }

    #[tokio::test]
    async fn a_stored_mirror_pod_gives_no_right() {
        let info =
            RequestInfo::parse(&Method::GET, "/api/v1/namespaces/g/secrets/s", None).unwrap();
        for (annotation, allowed) in [("other", true), ("kubernetes.io/config.mirror", false)] {
            let objects = Fixture::new(vec![json!({"kind": "pods",
                "metadata": {"namespace": "g", "name": "p", "annotations": {annotation: "x"}},
                "spec": {"nodeName": "a",
                    "volumes": [{"csi": {"nodePublishSecretRef": {"name": "s"}}}]}})]);
            assert_eq!(is_related(&objects, "a", &info).await.unwrap(), Some(allowed));
        }
    }

    #[tokio::test]
    async fn a_pod_the_cache_does_not_know_is_judged_by_the_store() {
        let path = "/api/v1/namespaces/g/pods/p";
        let info = RequestInfo::parse(&Method::GET, path, None).unwrap();
        let on = |node: &str| Some(Arc::new(json!({"spec": {"nodeName": node}})));
        for (there, allowed) in [(on("a"), true), (on("b"), false), (on(""), false), (None, true)] {
            let objects = Fixture { unheard: there.clone(), ..Fixture::default() };
            let related = is_related(&objects, "a", &info).await.unwrap();
            assert_eq!(related, Some(allowed), "{there:?}");
        }
    }
}
