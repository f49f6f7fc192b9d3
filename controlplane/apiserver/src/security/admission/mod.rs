//! The admission chain, with the plugins in Kubernetes' order. Plugins read other objects through
//! `Objects`.
//!
//! On a create, `admit` runs before the strategy prepares the object, and `validate` on the final
//! object. Both also run on dry runs, and `admit` may be reinvoked (see `Passes`).

mod admin_access;
mod certificates;
mod escalation;
mod expressions;
mod ingress_class;
mod limit_ranger;
mod live_lookup;
mod manifests;
pub(crate) mod matching;
pub(crate) mod mirror_pod;
mod namespace_lifecycle;
mod node_audience;
mod node_certificate;
mod node_restriction;
mod optional;
mod passes;
mod pod_security;
mod policy;
mod priority;
mod privileged;
mod reserve;
mod resize;
mod resource_quota;
mod runtime_class;
mod service_account;
mod settings;
mod steering;
mod storage;
#[cfg(test)]
mod tests;
mod tolerations;
mod topology_labels;
mod webhook;

use std::sync::Arc;

use futures::future::BoxFuture;
use kijabi_common::ip::{Dual, Family};
use kijabi_kinds::kind::Kind;
use kijabi_kinds::kinds::service::WithFamilies;
use kijabi_kinds::policy::{MutatingPolicy, ValidatingPolicy};
use kijabi_kinds::strategy::Strategy;
use serde_json::Value;

use crate::backend::cache::View;
use crate::backend::objects::{ObjectAt, Objects, Swapped};
use crate::base::exchange::Warnings;
use crate::base::failures::{Failures, Source};
use crate::base::request::RequestInfo;
use crate::base::status::{ApiError, GroupResource};
use crate::base::user::User;
use crate::security::authz::Authorizer;

pub(crate) use certificates::is_authorized_for_signer;
pub(crate) use namespace_lifecycle::namespace_terminating;
pub(crate) use passes::Passes;
pub(crate) use reserve::{Allocator, Reservation};
pub use settings::AdmissionConfig;

/// The operation that is being admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// POST, or a PUT/PATCH that creates.
    Create,
    /// PUT or PATCH.
    Update,
    /// DELETE, once for each object of a deletecollection.
    Delete,
    /// A connection to what the object stands for, such as `pods/exec`.
    Connect,
}

impl Operation {
    /// The name in rules and AdmissionReviews.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

/// The options of a request that has none.
static NO_OPTIONS: Value = Value::Null;

/// The request as admission plugins see it.
#[derive(Debug)]
pub(crate) struct Attributes<'a> {
    /// The requesting user.
    pub(crate) user: &'a User,
    /// The operation.
    pub(crate) operation: Operation,
    /// The kind whose resource is addressed.
    pub(crate) kind: &'a Kind,
    /// The subresource, empty for the object itself.
    pub(crate) subresource: &'a str,
    /// The namespace, empty for cluster-scoped objects.
    pub(crate) namespace: &'a str,
    /// The name; empty on a create with generateName.
    pub(crate) name: &'a str,
    /// The name in the request's path; empty on a POST to a collection.
    pub(crate) path_name: &'a str,
    /// The stored object, on update and delete.
    pub(crate) old: Option<&'a Value>,
    /// Whether nothing will be stored.
    pub(crate) dry_run: bool,
    /// The options as an object (`CreateOptions`, `DeleteOptions`, …); null on CONNECT.
    pub(crate) options: &'a Value,
    /// Where warnings for the client and audit annotations go.
    pub(crate) notes: Warnings,
    /// The reinvocation context.
    pub(crate) passes: Passes,
}

impl<'a> Attributes<'a> {
    /// An operation on the collection of a cluster-scoped kind, without options. The other fields are
    /// set with `..Attributes::new(…)`.
    pub(crate) fn new(user: &'a User, operation: Operation, kind: &'a Kind) -> Self {
        Self {
            user,
            operation,
            kind,
            subresource: "",
            namespace: "",
            name: "",
            path_name: "",
            old: None,
            dry_run: false,
            options: &NO_OPTIONS,
            notes: Warnings::default(),
            passes: Passes::default(),
        }
    }

    /// Sets the request's options.
    pub(crate) fn with_options(self, options: &'a Value) -> Self {
        Self { options, ..self }
    }

    /// Says whether parts of the objects are left as text, which no webhook or policy may see.
    pub(crate) fn folded(mut self, is_folded: bool) -> Self {
        self.passes.is_folded = is_folded;
        self
    }

