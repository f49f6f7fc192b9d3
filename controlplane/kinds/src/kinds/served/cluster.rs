//! The served kinds for cluster infrastructure: events, leases, classes, flow control, endpoint
//! slices and Service addresses.

use super::{COMMON, status};
use crate::kind::Kind;
use crate::kinds;
use crate::table;

pub(super) const EVENT: Kind = Kind {
    group: "events.k8s.io",
    kind: "Event",
    plural: "events",
    singular: "event",
    short_names: &["ev"],
    storage_prefix: "events",
    schema: "io.k8s.api.events.v1.Event",
    strategy: &kinds::event::NewEvent,
    columns: table::EVENT,
    ..COMMON
};

pub(super) const PRIORITY_CLASS: Kind = Kind {
    group: "scheduling.k8s.io",
    kind: "PriorityClass",
    plural: "priorityclasses",
    singular: "priorityclass",
    short_names: &["pc"],
    namespaced: false,
    storage_prefix: "priorityclasses",
    schema: "io.k8s.api.scheduling.v1.PriorityClass",
    strategy: &kinds::priorityclass::PriorityClass,
    columns: table::PRIORITY_CLASS,
    ..COMMON
};

pub(super) const LEASE: Kind = Kind {
    group: "coordination.k8s.io",
    kind: "Lease",
    plural: "leases",
    singular: "lease",
    storage_prefix: "leases",
    schema: "io.k8s.api.coordination.v1.Lease",
    strategy: &kinds::lease::Lease,
    columns: table::LEASE,
    ..COMMON
};

pub(super) const RUNTIME_CLASS: Kind = Kind {
    group: "node.k8s.io",
    kind: "RuntimeClass",
    plural: "runtimeclasses",
    singular: "runtimeclass",
    namespaced: false,
    storage_prefix: "runtimeclasses",
    schema: "io.k8s.api.node.v1.RuntimeClass",
    strategy: &kinds::runtimeclass::RuntimeClass,
    columns: table::RUNTIME_CLASS,
    ..COMMON
};

pub(super) const ENDPOINT_SLICE: Kind = Kind {
    group: "discovery.k8s.io",
    kind: "EndpointSlice",
    plural: "endpointslices",
    singular: "endpointslice",
    storage_prefix: "endpointslices",
    schema: "io.k8s.api.discovery.v1.EndpointSlice",
    strategy: &kinds::endpointslice::EndpointSlice,
    columns: table::ENDPOINT_SLICE,
    ..COMMON
};

pub(super) const FLOW_SCHEMA: Kind = Kind {
    group: "flowcontrol.apiserver.k8s.io",
    kind: "FlowSchema",
    plural: "flowschemas",
    singular: "flowschema",
    namespaced: false,
    subresources: &[status("FlowSchema")],
    storage_prefix: "flowschemas",
    schema: "io.k8s.api.flowcontrol.v1.FlowSchema",
    strategy: &kinds::flowcontrol::FlowSchema,
    columns: kinds::flowcontrol::FLOW_SCHEMA,
    ..COMMON
};

pub(super) const PRIORITY_LEVEL_CONFIGURATION: Kind = Kind {
    group: "flowcontrol.apiserver.k8s.io",
    kind: "PriorityLevelConfiguration",
    plural: "prioritylevelconfigurations",
    singular: "prioritylevelconfiguration",
    namespaced: false,
    subresources: &[status("PriorityLevelConfiguration")],
    storage_prefix: "prioritylevelconfigurations",
    schema: "io.k8s.api.flowcontrol.v1.PriorityLevelConfiguration",
    strategy: &kinds::flowcontrol::PriorityLevelConfiguration,
    columns: kinds::flowcontrol::PRIORITY_LEVEL,
    ..COMMON
};

pub(super) const IP_ADDRESS: Kind = Kind {
    group: "networking.k8s.io",
    kind: "IPAddress",
    plural: "ipaddresses",
    singular: "ipaddress",
    short_names: &["ip"],
    namespaced: false,
    storage_prefix: "ipaddresses",
    schema: "io.k8s.api.networking.v1.IPAddress",
    strategy: &kinds::ipaddress::IpAddress,
    columns: kinds::ipaddress::IP_ADDRESS,
    ..COMMON
};

pub(super) const SERVICE_CIDR: Kind = Kind {
    group: "networking.k8s.io",
    kind: "ServiceCIDR",
    plural: "servicecidrs",
    singular: "servicecidr",
    namespaced: false,
    subresources: &[status("ServiceCIDR")],
    storage_prefix: "servicecidrs",
    schema: "io.k8s.api.networking.v1.ServiceCIDR",
    strategy: &kinds::ipaddress::ServiceCidr,
    columns: kinds::ipaddress::SERVICE_CIDR,
    ..COMMON
};

pub(super) const STORAGE_VERSION_MIGRATION: Kind = Kind {
    group: "storagemigration.k8s.io",
    kind: "StorageVersionMigration",
    plural: "storageversionmigrations",
    singular: "storageversionmigration",
    namespaced: false,
    subresources: &[status("StorageVersionMigration")],
    storage_prefix: "storageversionmigrations",
    schema: "io.k8s.api.storagemigration.v1.StorageVersionMigration",
    strategy: &kinds::storageversionmigration::StorageVersionMigration,
    columns: &[
        table::NAME,
        table::text("Resource", "The resource that is written again."),
        table::text("Status", "How far the migration is."),
    ],
    ..COMMON
};
