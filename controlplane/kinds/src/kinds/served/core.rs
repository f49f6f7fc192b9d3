//! The served kinds of the core group, `v1`.

use super::{COMMON, CONNECT, CREATE, PROXY, SCALE, STATUS_VERBS, status, subresource};
use crate::kind::Kind;
use crate::kinds;
use crate::table;

// Bindings are never stored: the resource has no verb but `create`, and no storage prefix.
pub(super) const BINDING: Kind = Kind {
    kind: "Binding",
    plural: "bindings",
    singular: "binding",
    verbs: CREATE,
    schema: "io.k8s.api.core.v1.Binding",
    strategy: &kinds::binding::Binding,
    ..COMMON
};

pub(super) const COMPONENT_STATUS: Kind = Kind {
    kind: "ComponentStatus",
    plural: "componentstatuses",
    singular: "componentstatus",
    short_names: &["cs"],
    namespaced: false,
    verbs: &["get", "list"],
    schema: "io.k8s.api.core.v1.ComponentStatus",
    strategy: &kinds::componentstatus::ComponentStatus,
    columns: kinds::componentstatus::COLUMNS,
    deprecation: "v1 ComponentStatus is deprecated in v1.19+",
    ..COMMON
};

pub(super) const CONFIG_MAP: Kind = Kind {
    kind: "ConfigMap",
    plural: "configmaps",
    singular: "configmap",
    short_names: &["cm"],
    storage_prefix: "configmaps",
    schema: "io.k8s.api.core.v1.ConfigMap",
    strategy: &kinds::configmap::ConfigMap,
    columns: table::CONFIGMAP,
    ..COMMON
};

pub(super) const ENDPOINTS: Kind = Kind {
    kind: "Endpoints",
    plural: "endpoints",
    singular: "endpoints",
    short_names: &["ep"],
    storage_prefix: "services/endpoints",
    schema: "io.k8s.api.core.v1.Endpoints",
    strategy: &kinds::endpoints::Endpoints,
    columns: table::ENDPOINTS,
    deprecation: "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice",
    ..COMMON
};

pub(super) const EVENT: Kind = Kind {
    kind: "Event",
    plural: "events",
    singular: "event",
    short_names: &["ev"],
    storage_prefix: "events",
    schema: "io.k8s.api.core.v1.Event",
    strategy: &kinds::event::CoreEvent,
    columns: table::EVENT,
    ..COMMON
};

pub(super) const LIMIT_RANGE: Kind = Kind {
    kind: "LimitRange",
    plural: "limitranges",
    singular: "limitrange",
    short_names: &["limits"],
    storage_prefix: "limitranges",
    schema: "io.k8s.api.core.v1.LimitRange",
    strategy: &kinds::limitrange::LimitRange,
    columns: table::ROLE,
    ..COMMON
};

pub(super) const NAMESPACE: Kind = Kind {
    kind: "Namespace",
    plural: "namespaces",
    singular: "namespace",
    short_names: &["ns"],
    namespaced: false,
    verbs: &["create", "delete", "get", "list", "patch", "update", "watch"],
    subresources: &[
        subresource("finalize", ("", "", "Namespace"), &["update"]),
        status("Namespace"),
    ],
    storage_prefix: "namespaces",
    schema: "io.k8s.api.core.v1.Namespace",
    strategy: &kinds::namespace::Namespace,
    columns: table::NAMESPACE,
    ..COMMON
};

pub(super) const NODE: Kind = Kind {
    kind: "Node",
    plural: "nodes",
    singular: "node",
    short_names: &["no"],
    namespaced: false,
    subresources: &[subresource("proxy", ("", "", "NodeProxyOptions"), PROXY), status("Node")],
    storage_prefix: "minions",
    schema: "io.k8s.api.core.v1.Node",
    strategy: &kinds::node::Node,
    columns: table::NODE,
    ..COMMON
};

