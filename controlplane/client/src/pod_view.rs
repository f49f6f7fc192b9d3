//! The subset of a Pod that controllers read. A full Pod takes three times the memory and twice the
//! time to decode.
//!
//! Fields have the API's names and types. A view cannot be serialised, so that nobody writes one
//! back over the pod; it is changed by patches.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    Affinity, ContainerPort, ContainerStateTerminated, EphemeralVolumeSource,
    PersistentVolumeClaimVolumeSource, PodCondition, PodResourceClaim, PodResourceClaimStatus,
    ResourceRequirements, Toleration,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kijabi_model::pod_resources::held_spec;
use parking_lot::Mutex;
use serde::{Deserialize, Deserializer, Serialize};

use crate::interner::Interner;
use crate::pods::shrink;
use crate::resource_claims::{self, ClaimName};

/// Pods of one owner usually share these.
static CONTAINERS: Mutex<Interner<[Container]>> = Mutex::new(Interner::new());
static TOLERATIONS: Mutex<Interner<[Toleration]>> = Mutex::new(Interner::new());

/// A subset of `Pod`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[allow(missing_docs, reason = "the API's fields")]
pub struct PodView {
    #[serde(default)]
    pub metadata: ObjectMeta,
    pub spec: Option<Spec>,
    pub status: Option<Status>,
}

/// A subset of `PodSpec`. It is serialised to compute quota usage.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs, reason = "the API's fields")]
pub struct Spec {
    pub node_name: Option<String>,
    pub hostname: Option<String>,
    pub subdomain: Option<String>,
    pub priority_class_name: Option<String>,
    pub active_deadline_seconds: Option<i64>,
    #[serde(default, deserialize_with = "kijabi_codec::member")]
    pub affinity: Option<Box<Affinity>>,
    pub overhead: Option<BTreeMap<String, Quantity>>,
    pub resources: Option<Box<ResourceRequirements>>,
    pub resource_claims: Option<Vec<PodResourceClaim>>,
    #[serde(default)]
    pub containers: Arc<[Container]>,
    pub init_containers: Option<Vec<Container>>,
    pub tolerations: Option<Arc<[Toleration]>>,
    /// Only volumes backed by a PersistentVolumeClaim.
    #[serde(default, deserialize_with = "claims_only", skip_serializing)]
    pub volumes: Option<Vec<Volume>>,
}

/// A subset of `Container`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs, reason = "the API's fields")]
pub struct Container {
    #[serde(default)]
    pub name: String,
    pub ports: Option<Vec<ContainerPort>>,
    pub resources: Option<ResourceRequirements>,
    pub restart_policy: Option<String>,
}

/// A subset of `Volume`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs, reason = "the API's fields")]
pub struct Volume {
    #[serde(default)]
    pub name: String,
    pub persistent_volume_claim: Option<PersistentVolumeClaimVolumeSource>,
    #[serde(default, deserialize_with = "kijabi_codec::member")]
    pub ephemeral: Option<Box<EphemeralVolumeSource>>,
}

/// A subset of `PodStatus`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs, reason = "the API's fields")]
pub struct Status {
    pub phase: Option<String>,
    pub reason: Option<String>,
    #[serde(rename = "podIP")]
    pub pod_ip: Option<String>,
    /// The second of `podIPs`; the first is `podIP`.
    #[serde(rename = "podIPs", default, deserialize_with = "second_address")]
    pub second_ip: Option<Box<str>>,
    pub start_time: Option<Time>,
    pub conditions: Option<Vec<PodCondition>>,
    pub container_statuses: Option<Vec<ContainerStatus>>,
    pub init_container_statuses: Option<Vec<ContainerStatus>>,
    pub resource_claim_statuses: Option<Vec<PodResourceClaimStatus>>,
}

/// A subset of `ContainerStatus`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs, reason = "the API's fields")]
pub struct ContainerStatus {
    pub name: String,
    pub restart_count: i32,
    pub state: Option<ContainerState>,
}

/// A subset of `ContainerState`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[allow(missing_docs, reason = "the API's fields")]
pub struct ContainerState {
    pub terminated: Option<Box<ContainerStateTerminated>>,
}

fn second_address<'de, D: Deserializer<'de>>(list: D) -> Result<Option<Box<str>>, D::Error> {
    #[derive(Deserialize)]
    struct Address {
        #[serde(default)]
        ip: Box<str>,
    }
    let all = Option::<Vec<Address>>::deserialize(list)?;
    Ok(all.into_iter().flatten().nth(1).map(|it| it.ip))
}

impl PodView {
    /// Decodes a view, sharing containers and tolerations with recent views where they are equal.
    ///
    /// Until a resize has taken effect, a container has the larger of its old and new resources.
    pub fn decode(text: &str) -> serde_json::Result<Self> {
        let mut pod: Self = serde_json::from_str(text)?;
        // A deletion raises the generation too.
        let unchanged = 1 + i64::from(pod.metadata.deletion_timestamp.is_some());
        if pod.metadata.generation > Some(unchanged)
            && let Some(held) = held_spec(&serde_json::from_str(text)?)
        {
            pod.spec = Some(serde_json::from_str(&held.to_string())?);
        }
        shrink(&mut pod.metadata.owner_references);
        if let Some(spec) = &mut pod.spec {
            shrink(&mut spec.init_containers);
            CONTAINERS.lock().share(&mut spec.containers);
            if let Some(tolerations) = &mut spec.tolerations {
                TOLERATIONS.lock().share(tolerations);
            }
        }
        if let Some(status) = &mut pod.status {
            shrink(&mut status.conditions);
            shrink(&mut status.container_statuses);
        }
        Ok(pod)
    }

    /// See [`resource_claims::claims_of`].
    pub fn resource_claims(&self) -> impl Iterator<Item = (&PodResourceClaim, ClaimName)> {
        resource_claims::named(
            self.spec.as_ref().and_then(|spec| spec.resource_claims.as_deref()),
            self.status.as_ref().and_then(|status| status.resource_claim_statuses.as_deref()),
        )
    }
}

impl Volume {
    /// See [`crate::volumes::claim_name`].
    pub fn claim_name(&self, pod: &str) -> Option<String> {
        let source = self.persistent_volume_claim.as_ref();
        crate::volumes::name_of_claim(pod, &self.name, source, self.ephemeral.is_some())
    }
}

fn claims_only<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<Volume>>, D::Error> {
    let mut volumes = Option::<Vec<Volume>>::deserialize(from)?.unwrap_or_default();
    volumes.retain(|it| it.persistent_volume_claim.is_some() || it.ephemeral.is_some());
    Ok((!volumes.is_empty()).then_some(volumes))
}

/// Lets a type with a `metadata` field act as Pod in kube's `Api` and in caches.
#[macro_export]
macro_rules! stands_for_pods {
    ($view:ty) => {
        impl k8s_openapi::Resource for $view {
            const API_VERSION: &'static str = "v1";
            const GROUP: &'static str = "";
            const KIND: &'static str = "Pod";
            const VERSION: &'static str = "v1";
            const URL_PATH_SEGMENT: &'static str = "pods";
            type Scope = k8s_openapi::NamespaceResourceScope;
        }

        impl k8s_openapi::Metadata for $view {
            type Ty = kube::api::ObjectMeta;

            fn metadata(&self) -> &Self::Ty {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut Self::Ty {
                &mut self.metadata
            }
        }
    };
}

stands_for_pods!(PodView);
