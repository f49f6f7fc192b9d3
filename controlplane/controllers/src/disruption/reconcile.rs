//! Reconciles one PodDisruptionBudget: counts its pods and writes its status.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use kijabi_client::events::{EventType, Recorder};
use kijabi_client::pod_view::PodView;
use kijabi_client::time::now;
use kijabi_client::{Cache, Key};
use kube::api::{Api, PostParams};

use super::evictions::Evictions;
use super::plan::{failed, needs_scale, plan};
use super::scale::Scales;
use super::{selector_of, selects};
use crate::consistency::OwnWrites;
use crate::error::{Error, ignore_not_found};
use crate::pods::candidates;
use crate::worker::Reconcile;

const LATE_CACHE_POLL: Duration = Duration::from_secs(1);

pub(crate) struct Budgets {
    pub(crate) cache: Arc<Cache<PodDisruptionBudget>>,
    pub(crate) pods: Arc<Cache<PodView>>,
    pub(crate) evictions: Evictions,
    pub(crate) scales: Scales,
    pub(crate) events: Recorder,
    pub(crate) writes: OwnWrites<PodDisruptionBudget>,
}

impl Reconcile for Budgets {
    type Key = Key;
    const NAME: &'static str = "disruption";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        self.writes.require(key).await?;
        let budget = self.cache.get(key);
        let has_reached = |version, at| self.pods.has_reached(version, at);
        let mut unseen = self.evictions.ahead(key, budget.as_deref(), has_reached);
        unseen.retain(|name, _| self.pods.get(&Key::new(&key.namespace, name)).is_none());
        let Some(budget) = budget else { return Ok(None) };
        let labels =
            budget.spec.as_ref().and_then(|it| it.selector.as_ref()?.match_labels.as_ref());
        let mut pods = candidates(&self.pods, &key.namespace, labels.into_iter().flatten());
        let selector = selector_of(&budget);
        pods.retain(|pod| selector.as_ref().is_some_and(|selector| selects(selector, pod)));
        let mut scale = 0;
        if needs_scale(&budget) {
            match self.scales.of(&pods).await {
                Ok((sum, unmanaged)) => {
                    scale = sum;
                    self.warn_unmanaged(&budget, &unmanaged);
                }
                Err(error) => {
                    let message =
                        format!("Failed to calculate the number of expected pods: {error}");
                    let reason = "CalculateExpectedPodCountFailed";
                    self.events.note(&*budget, EventType::Warning, reason, "", message);
                    let status = failed(&budget, &error.to_string(), now());
                    self.write_status(&budget, status).await?;
                    return Err(error);
                }
            }
        }
        let (mut status, mut again) = plan(&budget, &pods, scale, now());
        if !unseen.is_empty() {
            status.disrupted_pods.get_or_insert_default().extend(unseen);
            again = Some(LATE_CACHE_POLL);
        }
        self.write_status(&budget, status).await?;
        Ok(again)
    }
}

// === impl Budgets ===

impl Budgets {
    fn warn_unmanaged(&self, budget: &PodDisruptionBudget, unmanaged: &[String]) {
        if unmanaged.is_empty() {
            return;
        }
        let message = "Pods selected by this PodDisruptionBudget were found to be unmanaged. As a \
            result, the status of the PDB cannot be calculated correctly, which may result in \
            undefined behavior. To account for these pods please set \".spec.minAvailable\" field \
            of the PDB to an integer value.";
        let (kind, reason) = (EventType::Warning, "UnmanagedPods");
        self.events.note(budget, kind, reason, "", message.to_owned());
    }

    async fn write_status(
        &self,
        budget: &PodDisruptionBudget,
        status: PodDisruptionBudgetStatus,
    ) -> Result<(), Error> {
        if budget.status.as_ref() == Some(&status) {
            return Ok(());
        }
        let Key { namespace, name } = Key::of(budget);
        let api: Api<PodDisruptionBudget> = Api::namespaced(self.scales.client.clone(), &namespace);
        let changed = PodDisruptionBudget { status: Some(status), ..budget.clone() };
        let written = api.replace_status(&name, &PostParams::default(), &changed).await;
        ignore_not_found(self.writes.replaced(&Key::of(budget), written))?;
        Ok(())
    }
}
