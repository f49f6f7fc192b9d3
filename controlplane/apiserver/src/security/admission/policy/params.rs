//! Resolves the parameters of admission policies, and checks that a policy's author may read them.

use std::sync::Arc;

use futures::future::BoxFuture;
use kijabi_kinds::kind::KindRef;
use kijabi_model::field::FieldError;
use kijabi_model::selector::LabelSelector;
use serde_json::{Value, json};

use super::view::ParamKind;
use crate::backend::objects::{ObjectAt, Objects};
use crate::base::status::ApiError;
use crate::base::user::{MASTERS, User};
use crate::security::admission::webhook::GROUP;
use crate::security::admission::{Attributes, Plugin};
use crate::security::authz::{Authorizer, review_attributes};

/// The kind of a policy's parameters, if it is served.
pub(super) fn kind(objects: &dyn Objects, wanted: &ParamKind) -> Option<KindRef> {
    let kinds = objects.kinds();
    let is = |kind: &&KindRef| {
        (kind.group, kind.version, kind.kind) == (&*wanted.group, &*wanted.version, &*wanted.kind)
            && !kind.storage_prefix.is_empty()
    };
    kinds.in_group(&wanted.group).find(is).cloned()
}

/// The objects that a binding names in `paramRef`, for a request in `namespace`.
pub(super) async fn find(
    objects: &dyn Objects,
    kind: &KindRef,
    reference: &Value,
    namespace: &str,
) -> Result<Vec<Value>, String> {
    let text = |field: &str| reference[field].as_str().unwrap_or_default();
    let namespace = match (kind.namespaced, text("namespace")) {
        (true, "") if namespace.is_empty() => {
            let why = "cannot use namespaced paramRef in policy binding that matches cluster-scoped \
                       resources";
            return Err(why.into());
        }
        (true, "") => namespace,
        (false, "") => "",
        (true, given) => given,
        (false, _) => {
            let why = "paramRef.namespace must not be provided for a cluster-scoped `paramKind`";
            return Err(why.into());
        }
    };
    let failed = |error: ApiError| error.to_string();
    let (group, plural) = (kind.group, kind.plural);
    let found: Vec<Arc<Value>> = match text("name") {
        "" => {
            let selector = LabelSelector::from_object(reference.get("selector"));
            let selector = selector.map_err(|error| error.0)?;
            let mut all = objects.list(group, plural).await.map_err(failed)?;
            all.retain(|one| {
                one["metadata"]["namespace"].as_str().unwrap_or_default() == namespace
                    && selector.matches_object(one)
            });
            all
        }
        name => {
            let at = ObjectAt { group, plural, namespace, name };
            let found = match objects.get(at).await.map_err(failed)? {
                // It may be newer than the cache.
                None => objects.get_live(at).await.map_err(failed)?,
                found => found,
            };
            found.into_iter().collect()
        }
    };
    if found.is_empty() && text("parameterNotFoundAction") == "Deny" {
        return Err("no params found for policy binding with `Deny` parameterNotFoundAction".into());
    }
    let mut served = Vec::with_capacity(found.len());
    for one in found {
        let one = objects.convert(kind.storage(), kind, Arc::unwrap_or_clone(one));
        served.push(one.await.map_err(failed)?);
    }
    Ok(served)
}

/// Rejects policies and bindings whose author may not read their parameters.
pub(crate) struct ParamAuthorization {
    objects: Arc<dyn Objects>,
    authorizer: Authorizer,
}

impl ParamAuthorization {
    pub(crate) fn new(objects: Arc<dyn Objects>, authorizer: Authorizer) -> Self {
        Self { objects, authorizer }
    }

    async fn check(&self, attributes: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        let (spec, old) =
            (&object["spec"], attributes.old.map_or(&Value::Null, |old| &old["spec"]));
        let is_binding = attributes.kind.kind.ends_with("Binding");
        let (field, shared) =
            if is_binding { ("paramRef", "policyName") } else { ("paramKind", "") };
        let is_same = |field: &str| spec[field] == old[field];
        if spec[field].is_null() || is_same(field) && (shared.is_empty() || is_same(shared)) {
            return Ok(());
        }
        let kind = if is_binding {
            let plural = match attributes.kind.kind {
                "ValidatingAdmissionPolicyBinding" => "validatingadmissionpolicies",
                _ => "mutatingadmissionpolicies",
            };
            let name = spec["policyName"].as_str().unwrap_or_default();
            let at = ObjectAt { group: GROUP, plural, namespace: "", name };
            let policy = self.objects.get_live(at).await?;
            policy.and_then(|policy| ParamKind::new(&policy["spec"]["paramKind"]))
        } else {
            ParamKind::new(&spec[field])
        };
        let resource = kind.as_ref().and_then(|one| self::kind(&*self.objects, one));
        let of = |name: &str| spec[field][name].as_str().unwrap_or_default();
        let (verb, namespace, name) = match (is_binding, of("name")) {
            (false, _) => ("get", "*", "*"),
            (true, "") => ("list", of("namespace"), ""),
            (true, name) => ("get", of("namespace"), name),
        };
        let question = json!({"resourceAttributes": {
            "verb": verb, "namespace": namespace, "name": name,
            "group": kind.as_ref().map_or("*", |kind| &kind.group),
            "version": kind.as_ref().map_or("*", |kind| &kind.version),
            "resource": resource.map_or("*", |kind| kind.plural),
        }});
        let (verb, info) = review_attributes(&question);
        for is_fresh in [false, true] {
            // The cached RBAC rules may be stale.
            if is_fresh {
                self.authorizer.refresh().await?;
            }
            if self.authorizer.review(attributes.user, verb, &info).await?["allowed"] == true {
                return Ok(());
            }
        }
        let user = shown(attributes.user);
        let why = if is_binding {
            format!(
                "user {user} does not have \"{verb}\" permission on the object referenced by paramRef"
            )
        } else {
            format!(
                "user {user} must have \"get\" permission on all objects of the referenced paramKind \
                 (kind={}, apiVersion={})",
                of("kind"),
                of("apiVersion")
            )
        };
        let error = FieldError::forbidden(format!("spec.{field}"), &why);
        Err(ApiError::invalid(GROUP, attributes.kind.kind, attributes.name, &[error]))
    }
}

/// A user as Go's `%v` prints it.
fn shown(user: &User) -> String {
    let extra: Vec<_> =
        user.extra.iter().map(|(key, values)| format!("{key}:[{}]", values.join(" "))).collect();
    format!("&{{{} {} [{}] map[{}]}}", user.name, user.uid, user.groups.join(" "), extra.join(" "))
}

impl Plugin for ParamAuthorization {
    fn name(&self) -> &'static str {
        "PolicyParameterRights"
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let is_policy = attributes.kind.group == GROUP
            && attributes.kind.kind.contains("AdmissionPolicy")
            && attributes.subresource.is_empty();
        match object.filter(|_| is_policy && !attributes.user.is_in(MASTERS)) {
            Some(object) => Box::pin(self.check(attributes, object)),
            None => Box::pin(std::future::ready(Ok(()))),
        }
    }
}
