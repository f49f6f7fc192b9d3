//! The JSON code of the kinds that several clients of the API use, compiled once.
//!
//! Generic code is compiled into each crate that uses it, and a pod's decoder is a quarter of a
//! megabyte. But a crate that is optimised for size links to the instances of the crates below it, and
//! so does any crate for a function that is `inline(never)`. So this crate must be optimised for size.
//!
//! A newcomer's trap: only decoding from a `&str` is here. `serde_json::from_slice` and `from_value` of
//! a kind each add another decoder to the program.

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{
    Affinity, ConfigMap, EphemeralVolumeSource, Namespace, Node, PersistentVolume,
    PersistentVolumeClaim, Pod, ReplicationController, Secret, Service,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Result, Value};

/// `serde_json::from_str`, which is compiled once also for callers that are optimised for speed.
#[inline(never)]
pub fn decode<K: DeserializeOwned>(text: &str) -> Result<K> {
    serde_json::from_str(text)
}

/// `Deserialize::deserialize`, likewise: for `deserialize_with` on a member that is seldom there.
#[inline(never)]
pub fn member<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    from: D,
) -> std::result::Result<T, D::Error> {
    T::deserialize(from)
}

/// `Clone::clone`, likewise.
#[inline(never)]
pub fn copy<K: Clone>(object: &K) -> K {
    object.clone()
}

/// Nobody calls these: naming a function makes the compiler produce it. A kind belongs here when two
/// crates use it of which neither depends on the other, or when a crate that is optimised for speed does.
#[doc(hidden)]
pub static INSTANCES: &[fn(&str) -> Result<()>] = &[
    part::<Option<Box<Affinity>>>,
    part::<Option<Box<EphemeralVolumeSource>>>,
    read::<CSIDriver>,
    read::<CSINode>,
    read::<CSIStorageCapacity>,
    read::<ConfigMap>,
    read::<DeviceClass>,
    read::<EndpointSlice>,
    read::<Ingress>,
    read::<IngressClass>,
    read::<PodDisruptionBudget>,
    read::<ReplicaSet>,
    read::<ReplicationController>,
    read::<ResourceSlice>,
    read::<Secret>,
    read::<Service>,
    read::<StatefulSet>,
    read::<StorageClass>,
    read::<VolumeAttachment>,
    write::<Deployment>,
    write::<Lease>,
    write::<Namespace>,
    write::<PersistentVolume>,
    write::<PersistentVolumeClaim>,
    write::<ResourceClaim>,
    write::<TokenRequest>,
    write::<Value>,
    convert::<Node>,
    convert::<Pod>,
];

/// For the type of a [`member`].
fn part<T: DeserializeOwned>(text: &str) -> Result<()> {
    member::<T, _>(&mut serde_json::Deserializer::from_str(text)).map(drop)
}

/// For a kind that is decoded and kept.
fn read<K: DeserializeOwned + Clone>(text: &str) -> Result<()> {
    decode::<K>(text).map(|object| drop(copy(&object)))
}

/// For one that is also sent.
fn write<K: DeserializeOwned + Clone + Serialize>(text: &str) -> Result<()> {
    read::<K>(text)?;
    serde_json::to_vec(&decode::<K>(text)?).map(drop)
}

/// For one that is also made into a tree.
fn convert<K: DeserializeOwned + Clone + Serialize>(text: &str) -> Result<()> {
    write::<K>(text)?;
    serde_json::to_value(decode::<K>(text)?).map(drop)
}
