//! RBAC escalation prevention: the author of a role or binding must hold its permissions, or have
//! `escalate` or `bind`.
//!
//! The rules come from the watch caches, so a denial is checked again after they have caught up.

use std::sync::Arc;

use futures::future::BoxFuture;
use kijabi_model::equality;
use kijabi_pki::approval;
use serde_json::Value;

use super::{Attributes, ObjectAt, Objects, Operation, Plugin};
use crate::base::request::RequestInfo;
use crate::base::status::{ApiError, GroupResource};
use crate::base::user::MASTERS;
use crate::security::authz::Authorizer;
use crate::security::authz::defaults::GROUP;
use crate::security::authz::rule::{Rule, listed, missing, quoted};
use crate::security::authz::view::aggregate;

/// Set by a Helm controller on each chart that it manages.
const MANAGED_BY: &str = "helmcharts.cattle.io/managed-by";
/// The controllers that delete objects with their namespace or owner.
const CLEANERS: [&str; 3] = [
    "system:kube-controller-manager",
    "system:serviceaccount:kube-system:generic-garbage-collector",
    "system:serviceaccount:kube-system:namespace-controller",
];

pub(super) struct Escalation {
    authorizer: Authorizer,
    objects: Arc<dyn Objects>,
}

impl Escalation {
    pub(super) fn new(authorizer: Authorizer, objects: Arc<dyn Objects>) -> Self {
        Self { authorizer, objects }
    }

    async fn check(&self, attributes: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        let Err(refused) = self.authorize(attributes, object).await else { return Ok(()) };
        if !matches!(refused.code(), 403 | 404) {
            return Err(refused);
        }
        self.authorizer.refresh().await?;
        self.authorize(attributes, object).await
    }

    /// A HelmChart is installed with a role, so its author must be able to grant that role.
    // Differs from Kubernetes: three kinds of k3s are checked, too.
    async fn check_installer(
        &self,
        attributes: &Attributes<'_>,
        runs_in: &str,
    ) -> Result<(), ApiError> {
        if attributes.user.is_in(MASTERS) {
            return Ok(());
        }
        let (role, namespace) = match runs_in {
            "kube-system" => ("cluster-admin", ""),
            own => ("edit", own),
        };
        let scope = Attributes {
            namespace,
            ..Attributes::new(attributes.user, attributes.operation, attributes.kind)
        };
        let binding = serde_json::json!({"roleRef": {"kind": "ClusterRole", "name": role}});
        match self.check(&scope, &binding).await {
            Err(refused) if refused.code() == 403 => {
                let user = &attributes.user.name;
                Err(attributes.forbidden(&format!(
                    "it acts with the ClusterRole {role}, which user {user:?} does not hold"
                )))
            }
            checked => checked,
        }
    }

    /// Signs what an administrator has written outside kube-system, and keeps others from changing it.
    async fn admit_chart(
        &self,
        attributes: &Attributes<'_>,
        object: &mut Value,
    ) -> Result<(), ApiError> {
        let at = ObjectAt {
            group: GROUP,
            plural: "clusterrolebindings",
            namespace: "",
            name: approval::KEY_BINDING,
        };
        let (key, old) = (self.objects.get_live(at).await?.unwrap_or_default(), attributes.old);
        let was_approved = old.is_some_and(|old| approval::is_approved(&key, old));
        let is_guarded = was_approved || self.configures_approved(attributes, object, &key).await?;
        if attributes.operation == Operation::Delete
            || old.is_some_and(|old| changes_only_gc_fields(old, object))
        {
            let is_rewrite = attributes.user.name == super::steering::MIGRATOR
                && attributes.operation == Operation::Update
                && old == Some(&*object);
            let is_exempt =
                !is_guarded || is_rewrite || CLEANERS.contains(&attributes.user.name.as_str());
            return if is_exempt {
                Ok(())
            } else {
                self.check_installer(attributes, "kube-system").await
            };
        }
        let mark = |it: &Value| it["metadata"]["annotations"][approval::ANNOTATION].clone();
        let given = mark(object);
        // An administrator who patches or restores a tenant's chart does not vouch for it.
        let is_restored =
            given.is_null() && object["metadata"]["annotations"][MANAGED_BY].is_string();
        let is_asked =
            was_approved || old.map_or(!is_restored, |old| given.is_string() && given != mark(old));
        let vouches = |signature: &String| {
            // The mark of an approved chart may be the signature of an earlier spec.
            given.as_str().is_none_or(|it| {
                it == "true" || it == signature || (was_approved && it.len() == signature.len())
            })
        };
        let signature = match self.check_installer(attributes, "kube-system").await {
            Ok(()) if !is_asked => return Ok(()),
            Ok(()) => approval::signature(&key, object).filter(vouches),
            Err(refused) if is_guarded || refused.code() != 403 => return Err(refused),
            Err(_) => {
                self.check_installer(attributes, attributes.namespace).await.map(|()| None)?
            }
        };
        object["metadata"]["annotations"][approval::ANNOTATION] =
            signature.as_deref().unwrap_or("false").into();
        Ok(())
    }

