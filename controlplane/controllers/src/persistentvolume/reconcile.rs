//! Reconciles one claim or volume: sends the planned writes in order.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kijabi_client::events::Recorder;
use kijabi_client::pod_view::PodView;
use kijabi_client::volumes::{
    BETA_STORAGE_PROVISIONER, STORAGE_PROVISIONER, annotation, class_of_claim, phase_of, volume_of,
    with_claim,
};
use kijabi_client::{Cache, Key};
use kube::Client;
use kube::api::{Api, PostParams};

use super::plan::{
    ClaimStep, ClaimView, PlannedEvent, VolumeStep, in_phase, plan_claim, plan_volume, reclaim,
    with_status, with_volume, without_claim,
};
use crate::error::Error;
use crate::worker::Reconcile;

/// Keeps the events of a pending claim from expiring.
const PENDING_RESYNC: Duration = Duration::from_secs(60);
const IS_DEFAULT: [&str; 2] = [
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
];

pub(super) struct Binder {
    pub(super) client: Client,
    pub(super) claims: Arc<Cache<PersistentVolumeClaim>>,
    pub(super) volumes: Arc<Cache<PersistentVolume>>,
    pub(super) classes: Arc<Cache<StorageClass>>,
    pub(super) pods: Arc<Cache<PodView>>,
    pub(super) events: Recorder,
}

impl Reconcile for Binder {
    type Key = Key;
    const NAME: &'static str = "persistentvolume-binder";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        if key.namespace.is_empty() {
            let Some(volume) = self.volumes.get(key) else { return Ok(None) };
            return self.sync_volume(&volume).await.map(|()| None);
        }
        match self.claims.get(key) {
            Some(claim) => self.sync_claim(&claim).await,
            None => Ok(None),
        }
    }
}

impl Binder {
    fn claims_in(&self, claim: &PersistentVolumeClaim) -> Api<PersistentVolumeClaim> {
        let namespace = claim.metadata.namespace.as_deref().unwrap_or_default();
        Api::namespaced(self.client.clone(), namespace)
    }

    fn record<K: kube::Resource<DynamicType = ()>>(&self, about: &K, event: PlannedEvent) {
        self.events.note(about, event.kind, event.reason, "", event.message);
    }

    // === claims ===

    async fn sync_claim(&self, claim: &PersistentVolumeClaim) -> Result<Option<Duration>, Error> {
        let class = class_of_claim(claim);
        let volume = |name: &str| self.volumes.get(&Key::new("", name));
        let mut volumes = self.volumes.indexed("free", class);
        let key = Key::of(claim).to_string();
        volumes.extend(self.volumes.indexed("claim", &key));
        let class = self.classes.get(&Key::new("", class));
        let default_class = self.default_class();
        let view = ClaimView {
            claim,
            class: class.as_deref(),
            default_class: default_class.as_deref(),
            named: volume_of(claim).and_then(volume),
            volumes: &volumes,
            waiting_pods: &self.waiting_pods(&key),
        };
        match plan_claim(&view) {
            ClaimStep::Bind(volume) => self.bind(claim, &volume).await.map(|()| None),
            ClaimStep::SetClass(name) => {
                let mut claim = claim.clone();
                claim.spec.get_or_insert_default().storage_class_name = Some(name);
                self.write_claim(&claim).await?;
                Ok(None)
            }
            ClaimStep::Lost(event) => {
                if self.write_status(claim, "Lost", None).await? {
                    self.record(claim, event);
                }
                Ok(None)
            }
            ClaimStep::Pending(event) => {
                self.write_status(claim, "Pending", None).await?;
                let again = event.is_some().then_some(PENDING_RESYNC);
                if let Some(event) = event {
                    self.record(claim, event);
                }
                Ok(again)
            }
            ClaimStep::Provision(by) => self.request_provisioning(claim, &by).await,
        }
    }

    /// The newest default class, as in admission.
    fn default_class(&self) -> Option<String> {
        let classes = self.classes.all();
        let defaults = classes.iter().filter(|class| {
            IS_DEFAULT.iter().any(|note| annotation(&class.metadata, note) == Some("true"))
        });
        let made =
            |class: &StorageClass| class.metadata.creation_timestamp.as_ref().map(|made| made.0);
        let youngest = defaults.rev().max_by_key(|class| made(class));
        youngest.and_then(|class| class.metadata.name.clone())
    }

    /// The unscheduled pods that use a claim.
    fn waiting_pods(&self, claim: &str) -> Vec<String> {
        let pods = self.pods.indexed("claim", claim);
        pods.iter()
            .filter(|pod| !crate::pods::is_finished(pod) && crate::pods::node_of(pod).is_empty())
            .filter_map(|pod| pod.metadata.name.clone())
            .collect()
    }

