//! Matches requests against the rules and selectors of webhooks and admission policies.
//!
//! With `matchPolicy: Equivalent`, a rule also matches other versions and groups of the same stored
//! resource, and the object is converted to the version that the rule names.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use kijabi_kinds::kind::{Kind, KindRef};
use kijabi_model::selector::{LabelSelector, SelectorError};
use serde_json::Value;

use super::{Attributes, ObjectAt, Objects, Operation};
use crate::base::status::{ApiError, GroupResource};
use crate::base::user::MASTERS;

/// A parsed `RuleWithOperations`.
#[derive(Clone, Debug)]
pub(crate) struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    /// Resources with their subresources, empty for the object itself.
    resources: Vec<(String, String)>,
    /// `resourceNames`. Empty matches all.
    names: Vec<String>,
    /// The `scope`. `None` matches both.
    namespaced: Option<bool>,
}

/// A request that is being matched, with the state that all its matches share.
pub(crate) struct Question<'a> {
    /// The request.
    pub(crate) attributes: &'a Attributes<'a>,
    /// Access to other objects.
    pub(crate) objects: &'a dyn Objects,
    /// The equivalent resources.
    others: OnceLock<Vec<KindRef>>,
}

/// The version in which a webhook or policy receives the object.
#[derive(Clone, Debug)]
pub(crate) enum Form {
    /// The request's version.
    Own,
    /// An equivalent kind.
    Other(KindRef),
}

/// Rules and selectors.
#[derive(Clone, Debug)]
pub(crate) struct Matching {
    rules: Arc<[Rule]>,
    is_exact: bool,
    namespaces: LabelSelector,
    objects: LabelSelector,
}

impl Rule {
    /// Parses a `RuleWithOperations`.
    pub(crate) fn new(rule: &Value) -> Self {
        let texts = |field: &str| -> Vec<String> {
            let all = rule[field].as_array().into_iter().flatten();
            all.filter_map(|one| one.as_str().map(str::to_owned)).collect()
        };
        let split = |text: String| match text.split_once('/') {
            Some((resource, sub)) => (resource.to_owned(), sub.to_owned()),
            None => (text, String::new()),
        };
        let namespaced = match rule["scope"].as_str() {
            Some("Namespaced") => Some(true),
            Some("Cluster") => Some(false),
            _ => None,
        };
        Self {
            operations: texts("operations"),
            groups: texts("apiGroups"),
            versions: texts("apiVersions"),
            resources: texts("resources").into_iter().map(split).collect(),
            names: texts("resourceNames"),
            namespaced,
        }
    }

    /// Whether the rule matches this operation and resource.
    pub(crate) fn takes(&self, operation: Operation, kind: &Kind, subresource: &str) -> bool {
        let has = |all: &[String], one: &str| all.iter().any(|given| given == "*" || given == one);
        let is = |given: &str, one: &str| given == "*" || given == one;
        self.namespaced.is_none_or(|namespaced| namespaced == kind.namespaced)
            && has(&self.operations, operation.as_str())
            && has(&self.groups, kind.group)
            && has(&self.versions, kind.version)
            && self
                .resources
                .iter()
                .any(|(resource, sub)| is(resource, kind.plural) && is(sub, subresource))
    }
}

impl<'a> Question<'a> {
    /// Starts matching a request.
    pub(crate) fn new(attributes: &'a Attributes<'a>, objects: &'a dyn Objects) -> Self {
        Self { attributes, objects, others: OnceLock::new() }
    }

    /// The equivalent resources: those that share the request's storage.
    pub(crate) fn others(&self) -> &[KindRef] {
        self.others.get_or_init(|| {
            let Attributes { kind, subresource, .. } = self.attributes;
            let is_other = |other: &&KindRef| {
                let place = |kind: &Kind| (kind.group, kind.version, kind.plural);
                !kind.storage_prefix.is_empty()
                    && other.storage_prefix == kind.storage_prefix
                    && place(other) != place(kind)
                    && (subresource.is_empty() || other.subresource(subresource).is_some())
            };
            let all = self.objects.kinds();
            if kind.custom.is_some() {
                return all.in_group(kind.group).filter(is_other).cloned().collect();
            }
            all.kinds()
                .iter()
                .take_while(|one| one.custom.is_none())
                .filter(is_other)
                .cloned()
                .collect()
        })
    }

