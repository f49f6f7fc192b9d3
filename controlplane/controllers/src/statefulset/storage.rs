//! Creates a StatefulSet's claims and updates their owner references. Claims are created before
//! their pod, and change owners before a pod whose deletion should remove them.

use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kijabi_client::events::{EventType, Recorder};
use kijabi_client::pod_view::PodView;
use kijabi_client::{Cache, Key};
use kube::Client;
use kube::api::{Api, ObjectMeta, PostParams};

use super::claims::{Owners, claims, obstacle, owners};
use super::plan::{Steps, View};
use crate::error::{Error, code_of, ignore_not_found, message_of};
use crate::pods::phase_of;

pub(crate) struct Storage {
    pub(crate) client: Client,
    pub(crate) cache: Arc<Cache<PersistentVolumeClaim>>,
    pub(crate) events: Recorder,
}

impl Storage {
    /// Does the work on claims that must precede `steps`.
    pub(super) async fn prepare(&self, view: &View<'_>, steps: &Steps) -> Result<(), Error> {
        let templates = view.set.spec.volume_claim_templates.as_ref();
        if templates.is_none_or(Vec::is_empty) {
            return Ok(());
        }
        for (ordinal, pod) in &view.pods {
            let is_wanted = view.ordinals().contains(ordinal);
            if is_wanted || steps.scales_down {
                self.update_owners(view, *ordinal, pod).await?;
            }
            // Somebody may have deleted a claim that the pod still waits for.
            if is_wanted && phase_of(pod) == "Pending" && pod.metadata.deletion_timestamp.is_none()
            {
                self.create_claims(view, *ordinal, pod).await?;
            }
        }
        for (ordinal, _) in &steps.create {
            let name = view.set.metadata.name.as_deref().unwrap_or_default();
            let name = Some(format!("{name}-{ordinal}"));
            let metadata = ObjectMeta { name, ..ObjectMeta::default() };
            let pod = PodView { metadata, ..PodView::default() };
            if let Err(error) = self.create_claims(view, *ordinal, &pod).await {
                let message =
                    event_message("Create Pod", &pod, view, &format!("failed error: {error}"));
                self.events.note(view.set, EventType::Warning, "FailedCreate", "", message);
                return Err(error);
            }
        }
        Ok(())
    }

    fn api(&self, claim: &PersistentVolumeClaim) -> (Api<PersistentVolumeClaim>, String) {
        let Key { namespace, name } = Key::of(claim);
        (Api::namespaced(self.client.clone(), &namespace), name)
    }

    /// Creates a pod's missing claims.
    async fn create_claims(
        &self,
        view: &View<'_>,
        ordinal: i32,
        pod: &PodView,
    ) -> Result<(), Error> {
        for (_, claim) in claims(view.set, ordinal) {
            if let Some(there) = self.cache.get(&Key::of(&claim)) {
                obstacle(&there, pod).map_or(Ok(()), |why| Err(Error::Retry(why)))?;
                continue;
            }
            let (api, name) = self.api(&claim);
            let made = api.create(&PostParams::default(), &claim).await;
            if made.as_ref().is_err_and(|error| code_of(error) == 409) {
                continue;
            }
            let (kind, reason, end) = match &made {
                Ok(_) => (EventType::Normal, "SuccessfulCreate", "success".to_owned()),
                Err(error) => {
                    let end = format!("failed error: {}", message_of(error));
                    (EventType::Warning, "FailedCreate", end)
                }
            };
            let for_pod = if made.is_ok() { "Pod" } else { "for Pod" };
            let message = event_message(&format!("Create Claim {name} {for_pod}"), pod, view, &end);
            self.events.note(view.set, kind, reason, "", message);
            made.map_err(|error| {
                Error::Retry(format!("failed to create PVC {name}: {}", message_of(&error)))
            })?;
        }
        Ok(())
    }

    async fn update_owners(
        &self,
        view: &View<'_>,
        ordinal: i32,
        pod: &PodView,
    ) -> Result<(), Error> {
        for (_, claim) in claims(view.set, ordinal) {
            let Some(claim) = self.cache.get(&Key::of(&claim)) else { continue };
            let (api, name) = self.api(&claim);
            let after = match owners(&claim, view.set, pod, view.ordinals().contains(&ordinal)) {
                Owners::Keep => continue,
                Owners::Set(after) => after,
                Owners::Foreign(after) => {
                    let message = format!(
                        "PersistentVolumeClaim {name} has a conflicting OwnerReference that acts as \
                         a manging controller, the retention policy is ignored for this claim"
                    );
                    let kind = EventType::Warning;
                    self.events.note(view.set, kind, "ConflictingController", "", message);
                    after
                }
            };
            if claim.metadata.owner_references.as_deref().unwrap_or_default() != after {
                let mut changed = (*claim).clone();
                changed.metadata.owner_references = Some(after);
                ignore_not_found(api.replace(&name, &PostParams::default(), &changed).await)?;
            }
        }
        Ok(())
    }
}

fn event_message(what: &str, pod: &PodView, view: &View<'_>, end: &str) -> String {
    let (pod, set) = (pod.metadata.name.as_deref(), view.set.metadata.name.as_deref());
    format!("{what} {} in StatefulSet {} {end}", pod.unwrap_or_default(), set.unwrap_or_default())
}