    /// Whether it is the HelmChartConfig of an administrator's chart. Its removal, too, would run helm.
    async fn configures_approved(
        &self,
        attributes: &Attributes<'_>,
        object: &Value,
        key: &Value,
    ) -> Result<bool, ApiError> {
        let name = attributes.old.unwrap_or(object)["metadata"]["name"].as_str();
        let Some(name) = name.filter(|_| attributes.kind.plural == "helmchartconfigs") else {
            return Ok(false);
        };
        let (group, namespace) = (attributes.kind.group, attributes.namespace);
        match self.objects.get_live(ObjectAt { group, plural: "helmcharts", namespace, name }).await
        {
            Err(error) if error.code() == 404 => Ok(false),
            chart => Ok(chart?.is_some_and(|it| approval::is_approved(key, &it))),
        }
    }

    async fn authorize(&self, attributes: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        let role = &object["roleRef"];
        if !role.is_object() {
            return self.authorize_role(attributes, object).await;
        }
        let name = role["name"].as_str().unwrap_or_default();
        let (resource, place) = match role["kind"].as_str() {
            Some("ClusterRole") => ("clusterroles", name.to_owned()),
            Some("Role") => ("roles", format!("{}/{name}", attributes.namespace)),
            // Validation refuses it.
            _ => return Ok(()),
        };
        if self.is_authorized(attributes, "bind", resource, name).await? {
            return Ok(());
        }
        let rules = self.authorizer.policy().role(&place);
        let not_found = || ApiError::not_found(GroupResource::new(GROUP, resource), name);
        self.confirm_no_escalation(attributes, &rules.ok_or_else(not_found)?)
    }

    async fn authorize_role(
        &self,
        attributes: &Attributes<'_>,
        role: &Value,
    ) -> Result<(), ApiError> {
        // A POST names the collection; a PUT or an apply that creates names the role.
        let is_new = attributes.operation == Operation::Create;
        let name = if is_new { attributes.path_name } else { attributes.name };
        if self.is_authorized(attributes, "escalate", attributes.kind.plural, name).await? {
            return Ok(());
        }
        self.confirm_no_escalation(attributes, &Rule::all_of(role))?;
        let aggregates = |role: &Value| role["aggregationRule"].is_object();
        if aggregates(role) || attributes.old.is_some_and(aggregates) {
            let why = "must have cluster-admin privileges to use the aggregationRule";
            let all = self.confirm_no_escalation(attributes, &Rule::everything());
            return all.map_err(|_| attributes.forbidden(why));
        }
        Ok(())
    }

    async fn is_authorized(
        &self,
        attributes: &Attributes<'_>,
        verb: &'static str,
        resource: &str,
        name: &str,
    ) -> Result<bool, ApiError> {
        let info = RequestInfo {
            is_resource: true,
            verb,
            api_group: GROUP.into(),
            api_version: "*".into(),
            namespace: attributes.namespace.into(),
            resource: resource.into(),
            name: name.into(),
            ..RequestInfo::default()
        };
        self.authorizer.allows(attributes.user, &info).await
    }

    /// Returns 403 unless the user holds all permissions of `rules`.
    // Differs from Kubernetes: a role with very many permissions is rejected without comparing
    // them.
    fn confirm_no_escalation(
        &self,
        attributes: &Attributes<'_>,
        rules: &[Rule],
    ) -> Result<(), ApiError> {
        let user = attributes.user;
        let (held, errors) = self.authorizer.policy().rules_of(user, attributes.namespace);
        let lacking =
            missing(&held, rules).map_err(|many| attributes.forbidden(&many.to_string()))?;
        if lacking.is_empty() {
            return Ok(());
        }
        let unresolved = match errors.as_slice() {
            [] => String::new(),
            errors => format!("; resolution errors: [{}]", aggregate(errors)),
        };
        let why = format!(
            "user {:?} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}{unresolved}",
            user.name,
            quoted(&user.groups),
            listed(&lacking)
        );
        Err(attributes.forbidden(&why))
    }
}

impl Plugin for Escalation {
    fn name(&self) -> &'static str {
        "PreventEscalation"
    }

    fn handles(&self, operation: Operation) -> bool {
        operation != Operation::Connect
    }

    fn admit<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let is_installer = matches!(
            (attributes.kind.group, attributes.kind.plural),
            ("helm.cattle.io", "helmcharts" | "helmchartconfigs") | ("k3s.cattle.io", "addons")
        ) && attributes.subresource.is_empty();
        if is_installer
            && attributes.kind.group == "helm.cattle.io"
            && attributes.namespace != "kube-system"
        {
            return Box::pin(self.admit_chart(attributes, object));
        }
        let is_exempt = attributes.operation == Operation::Delete
            || (attributes.kind.group != GROUP && !is_installer)
            || attributes.user.is_in(MASTERS)
            || attributes.old.is_some_and(|old| changes_only_gc_fields(old, object));
        if is_exempt {
            return Box::pin(std::future::ready(Ok(())));
        }
        if is_installer {
            return Box::pin(self.check_installer(attributes, attributes.namespace));
        }
        Box::pin(self.check(attributes, object))
    }
}