    /// Whether the request is about the resource's own objects, not those of a subresource.
    fn is_whole(&self) -> bool {
        let Attributes { kind, operation, .. } = self.attributes;
        self.attributes.object_kind() == (kind.group, kind.version, kind.kind)
            && *operation != Operation::Connect
    }

    /// The kind that `form` stands for.
    pub(crate) fn kind<'k>(&'k self, form: &'k Form) -> &'k Kind {
        match form {
            Form::Own => self.attributes.kind,
            Form::Other(kind) => kind,
        }
    }

    /// Converts an object of the request to `form`.
    pub(crate) async fn shown<'v>(
        &self,
        form: &Form,
        object: &'v Value,
    ) -> Result<Cow<'v, Value>, ApiError> {
        match form {
            Form::Other(kind) if self.is_whole() && !object.is_null() => {
                let shown = self.objects.convert(self.attributes.kind, kind, object.clone());
                Ok(Cow::Owned(shown.await?))
            }
            _ => Ok(Cow::Borrowed(object)),
        }
    }

    /// Defaults an object that was mutated in `form`, and converts it back to the request's
    /// version.
    pub(crate) async fn restored(&self, form: &Form, mut object: Value) -> Result<Value, ApiError> {
        if !self.is_whole() {
            return Ok(object);
        }
        self.kind(form).default_at(&mut object, self.objects.level());
        match form {
            Form::Own => Ok(object),
            Form::Other(kind) => self.objects.convert(kind, self.attributes.kind, object).await,
        }
    }

    /// The Namespace for `namespaceSelector`. A write of a Namespace is matched by its new labels.
    async fn namespace(&self, object: &Value) -> Result<Arc<Value>, ApiError> {
        let attributes = self.attributes;
        let writes = matches!(attributes.operation, Operation::Create | Operation::Update);
        if attributes.is_object("", "namespaces") && writes {
            return Ok(Arc::new(object.clone()));
        }
        namespace_named(self.objects, attributes.effective_namespace()).await
    }
}

/// Looks up a namespace, or returns NotFound.
pub(super) async fn namespace_named(
    objects: &dyn Objects,
    name: &str,
) -> Result<Arc<Value>, ApiError> {
    let at = ObjectAt { group: "", plural: "namespaces", namespace: "", name };
    if let Some(found) = objects.get(at).await? {
        return Ok(found);
    }
    // The cache may be behind.
    let found = objects.get_live(at).await?;
    found.ok_or_else(|| ApiError::not_found(GroupResource::new("", "namespaces"), name))
}

impl Matching {
    /// Parses `matchPolicy`, both selectors, and the rules in the field named by `rules`.
    pub(crate) fn new(source: &Value, rules: &str) -> Result<Self, SelectorError> {
        let all = source[rules].as_array().into_iter().flatten();
        Ok(Self {
            rules: all.map(Rule::new).collect(),
            is_exact: source["matchPolicy"] == "Exact",
            namespaces: LabelSelector::from_object(source.get("namespaceSelector"))?,
            objects: LabelSelector::from_object(source.get("objectSelector"))?,
        })
    }

    /// The version in which a rule matches the request, if any does.
    pub(crate) fn form(&self, question: &Question<'_>) -> Option<Form> {
        if holds_floating_address(question.attributes) {
            return None;
        }
        let Attributes { operation, kind, subresource, name, .. } = question.attributes;
        let takes = |rule: &Rule, kind: &Kind| {
            rule.takes(*operation, kind, subresource)
                && (rule.names.is_empty() || rule.names.iter().any(|one| one == name))
        };
        if self.rules.iter().any(|rule| takes(rule, kind)) {
            return Some(Form::Own);
        }
        if self.is_exact {
            return None;
        }
        // Earlier rules go first.
        let others = question.others();
        let found =
            self.rules.iter().find_map(|rule| others.iter().find(|other| takes(rule, other)));
        found.cloned().map(Form::Other)
    }