    /// Group, version and kind of the object that is sent: a subresource may have its own, such as
    /// a Scale.
    pub(crate) fn object_kind(&self) -> (&'a str, &'a str, &'a str) {
        self.kind.object_kind(self.subresource)
    }

    /// The namespace that counts for rules: a Namespace is in itself.
    pub(crate) fn effective_namespace(&self) -> &'a str {
        let is_namespace = self.kind.group.is_empty() && self.kind.plural == "namespaces";
        if is_namespace { self.name } else { self.namespace }
    }

    /// The resource as error texts name it.
    pub(crate) fn resource(&self) -> GroupResource<'static> {
        GroupResource::of(self.kind)
    }

    /// Whether the object itself of `plural` in `group` is addressed, no subresource.
    pub(crate) fn is_object(&self, group: &str, plural: &str) -> bool {
        self.subresource.is_empty() && self.kind.group == group && self.kind.plural == plural
    }

    /// 403 with `why`.
    pub(crate) fn forbidden(&self, why: &str) -> ApiError {
        ApiError::forbidden(self.resource(), self.name, why)
    }

    /// Like `forbidden`, but falls back to `generateName` for an object without a name.
    pub(crate) fn refused(&self, object: &Value, why: &str) -> ApiError {
        let of = |field: &str| object["metadata"][field].as_str().unwrap_or_default();
        let names = [self.name, of("name"), of("generateName")];
        let name = names.into_iter().find(|name| !name.is_empty()).unwrap_or("Unknown");
        ApiError::forbidden(self.resource(), name, why)
    }
}

/// One admission plugin.
pub(crate) trait Plugin: Send + Sync {
    /// The plugin's name, as `--enable-admission-plugins` has it.
    fn name(&self) -> &'static str;

    /// Whether the plugin is called for an operation.
    fn handles(&self, operation: Operation) -> bool {
        matches!(operation, Operation::Create | Operation::Update)
    }

    /// Changes or refuses an object that is about to be created or updated. On a deletion `object` is
    /// null and cannot be changed, on CONNECT it has the options of the connection.
    fn admit<'a>(
        &'a self,
        _attributes: &'a Attributes<'a>,
        _object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Refuses an operation. `object` is the final object; a deletion has none but `old`.
    fn validate<'a>(
        &'a self,
        _attributes: &'a Attributes<'a>,
        _object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

/// The parsed objects that plugins consult, kept current by the watch caches.
#[derive(Clone, Debug, Default)]
pub(crate) struct Policies {
    ingress_classes: Arc<ingress_class::DefaultClasses>,
    limits: Arc<limit_ranger::LimitRanges>,
    priorities: Arc<priority::PriorityClasses>,
    quotas: Arc<resource_quota::Quotas>,
    runtimes: Arc<runtime_class::RuntimeClasses>,
    security: Arc<pod_security::Policies>,
    storage: Arc<storage::StorageClasses>,
    topology: Arc<topology_labels::Topology>,
    mutating_webhooks: Arc<webhook::Configurations>,
    validating_webhooks: Arc<webhook::Configurations>,
    mutating: Arc<policy::CompiledSet<policy::Policy<MutatingPolicy>>>,
    mutating_bindings: Arc<policy::CompiledSet<policy::Binding>>,
    validating: Arc<policy::CompiledSet<policy::Policy<ValidatingPolicy>>>,
    validating_bindings: Arc<policy::CompiledSet<policy::Binding>>,
    mutating_files: Arc<policy::FromFiles<MutatingPolicy>>,
    validating_files: Arc<policy::FromFiles<ValidatingPolicy>>,
    /// The directories of manifests that are in force.
    pub(crate) directories: Vec<Arc<manifests::Directory>>,
}

impl Policies {
    /// Each view, with the group and resource that feed it.
    pub(crate) fn views(&self) -> Vec<(&'static str, &'static str, Arc<dyn View>)> {
        let (mutating, validating) = (&self.mutating_webhooks, &self.validating_webhooks);
        vec![
            ("", "limitranges", self.limits.clone()),
            ("", "namespaces", self.security.clone()),
            ("", "nodes", self.topology.clone()),
            ("", "resourcequotas", self.quotas.clone()),
            ("networking.k8s.io", "ingressclasses", self.ingress_classes.clone()),
            ("node.k8s.io", "runtimeclasses", self.runtimes.clone()),
            ("scheduling.k8s.io", "priorityclasses", self.priorities.clone()),
            ("storage.k8s.io", "storageclasses", self.storage.clone()),
            (webhook::GROUP, "mutatingwebhookconfigurations", mutating.clone()),
            (webhook::GROUP, "validatingwebhookconfigurations", validating.clone()),
            (webhook::GROUP, "mutatingadmissionpolicies", self.mutating.clone()),
            (webhook::GROUP, "mutatingadmissionpolicybindings", self.mutating_bindings.clone()),
            (webhook::GROUP, "validatingadmissionpolicies", self.validating.clone()),
            (webhook::GROUP, "validatingadmissionpolicybindings", self.validating_bindings.clone()),
        ]
    }
}

/// The ordered plugins and the allocators. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Chain {
    plugins: Arc<[Box<dyn Plugin>]>,
    allocators: Arc<[Arc<dyn Allocator>]>,
    services: WithFamilies,
    pub(crate) failures: Arc<Failures>,
    /// Whether it has other plugins than the built-in ones, which may read any part of an object.
    pub(crate) needs_whole_objects: bool,
}

