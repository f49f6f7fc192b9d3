//! Guards the ordinary objects and fields that steer Kijabi's root processes. SECURITY.md lists them.
//!
//! Many add-ons may write all ConfigMaps or patch all Nodes, and RBAC cannot limit `create` by name.
//! So a writer needs a rule that names the object, or all rights.
// Differs from Kubernetes: there a right on a whole resource covers each of its objects.

use futures::future::BoxFuture;
use serde_json::Value;

use super::{Attributes, Operation, Plugin};
use crate::base::request::RequestInfo;
use crate::base::status::ApiError;
use crate::security::authz::Authorizer;

/// Group, resource, namespace and names.
const OBJECTS: [(&str, &str, &str, &[&str]); 6] = [
    (
        "",
        "configmaps",
        "kube-system",
        &["kijabi-ca", "kijabi-failover", "kubeadm-config", "kube-dns", "coredns-custom"],
    ),
    ("", "configmaps", "kube-public", &["cluster-info"]),
    ("", "secrets", "kube-system", &["kijabi-rotation", "kubeadm-certs"]),
    (
        "coordination.k8s.io",
        "leases",
        "kube-system",
        &["kijabi-floating-address", "kijabi-backup", "kijabi-helm-controller"],
    ),
    ("discovery.k8s.io", "endpointslices", "default", &["kubernetes"]),
    ("", "endpoints", "default", &["kubernetes"]),
];
/// Prefixes of the annotations in which a node publishes its keys, ports and directories.
const NODE_ANNOTATIONS: [&str; 2] = ["kijabi.io/", "kijabi/"];
/// Exempt, because it has the CA's key anyway.
const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";
/// Exempt, because it acts only on owners and finalizers, which a guarded write has set.
const COLLECTOR: &str = "system:serviceaccount:kube-system:generic-garbage-collector";
/// Exempt when it rewrites an object unchanged.
pub(super) const MIGRATOR: &str =
    "system:serviceaccount:kube-system:storage-version-migrator-controller";

pub(super) struct Steering(pub(super) Authorizer);

/// The guarded annotation that differs between two states of a Node.
fn changed_annotation<'a>(old: &'a Value, new: &'a Value) -> Option<&'a String> {
    let (old, new) = (&old["metadata"]["annotations"], &new["metadata"]["annotations"]);
    let mut keys = [old, new].into_iter().filter_map(Value::as_object).flat_map(|it| it.keys());
    keys.find(|key| NODE_ANNOTATIONS.iter().any(|it| key.starts_with(it)) && old[key] != new[key])
}

/// The object's name and what of it is guarded, if the request touches that.
fn guarded<'a>(request: &Attributes<'a>, object: Option<&'a Value>) -> Option<(&'a str, String)> {
    let (group, plural) = (request.kind.group, request.kind.plural);
    if request.user.name == MIGRATOR && object == request.old {
        return None;
    }
    let name = || object.or(request.old)?["metadata"]["name"].as_str();
    if (group, plural) == ("", "nodes") {
        let name = name().filter(|it| request.user.node() != Some(*it))?;
        let key = changed_annotation(request.old.unwrap_or(&Value::Null), object?)?;
        return Some((name, format!("the annotation {key}")));
    }
    let row = OBJECTS.iter().find(|it| (it.1, it.2, it.0) == (plural, request.namespace, group))?;
    let name = name().unwrap_or(request.name);
    row.3.contains(&name).then(|| (name, "this object".to_owned()))
}

impl Steering {
    async fn may(&self, request: &Attributes<'_>, name: &str) -> Result<bool, ApiError> {
        let Attributes { user, kind, namespace, .. } = request;
        let everything = RequestInfo {
            is_resource: true,
            verb: "*",
            api_group: "*".into(),
            api_version: "*".into(),
            resource: "*".into(),
            namespace: if *namespace == "kube-system" { "kube-system" } else { "" }.into(),
            ..RequestInfo::default()
        };
        let is_named = || {
            let (rules, _) = self.0.policy().rules_of(user, namespace);
            rules.iter().any(|rule| rule.writes_by_name(kind.group, kind.plural, name))
        };
        Ok([CONTROLLER_MANAGER, COLLECTOR].iter().any(|it| user.name == *it)
            || self.0.allows(user, &everything).await?
            || is_named())
    }
}

impl Plugin for Steering {
    fn name(&self) -> &'static str {
        "MachineSteering"
    }

    fn handles(&self, operation: Operation) -> bool {
        operation != Operation::Connect
    }

    fn validate<'a>(
        &'a self,
        request: &'a Attributes<'a>,
        object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let Some((name, what)) = guarded(request, object) else {
            return Box::pin(std::future::ready(Ok(())));
        };
        Box::pin(async move {
            if self.may(request, name).await? {
                return Ok(());
            }
            // The role may have been granted just now.
            self.0.refresh().await?;
            if self.may(request, name).await? {
                return Ok(());
            }
            let why = format!(
                "{what} steers the cluster's machines: user {:?} needs cluster-admin, or a role with \
                 the verb update and {name:?} in its resourceNames",
                request.user.name
            );
            Err(ApiError::forbidden(request.resource(), name, &why))
        })
    }
}
