//! The served kinds for storage: volumes, claims, classes and CSI.

use super::{COMMON, status};
use crate::kind::Kind;
use crate::kinds;
use crate::table;

pub(super) const PERSISTENT_VOLUME_CLAIM: Kind = Kind {
    kind: "PersistentVolumeClaim",
    plural: "persistentvolumeclaims",
    singular: "persistentvolumeclaim",
    short_names: &["pvc"],
    subresources: &[status("PersistentVolumeClaim")],
    storage_prefix: "persistentvolumeclaims",
    schema: "io.k8s.api.core.v1.PersistentVolumeClaim",
    strategy: &kinds::persistentvolumeclaim::PersistentVolumeClaim,
    columns: table::storage::PERSISTENT_VOLUME_CLAIM,
    ..COMMON
};

pub(super) const PERSISTENT_VOLUME: Kind = Kind {
    kind: "PersistentVolume",
    plural: "persistentvolumes",
    singular: "persistentvolume",
    short_names: &["pv"],
    namespaced: false,
    subresources: &[status("PersistentVolume")],
    storage_prefix: "persistentvolumes",
    schema: "io.k8s.api.core.v1.PersistentVolume",
    strategy: &kinds::persistentvolume::PersistentVolume,
    columns: table::storage::PERSISTENT_VOLUME,
    ..COMMON
};

pub(super) const STORAGE_CLASS: Kind = Kind {
    group: "storage.k8s.io",
    kind: "StorageClass",
    plural: "storageclasses",
    singular: "storageclass",
    short_names: &["sc"],
    namespaced: false,
    storage_prefix: "storageclasses",
    schema: "io.k8s.api.storage.v1.StorageClass",
    strategy: &kinds::storageclass::StorageClass,
    columns: table::storage::STORAGE_CLASS,
    ..COMMON
};

pub(super) const CSI_DRIVER: Kind = Kind {
    group: "storage.k8s.io",
    kind: "CSIDriver",
    plural: "csidrivers",
    singular: "csidriver",
    namespaced: false,
    storage_prefix: "csidrivers",
    schema: "io.k8s.api.storage.v1.CSIDriver",
    strategy: &kinds::csi::CsiDriver,
    columns: table::storage::CSI_DRIVER,
    ..COMMON
};

pub(super) const CSI_NODE: Kind = Kind {
    group: "storage.k8s.io",
    kind: "CSINode",
    plural: "csinodes",
    singular: "csinode",
    namespaced: false,
    storage_prefix: "csinodes",
    schema: "io.k8s.api.storage.v1.CSINode",
    strategy: &kinds::csi::CsiNode,
    columns: table::storage::CSI_NODE,
    ..COMMON
};

pub(super) const CSI_STORAGE_CAPACITY: Kind = Kind {
    group: "storage.k8s.io",
    kind: "CSIStorageCapacity",
    plural: "csistoragecapacities",
    singular: "csistoragecapacity",
    storage_prefix: "csistoragecapacities",
    schema: "io.k8s.api.storage.v1.CSIStorageCapacity",
    strategy: &kinds::csi::CsiStorageCapacity,
    columns: table::storage::CSI_STORAGE_CAPACITY,
    ..COMMON
};

pub(super) const VOLUME_ATTACHMENT: Kind = Kind {
    group: "storage.k8s.io",
    kind: "VolumeAttachment",
    plural: "volumeattachments",
    singular: "volumeattachment",
    namespaced: false,
    subresources: &[status("VolumeAttachment")],
    storage_prefix: "volumeattachments",
    schema: "io.k8s.api.storage.v1.VolumeAttachment",
    strategy: &kinds::volumeattachment::VolumeAttachment,
    columns: table::storage::VOLUME_ATTACHMENT,
    ..COMMON
};

pub(super) const VOLUME_ATTRIBUTES_CLASS: Kind = Kind {
    group: "storage.k8s.io",
    kind: "VolumeAttributesClass",
    plural: "volumeattributesclasses",
    singular: "volumeattributesclass",
    short_names: &["vac"],
    namespaced: false,
    storage_prefix: "volumeattributesclasses",
    schema: "io.k8s.api.storage.v1.VolumeAttributesClass",
    strategy: &kinds::volumeattributesclass::VolumeAttributesClass,
    columns: table::storage::VOLUME_ATTRIBUTES_CLASS,
    ..COMMON
};