pub(super) const POD: Kind = Kind {
    kind: "Pod",
    plural: "pods",
    singular: "pod",
    short_names: &["po"],
    categories: &["all"],
    subresources: &[
        subresource("attach", ("", "", "PodAttachOptions"), CONNECT),
        subresource("binding", ("", "", "Binding"), CREATE),
        subresource("ephemeralcontainers", ("", "", "Pod"), STATUS_VERBS),
        subresource("eviction", ("policy", "v1", "Eviction"), CREATE),
        subresource("exec", ("", "", "PodExecOptions"), CONNECT),
        subresource("log", ("", "", "Pod"), &["get"]),
        subresource("portforward", ("", "", "PodPortForwardOptions"), CONNECT),
        subresource("proxy", ("", "", "PodProxyOptions"), PROXY),
        subresource("resize", ("", "", "Pod"), STATUS_VERBS),
        status("Pod"),
    ],
    storage_prefix: "pods",
    schema: "io.k8s.api.core.v1.Pod",
    strategy: &kinds::pod::Pod,
    columns: table::POD,
    ..COMMON
};

pub(super) const POD_TEMPLATE: Kind = Kind {
    kind: "PodTemplate",
    plural: "podtemplates",
    singular: "podtemplate",
    storage_prefix: "podtemplates",
    schema: "io.k8s.api.core.v1.PodTemplate",
    strategy: &kinds::podtemplate::PodTemplate,
    columns: table::POD_TEMPLATE,
    ..COMMON
};

pub(super) const REPLICATION_CONTROLLER: Kind = Kind {
    kind: "ReplicationController",
    plural: "replicationcontrollers",
    singular: "replicationcontroller",
    short_names: &["rc"],
    categories: &["all"],
    subresources: &[SCALE, status("ReplicationController")],
    storage_prefix: "controllers",
    schema: "io.k8s.api.core.v1.ReplicationController",
    strategy: &kinds::replicationcontroller::ReplicationController,
    columns: table::REPLICATION_CONTROLLER,
    ..COMMON
};

pub(super) const RESOURCE_QUOTA: Kind = Kind {
    kind: "ResourceQuota",
    plural: "resourcequotas",
    singular: "resourcequota",
    short_names: &["quota"],
    subresources: &[status("ResourceQuota")],
    storage_prefix: "resourcequotas",
    schema: "io.k8s.api.core.v1.ResourceQuota",
    strategy: &kinds::resourcequota::ResourceQuota,
    columns: table::RESOURCE_QUOTA,
    ..COMMON
};

pub(super) const SECRET: Kind = Kind {
    kind: "Secret",
    plural: "secrets",
    singular: "secret",
    storage_prefix: "secrets",
    schema: "io.k8s.api.core.v1.Secret",
    strategy: &kinds::secret::Secret,
    columns: table::SECRET,
    ..COMMON
};

pub(super) const SERVICE_ACCOUNT: Kind = Kind {
    kind: "ServiceAccount",
    plural: "serviceaccounts",
    singular: "serviceaccount",
    short_names: &["sa"],
    subresources: &[subresource("token", ("authentication.k8s.io", "v1", "TokenRequest"), CREATE)],
    storage_prefix: "serviceaccounts",
    schema: "io.k8s.api.core.v1.ServiceAccount",
    strategy: &kinds::serviceaccount::ServiceAccount,
    columns: table::SERVICE_ACCOUNT,
    ..COMMON
};

pub(super) const SERVICE: Kind = Kind {
    kind: "Service",
    plural: "services",
    singular: "service",
    short_names: &["svc"],
    categories: &["all"],
    subresources: &[
        subresource("proxy", ("", "", "ServiceProxyOptions"), PROXY),
        status("Service"),
    ],
    storage_prefix: "services/specs",
    schema: "io.k8s.api.core.v1.Service",
    strategy: &kinds::service::Service,
    columns: table::SERVICE,
    ..COMMON
};
