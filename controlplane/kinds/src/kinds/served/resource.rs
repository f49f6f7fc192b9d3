//! The served kinds of `resource.k8s.io`: dynamic resource allocation.

use super::{COMMON, status};
use crate::kind::Kind;
use crate::kinds::resource::{self, claim, slice};
use crate::table::{AGE, NAME, text};

pub(super) const DEVICE_CLASS: Kind = Kind {
    group: "resource.k8s.io",
    kind: "DeviceClass",
    plural: "deviceclasses",
    singular: "deviceclass",
    namespaced: false,
    storage_prefix: "deviceclasses",
    schema: "io.k8s.api.resource.v1.DeviceClass",
    strategy: &resource::DeviceClass,
    columns: &[NAME, AGE],
    ..COMMON
};

pub(super) const RESOURCE_CLAIM: Kind = Kind {
    group: "resource.k8s.io",
    kind: "ResourceClaim",
    plural: "resourceclaims",
    singular: "resourceclaim",
    subresources: &[status("ResourceClaim")],
    storage_prefix: "resourceclaims",
    schema: "io.k8s.api.resource.v1.ResourceClaim",
    strategy: &claim::ResourceClaim,
    columns: &[
        NAME,
        text("State", "Whether the claim is pending, allocated, reserved or deleted."),
        AGE,
    ],
    ..COMMON
};

pub(super) const RESOURCE_CLAIM_TEMPLATE: Kind = Kind {
    group: "resource.k8s.io",
    kind: "ResourceClaimTemplate",
    plural: "resourceclaimtemplates",
    singular: "resourceclaimtemplate",
    storage_prefix: "resourceclaimtemplates",
    schema: "io.k8s.api.resource.v1.ResourceClaimTemplate",
    strategy: &claim::ResourceClaimTemplate,
    columns: &[NAME, AGE],
    ..COMMON
};

pub(super) const RESOURCE_SLICE: Kind = Kind {
    group: "resource.k8s.io",
    kind: "ResourceSlice",
    plural: "resourceslices",
    singular: "resourceslice",
    namespaced: false,
    storage_prefix: "resourceslices",
    schema: "io.k8s.api.resource.v1.ResourceSlice",
    strategy: &slice::ResourceSlice,
    columns: &[
        NAME,
        text("Node", "The node that has the devices."),
        text("Driver", "The driver that manages the devices."),
        text("Pool", "The pool that the slice is part of."),
        AGE,
    ],
    ..COMMON
};

pub(super) const DEVICE_TAINT_RULE: Kind = Kind {
    group: "resource.k8s.io",
    kind: "DeviceTaintRule",
    plural: "devicetaintrules",
    singular: "devicetaintrule",
    namespaced: false,
    subresources: &[status("DeviceTaintRule")],
    storage_prefix: "devicetaintrules",
    schema: "io.k8s.api.resource.v1.DeviceTaintRule",
    strategy: &resource::taint_rule::DeviceTaintRule,
    columns: &[
        NAME,
        text("Key", "The key of the taint."),
        text("Value", "Its value."),
        text("Effect", "Its effect on claims that do not tolerate it."),
        text("TimeAdded", "Since when it has that effect."),
        AGE,
    ],
    ..COMMON
};