    /// Whether the selectors match the namespace, and the old or the new object.
    pub(crate) async fn selects(
        &self,
        question: &Question<'_>,
        object: &Value,
    ) -> Result<bool, ApiError> {
        let is_selected = self.labels_match(question, object).await?;
        // Every webhook and policy gets here before it sees an object.
        if is_selected && question.attributes.passes.is_folded {
            return Err(ApiError::internal("a webhook or policy needs the whole object"));
        }
        Ok(is_selected)
    }

    async fn labels_match(
        &self,
        question: &Question<'_>,
        object: &Value,
    ) -> Result<bool, ApiError> {
        let attributes = question.attributes;
        if !self.objects.is_everything() {
            let is_selected = |object: &Value| {
                object["metadata"].is_object() && self.objects.matches_object(object)
            };
            if !is_selected(object) && !attributes.old.is_some_and(is_selected) {
                return Ok(false);
            }
        }
        if self.namespaces.is_everything() || attributes.effective_namespace().is_empty() {
            return Ok(true);
        }
        Ok(self.namespaces.matches_object(&*question.namespace(object).await?))
    }
}

/// A webhook or policy that refused this Lease would take away the address at which it can be deleted.
// Differs from Kubernetes: there no Lease is exempt.
fn holds_floating_address(request: &Attributes<'_>) -> bool {
    (request.name, request.namespace) == ("kijabi-floating-address", "kube-system")
        && (request.kind.group, request.kind.plural) == ("coordination.k8s.io", "leases")
        && request.user.is_in(MASTERS)
}

#[cfg(test)]
mod tests {
    use kijabi_kinds::catalogue;
    use serde_json::json;

    use super::*;
    use crate::backend::objects::fixture::Fixture;
    use crate::base::user::User;

    #[test]
    fn rules_name_operations_and_resources() {
        let rule = |resources: Value, scope: &str| {
            Rule::new(&json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"],
                "resources": resources, "scope": scope}))
        };
        let takes = |rule: &Rule, plural: &str, sub: &str| {
            rule.takes(Operation::Create, catalogue::lookup("", "v1", plural).unwrap(), sub)
        };
        let all = rule(json!(["*"]), "*");
        assert!(takes(&all, "pods", "") && !takes(&all, "pods", "eviction"));
        assert!(!all.takes(Operation::Delete, catalogue::lookup("", "v1", "pods").unwrap(), ""));
        let eviction = rule(json!(["pods/eviction"]), "*");
        assert!(takes(&eviction, "pods", "eviction") && !takes(&eviction, "pods", ""));
        assert!(takes(&rule(json!(["*/*"]), "*"), "pods", "binding"));
        let namespaced = rule(json!(["*"]), "Namespaced");
        assert!(takes(&namespaced, "pods", "") && !takes(&namespaced, "namespaces", ""));
        assert!(takes(&rule(json!(["*"]), "Cluster"), "namespaces", ""));
    }

    #[tokio::test]
    async fn selectors_look_at_the_object_and_its_namespace() {
        let objects = Fixture::new(vec![json!({"kind": "namespaces",
            "metadata": {"name": "g", "labels": {"team": "a"}}})]);
        let user = User::default();
        let kind = catalogue::lookup("events.k8s.io", "v1", "events").unwrap();
        let create = Attributes::new(&user, Operation::Create, kind);
        let attributes = Attributes { namespace: "g", ..create };
        let question = Question::new(&attributes, &objects);
        let matching = |policy: &str, team: &str, label: &str| {
            let rule = json!({"operations": ["*"], "apiGroups": [""], "apiVersions": ["v1"],
                "resources": ["events"], "scope": "*"});
            let source = json!({"rules": [rule], "matchPolicy": policy,
                "namespaceSelector": {"matchLabels": {"team": team}},
                "objectSelector": {"matchLabels": {"l": label}}});
            Matching::new(&source, "rules").unwrap()
        };
        assert!(matching("Exact", "a", "x").form(&question).is_none());
        let form = matching("Equivalent", "a", "x").form(&question);
        assert!(matches!(form, Some(Form::Other(kind)) if kind.group.is_empty()));
        let object = json!({"metadata": {"labels": {"l": "x"}}});
        for (team, label, is_selected) in [("a", "x", true), ("b", "x", false), ("a", "y", false)] {
            let got = matching("Exact", team, label).selects(&question, &object).await.unwrap();
            assert_eq!(got, is_selected, "{team} {label}");
        }
    }
}
