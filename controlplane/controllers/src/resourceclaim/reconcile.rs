//! The API calls of the ResourceClaim controller.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::PodResourceClaim;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use kijabi_client::events::{EventType, Recorder};
use kijabi_client::pod_view::PodView;
use kijabi_client::resource_claims::{
    FINALIZER, FOR_EXTENDED_RESOURCES, allocation_of, check_owner, consumers_of, is_protected,
    is_reserved_for, reserve_for,
};
use kijabi_client::{Cache, Key};
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Client, ResourceExt as _};
use serde_json::json;

use super::{Work, plan};
use crate::error::{Error, code_of, ignore_not_found};
use crate::owner::controller_of;
use crate::pods::node_of;
use crate::worker::Reconcile;

pub(super) struct ResourceClaims {
    pub(super) client: Client,
    pub(super) pods: Arc<Cache<PodView>>,
    pub(super) claims: Arc<Cache<ResourceClaim>>,
    pub(super) templates: Arc<Cache<ResourceClaimTemplate>>,
    pub(super) events: Recorder,
}

impl Reconcile for ResourceClaims {
    type Key = Work;
    const NAME: &'static str = "resourceclaim";

    async fn reconcile(&self, work: &Work) -> Result<Option<Duration>, Error> {
        match work {
            Work::Pod(key) => self.sync_pod(key).await?,
            Work::Claim(key) => ignore_not_found(self.sync_claim(key).await)?,
        }
        Ok(None)
    }
}

impl ResourceClaims {
    async fn sync_pod(&self, key: &Key) -> Result<(), Error> {
        let Some(pod) = self.pods.get(key).filter(|pod| crate::pods::is_active(pod)) else {
            return Ok(());
        };
        let entries: Vec<_> = pod.resource_claims().collect();
        for (entry, name) in entries {
            if let Some(name) = name.get() {
                self.reserve(&pod, &Key::new(&key.namespace, name)).await?;
            } else if let Err(error) = self.generate(&pod, entry).await {
                let message = format!("PodResourceClaim {}: {error}", entry.name);
                let reason = "FailedResourceClaimCreation";
                self.events.note(&*pod, EventType::Warning, reason, "", message);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Creates the claim for an entry and records its name in the pod's status.
    async fn generate(&self, pod: &PodView, entry: &PodResourceClaim) -> Result<(), Error> {
        let (key, uid) = (Key::of(pod), pod.uid().unwrap_or_default());
        let name = entry.resource_claim_template_name.as_deref().unwrap_or_default();
        let template = self.templates.get(&Key::new(&key.namespace, name)).ok_or_else(|| {
            Error::Retry(format!(
                "resource claim template {name:?}: resourceclaimtemplate.resource.k8s.io {name:?} \
                 not found"
            ))
        })?;
        let claim = plan::generate(pod, &entry.name, &template);
        let claims = Api::<ResourceClaim>::namespaced(self.client.clone(), &key.namespace);
        let claim = match claims.create(&PostParams::default(), &claim).await {
            Err(error) if code_of(&error) == 409 => claims.get(&claim.name_any()).await?,
            created => created?,
        };
        check_owner(&claim, &key, &uid).map_err(Error::Retry)?;
        let status = json!({"name": entry.name, "resourceClaimName": claim.name_any()});
        let patch =
            json!({"metadata": {"uid": uid}, "status": {"resourceClaimStatuses": [status]}});
        let pods = Api::<PodView>::namespaced(self.client.clone(), &key.namespace);
        pods.patch_status(&key.name, &PatchParams::default(), &Patch::Strategic(patch)).await?;
        Ok(())
    }

    /// Reserves an allocated claim for a pod that bypassed the scheduler.
    async fn reserve(&self, pod: &PodView, key: &Key) -> kube::Result<()> {
        let Some(claim) = self.claims.get(key) else { return Ok(()) };
        let uid = pod.uid().unwrap_or_default();
        if node_of(pod).is_empty()
            || allocation_of(&claim).is_none()
            || is_reserved_for(&claim, &uid)
        {
            return Ok(());
        }
        let mut claim = (*claim).clone();
        reserve_for(&mut claim, &pod.name_any(), &uid);
        let claims = Api::<ResourceClaim>::namespaced(self.client.clone(), &key.namespace);
        claims.replace_status(&key.name, &PostParams::default(), &claim).await.map(drop)
    }

    async fn sync_claim(&self, key: &Key) -> kube::Result<()> {
        let Some(cached) = self.claims.get(key) else { return Ok(()) };
        let mut finished = Vec::new();
        for consumer in consumers_of(&cached) {
            if consumer.resource == "pods"
                && consumer.api_group.as_deref().is_none_or(str::is_empty)
                && self.is_done(&Key::new(&key.namespace, &consumer.name), &consumer.uid).await?
            {
                finished.push(consumer.uid.clone());
            }
        }
        let claims = Api::<ResourceClaim>::namespaced(self.client.clone(), &key.namespace);
        let mut claim = (*cached).clone();
        if let Some(status) = plan::release(&claim, &finished) {
            claim.status = Some(status);
            claim = claims.replace_status(&key.name, &PostParams::default(), &claim).await?;
        }
        // The scheduler adds the finalizer before the allocation: it is not stale in between.
        let is_deleted = claim.metadata.deletion_timestamp.is_some();
        let is_released = allocation_of(&claim).is_none() && (is_deleted || !finished.is_empty());
        if is_released && is_protected(&claim) {
            claim.finalizers_mut().retain(|finalizer| finalizer != FINALIZER);
            claim = claims.replace(&key.name, &PostParams::default(), &claim).await?;
        }
        if !is_deleted
            && consumers_of(&claim).is_empty()
            && [plan::POD_CLAIM_NAME, FOR_EXTENDED_RESOURCES]
                .iter()
                .any(|it| claim.annotations().contains_key(*it))
            && let Some(owner) = controller_of(&claim.metadata).filter(|it| it.kind == "Pod")
            && self.is_done(&Key::new(&key.namespace, &owner.name), &owner.uid).await?
        {
            let same = Preconditions { uid: claim.uid(), resource_version: None };
            claims.delete(&key.name, &DeleteParams::default().preconditions(same)).await?;
        }
        Ok(())
    }

    /// Whether a pod is done or gone. The cache cannot prove absence: it may not have the pod yet.
    async fn is_done(&self, key: &Key, uid: &str) -> kube::Result<bool> {
        let is_it = |pod: &PodView| pod.metadata.uid.as_deref() == Some(uid);
        if let Some(pod) = self.pods.get(key).filter(|pod| is_it(pod)) {
            return Ok(plan::is_done(&pod));
        }
        let pods = Api::<PodView>::namespaced(self.client.clone(), &key.namespace);
        Ok(pods.get_opt(&key.name).await?.is_none_or(|pod| !is_it(&pod) || plan::is_done(&pod)))
    }
}