impl Chain {
    /// Sets the cluster's Service IP families.
    pub(crate) fn with_families(self, families: Dual<Family>) -> Self {
        Self { services: WithFamilies(families.iter().map(Family::name).collect()), ..self }
    }

    /// The strategy for `kind` in this cluster.
    pub(crate) fn rules<'a>(&'a self, kind: &'a Kind) -> &'a dyn Strategy {
        if kind.group.is_empty() && kind.plural == "services" {
            &self.services
        } else {
            kind.rules()
        }
    }

    /// The plugins that Kubernetes runs by default, as far as their kinds are served, in its order.
    /// The error is a plugin name in `config` that is unknown.
    pub(crate) fn standard(
        config: &AdmissionConfig,
        objects: &Arc<dyn Objects>,
        authorizer: &Authorizer,
        policies: &Policies,
        allocators: Vec<Arc<dyn Allocator>>,
    ) -> Result<Self, String> {
        let (mutating, validating) = (&policies.mutating_webhooks, &policies.validating_webhooks);
        let failures = Arc::<Failures>::default();
        let webhooks = |is_mutating, all: &Arc<webhook::Configurations>| {
            webhook::Webhooks::new(
                is_mutating,
                all.clone(),
                objects.clone(),
                authorizer.clone(),
                failures.clone(),
            )
        };
        let plugins: Vec<Box<dyn Plugin>> = vec![
            Box::new(namespace_lifecycle::NamespaceLifecycle::new(objects.clone())),
            Box::new(limit_ranger::LimitRanger::new(policies.limits.clone(), objects.clone())),
            Box::new(service_account::ServiceAccount::new(objects.clone())),
            Box::new(node_restriction::NodeRestriction::new(objects.clone(), authorizer.clone())),
            Box::new(tolerations::TaintNodesByCondition),
            Box::new(pod_security::PodSecurity::new(policies.security.clone(), objects.clone())),
            Box::new(priority::Priority::new(policies.priorities.clone(), objects.clone())),
            Box::new(tolerations::DefaultTolerationSeconds),
            Box::new(storage::DefaultStorageClass(policies.storage.clone())),
            Box::new(storage::StorageObjectInUseProtection),
            Box::new(storage::Resize::new(policies.storage.clone(), objects.clone())),
            Box::new(runtime_class::RuntimeClass::new(policies.runtimes.clone(), objects.clone())),
            Box::new(certificates::SignerAuthorization::approval(authorizer.clone())),
            Box::new(certificates::SignerAuthorization::signing(authorizer.clone())),
            Box::new(certificates::Attestation(authorizer.clone())),
            Box::new(certificates::SubjectRestriction),
            Box::new(ingress_class::DefaultIngressClass::new(policies.ingress_classes.clone())),
            Box::new(topology_labels::PodTopologyLabels::new(policies.topology.clone())),
            Box::new(resize::DeclaredFeatures(objects.clone())),
            Box::new(resize::Capacity(objects.clone())),
            // The remaining plugins must come last, in this order.
            Box::new(policy::Mutating(policy::Source {
                plurals: ["mutatingadmissionpolicies", "mutatingadmissionpolicybindings"],
                policies: policies.mutating.clone(),
                bindings: policies.mutating_bindings.clone(),
                files: policies.mutating_files.clone(),
                objects: objects.clone(),
                authorizer: authorizer.clone(),
            })),
            Box::new(webhooks(true, mutating)),
            Box::new(admin_access::AdminAccess(objects.clone())),
            Box::new(policy::Validating(policy::Source {
                plurals: ["validatingadmissionpolicies", "validatingadmissionpolicybindings"],
                policies: policies.validating.clone(),
                bindings: policies.validating_bindings.clone(),
                files: policies.validating_files.clone(),
                objects: objects.clone(),
                authorizer: authorizer.clone(),
            })),
            Box::new(webhooks(false, validating)),
            Box::new(resource_quota::ResourceQuota::new(policies.quotas.clone(), objects.clone())),
            // Kubernetes checks this in the RBAC storage, after all mutation.
            Box::new(escalation::Escalation::new(authorizer.clone(), objects.clone())),
            Box::new(steering::Steering(authorizer.clone())),
            // Likewise in the storage of admission policies.
            Box::new(policy::ParamAuthorization::new(objects.clone(), authorizer.clone())),
        ];
        let plugins = config.select(plugins)?.into();
        Ok(Self { plugins, allocators: allocators.into(), failures, ..Self::default() })
    }