/// Whether an update changes only the fields that the garbage collector changes.
fn changes_only_gc_fields(old: &Value, new: &Value) -> bool {
    let rest = |object: &Value| {
        let mut object = object.clone();
        if let Some(metadata) = object["metadata"].as_object_mut() {
            for field in ["ownerReferences", "finalizers", "managedFields"] {
                metadata.remove(field);
            }
        }
        object
    };
    let (old, new) = (rest(old), rest(new));
    let mut fields = [&old, &new].into_iter().filter_map(Value::as_object).flatten();
    !fields.any(|(field, _)| equality::changed(&new, &old, field))
}

#[cfg(test)]
mod tests {
    use kijabi_kinds::catalogue;
    use serde_json::json;

    use super::*;
    use crate::backend::objects::fixture::Fixture;
    use crate::base::user::User;
    use crate::security::authz::view::Policy;

    /// Bob may write roles and bindings in `g` and read pods there.
    fn escalation() -> Escalation {
        let policy = Policy::new(0);
        let rules = json!([{"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods"]}]);
        let role = json!({"metadata": {"namespace": "g", "name": "r"}, "rules": rules});
        policy.view_of("roles").change("g/r", Some(&role));
        let binding = json!({"metadata": {"namespace": "g", "name": "b"},
            "roleRef": {"kind": "Role", "name": "r"}, "subjects": [{"kind": "User", "name": "bob"}]});
        policy.view_of("rolebindings").change("g/b", Some(&binding));
        Escalation::new(
            Authorizer::new(Arc::new(Fixture::default()), policy),
            Arc::new(Fixture::default()),
        )
    }

    async fn write(
        plural: &str,
        namespace: &str,
        old: Option<&Value>,
        mut object: Value,
    ) -> Result<(), String> {
        let user =
            User { name: "bob".into(), groups: vec!["a".into(), "b".into()], ..User::default() };
        let operation = if old.is_some() { Operation::Update } else { Operation::Create };
        let kind = catalogue::lookup(GROUP, "v1", plural).unwrap();
        let attributes =
            Attributes { namespace, name: "x", old, ..Attributes::new(&user, operation, kind) };
        escalation().admit(&attributes, &mut object).await.map_err(|error| error.to_string())
    }

    fn reads(verbs: &[&str]) -> Value {
        json!({"metadata": {"name": "x"},
            "rules": [{"verbs": verbs, "apiGroups": [""], "resources": ["pods"]}]})
    }

    #[tokio::test]
    async fn a_role_gives_no_more_than_its_author_has() {
        assert_eq!(write("roles", "g", None, reads(&["get"])).await, Ok(()));
        assert_eq!(
            write("roles", "g", None, reads(&["get", "watch", "delete"])).await.unwrap_err(),
            "roles.rbac.authorization.k8s.io \"x\" is forbidden: user \"bob\" (groups=[\"a\" \"b\"]) is \
             attempting to grant RBAC permissions not currently held:\n\
             {APIGroups:[\"\"], Resources:[\"pods\"], Verbs:[\"watch\" \"delete\"]}"
        );
        // A permission in one namespace is not one in the cluster.
        assert!(write("clusterroles", "", None, reads(&["get"])).await.is_err());
        let gathering = json!({"metadata": {"name": "x"}, "rules": [], "aggregationRule": {}});
        assert_eq!(
            write("clusterroles", "", None, gathering).await.unwrap_err(),
            r#"clusterroles.rbac.authorization.k8s.io "x" is forbidden: must have cluster-admin privileges to use the aggregationRule"#
        );
    }

    #[tokio::test]
    async fn a_binding_cannot_escalate_privileges() {
        let to = |kind: &str, name: &str| json!({"metadata": {"name": "x"}, "roleRef": {"kind": kind, "name": name}});
        assert_eq!(write("rolebindings", "g", None, to("Role", "r")).await, Ok(()));
        assert_eq!(
            write("rolebindings", "g", None, to("Role", "none")).await.unwrap_err(),
            r#"roles.rbac.authorization.k8s.io "none" not found"#
        );
        let all = write("rolebindings", "g", None, to("ClusterRole", "cluster-admin")).await;
        let all = all.unwrap_err();
        assert!(all.ends_with(
            "not currently held:\n{APIGroups:[\"*\"], Resources:[\"*\"], Verbs:[\"*\"]}\n{NonResourceURLs:[\"*\"], Verbs:[\"*\"]}"
        ), "{all}");
    }

    #[tokio::test]
    async fn the_garbage_collector_needs_no_rights_of_the_role() {
        let old = reads(&["delete"]);
        let mut new = old.clone();
        new["metadata"]["finalizers"] = json!(["a/b"]);
        assert_eq!(write("roles", "g", Some(&old), new.clone()).await, Ok(()));
        new["metadata"]["labels"] = json!({"a": "b"});
        assert!(write("roles", "g", Some(&old), new).await.is_err());
    }
}
