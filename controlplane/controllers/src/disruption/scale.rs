//! Finds a budget's expected pod count from the scale of the pods' controllers.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::ReplicationController;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kijabi_client::pod_view::PodView;
use kijabi_client::{Cache, Key};
use kube::api::{Api, ApiResource, DynamicObject};
use kube::core::GroupVersionKind;
use kube::{Client, Resource};

use crate::error::{Error, code_of};
use crate::owner::controller_of;

pub(crate) struct Scales {
    pub(crate) client: Client,
    pub(crate) controllers: Arc<Cache<ReplicationController>>,
    pub(crate) deployments: Arc<Cache<Deployment>>,
    pub(crate) replica_sets: Arc<Cache<ReplicaSet>>,
    pub(crate) stateful_sets: Arc<Cache<StatefulSet>>,
}

/// A controller's UID and desired replicas.
type Scale = (String, i32);

// === impl Scales ===

impl Scales {
    /// The sum over all controllers of `pods`, and the pods that have none.
    pub(crate) async fn of(&self, pods: &[Arc<PodView>]) -> Result<(i32, Vec<String>), Error> {
        // By the UID of the pods' direct owner, which may have a controller of its own.
        let mut seen: BTreeMap<String, Scale> = BTreeMap::new();
        let mut unmanaged = Vec::new();
        for pod in pods {
            let name = pod.metadata.name.clone().unwrap_or_default();
            let Some(owner) = controller_of(&pod.metadata) else {
                unmanaged.push(name);
                continue;
            };
            if seen.contains_key(&owner.uid) {
                continue;
            }
            let scale = self.of_controller(owner, &Key::of(&**pod).namespace).await?;
            let scale = scale
                .ok_or_else(|| Error::Retry(format!("found no controllers for pod {name:?}")))?;
            seen.insert(owner.uid.clone(), scale);
        }
        let by_controller: BTreeMap<String, i32> = seen.into_values().collect();
        Ok((by_controller.into_values().fold(0, i32::saturating_add), unmanaged))
    }

    async fn of_controller(
        &self,
        owner: &OwnerReference,
        namespace: &str,
    ) -> Result<Option<Scale>, Error> {
        let key = Key::new(namespace, owner.name.clone());
        let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
        Ok(match (group, owner.kind.as_str()) {
            ("", "ReplicationController") => {
                let found = found(&self.controllers, &key, &owner.uid);
                found.map(|one| {
                    scale(&one.metadata, one.spec.as_ref().and_then(|spec| spec.replicas))
                })
            }
            ("apps", "ReplicaSet") => {
                found(&self.replica_sets, &key, &owner.uid).map(|set| self.of_replica_set(&set))
            }
            ("apps", "StatefulSet") => {
                let found = found(&self.stateful_sets, &key, &owner.uid);
                found.map(|one| scale(&one.metadata, one.spec.replicas))
            }
            _ => self.of_any(owner, namespace).await?,
        })
    }

    /// Uses the owning Deployment's scale, if there is one.
    fn of_replica_set(&self, set: &ReplicaSet) -> Scale {
        let owner = controller_of(&set.metadata).filter(|owner| owner.kind == "Deployment");
        let deployment = owner.and_then(|owner| {
            let namespace = set.metadata.namespace.clone().unwrap_or_default();
            found(&self.deployments, &Key::new(namespace, owner.name.clone()), &owner.uid)
        });
        match deployment {
            Some(one) => scale(&one.metadata, one.spec.replicas),
            None => scale(&set.metadata, set.spec.replicas),
        }
    }

    /// Reads the `scale` subresource, as of a custom resource.
    async fn of_any(
        &self,
        owner: &OwnerReference,
        namespace: &str,
    ) -> Result<Option<Scale>, Error> {
        let (group, version) =
            owner.api_version.split_once('/').unwrap_or(("", &owner.api_version));
        let kind = GroupVersionKind::gvk(group, version, &owner.kind);
        let resource = match kube::discovery::pinned_kind(&self.client, &kind).await {
            Ok((resource, served))
                if served.subresources.iter().any(|(one, _)| one.plural == "scale") =>
            {
                resource
            }
            Ok((resource, _)) => {
                let name = format!("{}.{group}", resource.plural);
                let name = name.trim_end_matches('.');
                return Err(Error::Retry(format!(
                    "{name} does not implement the scale subresource"
                )));
            }
            Err(kube::Error::Discovery(_)) => return Ok(None),
            Err(error) if code_of(&error) == 404 => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        self.scale_of(&resource, owner, namespace).await
    }

    async fn scale_of(
        &self,
        resource: &ApiResource,
        owner: &OwnerReference,
        namespace: &str,
    ) -> Result<Option<Scale>, Error> {
        let api: Api<DynamicObject> =
            Api::namespaced_with(self.client.clone(), namespace, resource);
        match api.get_scale(&owner.name).await {
            Ok(one) if one.metadata.uid.as_ref() == Some(&owner.uid) => {
                let replicas = one.spec.and_then(|spec| spec.replicas).unwrap_or(0);
                Ok(Some((owner.uid.clone(), replicas)))
            }
            Ok(_) => Ok(None),
            Err(error) if code_of(&error) == 404 => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

fn found<K: Resource + Send + Sync + 'static>(
    cache: &Cache<K>,
    key: &Key,
    uid: &str,
) -> Option<Arc<K>> {
    cache.get(key).filter(|one| one.meta().uid.as_deref() == Some(uid))
}

fn scale(meta: &ObjectMeta, replicas: Option<i32>) -> Scale {
    (meta.uid.clone().unwrap_or_default(), replicas.unwrap_or(1))
}