    /// Four writes, each only if it is still missing.
    async fn bind(
        &self,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
    ) -> Result<(), Error> {
        let volumes: Api<PersistentVolume> = Api::all(self.client.clone());
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        let params = PostParams::default();
        let mut volume = volume.clone();
        if let Some(bound) = with_claim(&volume, claim) {
            volume = volumes.replace(name, &params, &bound).await?;
        }
        if let Some(bound) = in_phase(&volume, "Bound", "") {
            volume = volumes.replace_status(name, &params, &bound).await?;
        }
        let mut claim = claim.clone();
        if let Some(bound) = with_volume(&claim, &volume) {
            claim = self.write_claim(&bound).await?;
        }
        self.write_status(&claim, "Bound", Some(&volume)).await?;
        Ok(())
    }

    async fn write_claim(
        &self,
        claim: &PersistentVolumeClaim,
    ) -> Result<PersistentVolumeClaim, Error> {
        let name = claim.metadata.name.as_deref().unwrap_or_default();
        Ok(self.claims_in(claim).replace(name, &PostParams::default(), claim).await?)
    }

    /// Whether the status had to be written.
    async fn write_status(
        &self,
        claim: &PersistentVolumeClaim,
        phase: &str,
        volume: Option<&PersistentVolume>,
    ) -> Result<bool, Error> {
        let Some(changed) = with_status(claim, phase, volume) else { return Ok(false) };
        let name = claim.metadata.name.as_deref().unwrap_or_default();
        self.claims_in(claim).replace_status(name, &PostParams::default(), &changed).await?;
        Ok(true)
    }

    /// Annotates the claim with its provisioner.
    async fn request_provisioning(
        &self,
        claim: &PersistentVolumeClaim,
        by: &str,
    ) -> Result<Option<Duration>, Error> {
        if claim.metadata.deletion_timestamp.is_some() {
            return Ok(None);
        }
        let mut asked = claim.clone();
        let notes = asked.metadata.annotations.get_or_insert_default();
        for note in [BETA_STORAGE_PROVISIONER, STORAGE_PROVISIONER] {
            notes.insert(note.to_owned(), by.to_owned());
        }
        if asked.metadata.annotations != claim.metadata.annotations {
            self.write_claim(&asked).await?;
        }
        let message = format!(
            "Waiting for a volume to be created either by the external provisioner '{by}' or \
             manually by the system administrator. If volume creation is delayed, please verify \
             that the provisioner is running and correctly registered."
        );
        self.record(claim, PlannedEvent::normal("ExternalProvisioning", message));
        Ok(Some(PENDING_RESYNC))
    }

    // === volumes ===

    async fn sync_volume(&self, volume: &PersistentVolume) -> Result<(), Error> {
        let claim = self.claim_of(volume).await?;
        match plan_volume(volume, claim.as_ref()) {
            VolumeStep::Phase(phase) => self.write_phase(volume, phase, "").await.map(drop),
            // Any change of a volume also queues its claim.
            VolumeStep::SyncClaim => Ok(()),
            VolumeStep::Mismatch(of_volume, of_claim) => {
                self.record(volume, of_volume);
                if let Some(claim) = &claim {
                    self.record(claim, of_claim);
                }
                Ok(())
            }
            VolumeStep::Unbind => {
                let volumes: Api<PersistentVolume> = Api::all(self.client.clone());
                let name = volume.metadata.name.as_deref().unwrap_or_default();
                let free = without_claim(volume);
                let free = volumes.replace(name, &PostParams::default(), &free).await?;
                self.write_phase(&free, "Available", "").await.map(drop)
            }
            VolumeStep::Reclaim => self.reclaim(volume).await,
        }
    }

    /// The volume's claim. Its absence is confirmed by a live read, because reclaiming may destroy
    /// data.
    async fn claim_of(
        &self,
        volume: &PersistentVolume,
    ) -> Result<Option<PersistentVolumeClaim>, Error> {
        let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        let Some(reference) = reference.filter(|one| one.uid.is_some()) else { return Ok(None) };
        let of = |part: &Option<String>| part.clone().unwrap_or_default();
        let key = Key::new(of(&reference.namespace), of(&reference.name));
        match self.claims.get(&key) {
            Some(claim) if claim.metadata.uid == reference.uid => Ok(Some((*claim).clone())),
            _ => {
                let api = Api::namespaced(self.client.clone(), &key.namespace);
                Ok(api.get_opt(&key.name).await?)
            }
        }
    }

    async fn reclaim(&self, volume: &PersistentVolume) -> Result<(), Error> {
        let volume = match phase_of(volume) {
            "Released" | "Failed" => volume.clone(),
            _ => self.write_phase(volume, "Released", "").await?,
        };
        if let Some(event) = reclaim(&volume)
            && phase_of(&volume) != "Failed"
        {
            self.write_phase(&volume, "Failed", &event.message).await?;
            self.record(&volume, event);
        }
        Ok(())
    }

    async fn write_phase(
        &self,
        volume: &PersistentVolume,
        phase: &str,
        message: &str,
    ) -> Result<PersistentVolume, Error> {
        let Some(changed) = in_phase(volume, phase, message) else { return Ok(volume.clone()) };
        let volumes: Api<PersistentVolume> = Api::all(self.client.clone());
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        Ok(volumes.replace_status(name, &PostParams::default(), &changed).await?)
    }
}