    /// A chain of `plugins`, without allocators.
    #[cfg(test)]
    pub(crate) fn new(plugins: Vec<Box<dyn Plugin>>) -> Self {
        let needs_whole_objects = !plugins.is_empty();
        Self { plugins: plugins.into(), needs_whole_objects, ..Self::default() }
    }

    /// Whether objects can be created only in an active namespace.
    pub(crate) fn requires_namespaces(&self) -> bool {
        self.plugins.iter().any(|plugin| plugin.name() == namespace_lifecycle::NAME)
    }

    fn plugins_for(&self, operation: Operation) -> impl Iterator<Item = &dyn Plugin> {
        self.plugins.iter().map(|plugin| &**plugin).filter(move |one| one.handles(operation))
    }

    fn count_refusal(&self, attributes: &Attributes<'_>, error: &ApiError) {
        if attributes.dry_run || attributes.passes.is_folded {
            return;
        }
        let info = RequestInfo {
            is_resource: true,
            verb: attributes.operation.as_str(),
            api_group: attributes.kind.group.into(),
            resource: attributes.kind.plural.into(),
            subresource: attributes.subresource.into(),
            namespace: attributes.namespace.into(),
            name: attributes.name.into(),
            ..RequestInfo::default()
        };
        self.failures.of_request(
            Source::Admission,
            attributes.user,
            &info,
            &error.status().message,
        );
    }

    /// The mutating pass: after decoding and defaulting, before the strategy prepares the object.
    pub(crate) async fn admit(
        &self,
        attributes: &Attributes<'_>,
        object: &mut Value,
    ) -> Result<(), ApiError> {
        for plugin in self.plugins_for(attributes.operation) {
            plugin
                .admit(attributes, object)
                .await
                .inspect_err(|it| self.count_refusal(attributes, it))?;
        }
        if attributes.passes.begin_second() {
            for plugin in self.plugins_for(attributes.operation) {
                plugin
                    .admit(attributes, object)
                    .await
                    .inspect_err(|it| self.count_refusal(attributes, it))?;
            }
        }
        Ok(())
    }

    /// The validating pass: on the final object, before anything is stored.
    pub(crate) async fn validate(
        &self,
        attributes: &Attributes<'_>,
        object: Option<&Value>,
    ) -> Result<(), ApiError> {
        for plugin in self.plugins_for(attributes.operation) {
            plugin
                .validate(attributes, object)
                .await
                .inspect_err(|it| self.count_refusal(attributes, it))?;
        }
        Ok(())
    }

    /// Both passes of a deletion.
    pub(crate) async fn delete(&self, attributes: &Attributes<'_>) -> Result<(), ApiError> {
        self.admit(attributes, &mut Value::Null).await?;
        self.validate(attributes, None).await
    }

    /// Both passes of a connection with `options`, such as a `PodExecOptions`.
    pub(crate) async fn connect(
        &self,
        attributes: &Attributes<'_>,
        options: &mut Value,
    ) -> Result<(), ApiError> {
        self.admit(attributes, options).await?;
        self.validate(attributes, Some(options)).await
    }

    /// Allocates what a valid object needs, just before it is stored. The caller must commit or
    /// abort the reservation.
    pub(crate) async fn reserve(
        &self,
        attributes: &Attributes<'_>,
        object: &mut Value,
    ) -> Result<Reservation, ApiError> {
        let mut taken = Reservation::none();
        for allocator in &*self.allocators {
            match allocator.reserve(attributes, object).await {
                Ok(more) => taken = taken.and(more),
                Err(error) => {
                    taken.abort().await;
                    return Err(error);
                }
            }
        }
        Ok(taken)
    }

    /// Releases a deleted object's allocations.
    pub(crate) async fn release(&self, attributes: &Attributes<'_>, object: &Value) {
        for allocator in &*self.allocators {
            allocator.release(attributes, object).await;
        }
    }
}
