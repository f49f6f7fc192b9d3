//! Reconciles one autoscaler: reads its target's scale and metrics, then writes the scale, status
//! and events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::{HorizontalPodAutoscaler, HorizontalPodAutoscalerStatus};
use kijabi_client::events::{EventType, Recorder};
use kijabi_client::pod_view::PodView;
use kijabi_client::time::now;
use kijabi_client::{Cache, Key, message_of};
use kijabi_model::selector::{LabelSelector, Operator};
use kube::Client;
use kube::api::{Api, ApiResource, DynamicObject, PostParams};
use kube::core::GroupVersionKind;
use parking_lot::Mutex;

use super::behavior::History;
use super::measure::Source;
use super::plan::{
    Plan, SelectorError, View, needs_metrics, not_rescaled, plan, rescaled, set_scaled_to_zero,
    without_scale,
};
use crate::error::{Error, code_of, ignore_not_found};
use crate::pods::candidates;
use crate::worker::Reconcile;

/// `--horizontal-pod-autoscaler-sync-period`.
const PERIOD: Duration = Duration::from_secs(15);
const CONFLICT_RETRIES: usize = 4;

pub(crate) struct Autoscalers {
    pub(crate) client: Client,
    pub(crate) cache: Arc<Cache<HorizontalPodAutoscaler>>,
    pub(crate) pods: Arc<Cache<PodView>>,
    pub(crate) events: Recorder,
    /// Whether the cluster has the API level with the condition `ScaledToZero`.
    pub(crate) has_1_37: tokio::sync::watch::Receiver<bool>,
    pub(crate) known: Mutex<BTreeMap<Key, State>>,
}

/// Kept for each autoscaler between syncs.
#[derive(Clone, Default)]
pub(crate) struct State {
    history: History,
    /// The selector of its target's pods.
    selector: Option<LabelSelector>,
    /// The REST mapping of its target's kind.
    resource: Option<(GroupVersionKind, ApiResource)>,
}

impl Reconcile for Autoscalers {
    type Key = Key;
    const NAME: &'static str = "horizontalpodautoscaling";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(mut autoscaler) = self.cache.get(key) else {
            self.known.lock().remove(key);
            return Ok(None);
        };
        let mut known = self.known.lock().get(key).cloned().unwrap_or_default();
        let found = self.scale(key, &autoscaler, &mut known).await;
        let (api, scale) = match found {
            Ok(found) => found,
            Err(why) => {
                self.warn(&autoscaler, "FailedGetScale", why.clone());
                let status = without_scale(&autoscaler, &why, now());
                self.write_status(&autoscaler, status).await?;
                return Ok(Some(PERIOD));
            }
        };
        let wanted = scale.spec.as_ref().and_then(|it| it.replicas).unwrap_or_default();
        let status = scale.status.as_ref();
        let selector = status.and_then(|it| it.selector.clone()).unwrap_or_default();
        let selected = self.select(key, &selector, &mut known);
        let metrics = autoscaler.spec.metrics.as_deref();
        let measured = match &selected {
            Ok(_) if needs_metrics(&autoscaler, wanted) => {
                let source =
                    Source { client: &self.client, namespace: &key.namespace, selector: &selector };
                Ok(source.measure(metrics.unwrap_or_default()).await)
            }
            Ok(_) => Ok(Vec::new()),
            Err(why) => Err(why.clone()),
        };
        let view = View {
            autoscaler: &autoscaler,
            wanted,
            present: status.map_or(0, |it| it.replicas),
            pods: &selected.unwrap_or_default(),
            measured,
            now: now(),
        };
        let steps = plan(&view, &mut known.history);
        if matches!(steps.rescale, Some((0, _))) {
            // Written first: a target at zero without the condition is never scaled up again.
            autoscaler = Arc::new(self.replace_status(&autoscaler, steps.status.clone()).await?);
        }
        let status = self.execute(&autoscaler, &api, wanted, steps, &mut known).await;
        self.known.lock().insert(key.clone(), known);
        self.write_status(&autoscaler, status).await?;
        Ok(Some(PERIOD))
    }
}

// === impl Autoscalers ===

impl Autoscalers {
    fn warn(&self, autoscaler: &HorizontalPodAutoscaler, reason: &'static str, message: String) {
        self.events.note(autoscaler, EventType::Warning, reason, "", message);
    }

    /// The scale of the target, of any kind that has one.
    async fn scale(
        &self,
        key: &Key,
        autoscaler: &HorizontalPodAutoscaler,
        known: &mut State,
    ) -> Result<(Api<DynamicObject>, Scale), String> {
        let target = &autoscaler.spec.scale_target_ref;
        let version = target.api_version.as_deref().unwrap_or("v1");
        if version.matches('/').count() > 1 {
            return Err(format!("unexpected GroupVersion string: {version}"));
        }
        let (group, version) = version.split_once('/').unwrap_or(("", version));
        let kind = GroupVersionKind::gvk(group, version, &target.kind);
        let resource = match known.resource.take().filter(|(of, _)| *of == kind) {
            Some((_, resource)) => resource,
            None => self.resource(&kind).await?,
        };
        let api = Api::namespaced_with(self.client.clone(), &key.namespace, &resource);
        let scale = api.get_scale(&target.name).await.map_err(|error| message_of(&error))?;
        known.resource = Some((kind, resource));
        Ok((api, scale))
    }

    /// Maps a kind to its resource, falling back to another version of its group.
    async fn resource(&self, kind: &GroupVersionKind) -> Result<ApiResource, String> {
        if let Ok((resource, _)) = kube::discovery::pinned_kind(&self.client, kind).await {
            return Ok(resource);
        }
        let missing = || format!("no matches for kind {:?} in group {:?}", kind.kind, kind.group);
        let group = kube::discovery::group(&self.client, &kind.group).await;
        let group = group.map_err(|_| missing())?;
        group.recommended_kind(&kind.kind).map(|(resource, _)| resource).ok_or_else(missing)
    }

    /// The target's pods. Fails if another autoscaler also selects them.
    fn select(
        &self,
        key: &Key,
        text: &str,
        known: &mut State,
    ) -> Result<Vec<Arc<PodView>>, SelectorError> {
        if text.is_empty() {
            return Err(SelectorError {
                event: "SelectorRequired",
                reason: "InvalidSelector",
                message: "the HPA target's scale is missing a selector".to_owned(),
                why: "selector is required".to_owned(),
            });
        }
        let refused =
            |event, why: String| SelectorError { event, reason: event, message: why.clone(), why };
        let selector = LabelSelector::parse(text).map_err(|error| {
            let what = "couldn't convert selector into a corresponding internal selector object";
            refused("InvalidSelector", format!("{what}: {error}"))
        })?;
        let matches = |selector: &LabelSelector, pod: &PodView| {
            let labels = pod.metadata.labels.as_ref();
            selector.matches(|name| labels.and_then(|them| them.get(name)).map(String::as_str))
        };
        let equalities = selector.requirements.iter().filter(|it| it.operator == Operator::Equals);
        let labels = equalities.filter_map(|it| Some((&it.key, it.values.first()?)));
        let mut pods = candidates(&self.pods, &key.namespace, labels);
        pods.retain(|pod| matches(&selector, pod));
        known.selector = Some(selector);
        let others = self.known.lock();
        let others = others.iter().filter(|(other, one)| {
            let selector = one.selector.as_ref();
            other.namespace == key.namespace
                && *other != key
                && selector.is_some_and(|selector| pods.iter().any(|pod| matches(selector, pod)))
        });
        let mut all: Vec<String> = others.map(|(other, _)| other.to_string()).collect();
        if all.is_empty() {
            return Ok(pods);
        }
        all.push(key.to_string());
        all.sort();
        let all = all.join(" ");
        let why = format!("pods by selector {text} are controlled by multiple HPAs: [{all}]");
        Err(refused("AmbiguousSelector", why))
    }

    /// Scales the target, records events and returns the new status.
    async fn execute(
        &self,
        autoscaler: &HorizontalPodAutoscaler,
        api: &Api<DynamicObject>,
        wanted: i32,
        steps: Plan,
        known: &mut State,
    ) -> HorizontalPodAutoscalerStatus {
        for (reason, message) in steps.warnings {
            self.warn(autoscaler, reason, message);
        }
        let mut status = steps.status;
        let Some((replicas, why)) = steps.rescale else { return status };
        let target = &autoscaler.spec.scale_target_ref.name;
        match rescale(api, target, replicas).await {
            Ok(_) => {
                let message = format!("New size: {replicas}; reason: {why}");
                let (kind, reason) = (EventType::Normal, "SuccessfulRescale");
                self.events.note(autoscaler, kind, reason, "", message);
                known.history.changed(wanted, replicas, now());
                rescaled(&mut status, replicas, now());
                if *self.has_1_37.borrow() {
                    set_scaled_to_zero(&mut status, replicas == 0, now());
                }
            }
            Err(error) => {
                let error = message_of(&error);
                let message = format!("New size: {replicas}; reason: {why}; error: {error}");
                self.warn(autoscaler, "FailedRescale", message);
                let before = autoscaler.status.as_ref().map_or(0, |it| it.desired_replicas);
                not_rescaled(&mut status, before, &error, now());
            }
        }
        status
    }

    async fn write_status(
        &self,
        autoscaler: &HorizontalPodAutoscaler,
        status: HorizontalPodAutoscalerStatus,
    ) -> Result<(), Error> {
        if autoscaler.status.as_ref() == Some(&status) {
            return Ok(());
        }
        if let Err(error) = ignore_not_found(self.replace_status(autoscaler, status).await) {
            self.warn(autoscaler, "FailedUpdateStatus", message_of(&error));
            return Err(error.into());
        }
        Ok(())
    }

    async fn replace_status(
        &self,
        autoscaler: &HorizontalPodAutoscaler,
        status: HorizontalPodAutoscalerStatus,
    ) -> kube::Result<HorizontalPodAutoscaler> {
        let Key { namespace, name } = Key::of(autoscaler);
        let api: Api<HorizontalPodAutoscaler> = Api::namespaced(self.client.clone(), &namespace);
        let changed = HorizontalPodAutoscaler { status: Some(status), ..autoscaler.clone() };
        api.replace_status(&name, &PostParams::default(), &changed).await
    }
}

/// Retries conflicts: the target's own controller writes its status all through a rollout.
async fn rescale(api: &Api<DynamicObject>, target: &str, replicas: i32) -> kube::Result<Scale> {
    let mut retries = 0..CONFLICT_RETRIES;
    loop {
        let mut scale = api.get_scale(target).await?;
        scale.spec.get_or_insert_default().replicas = Some(replicas);
        match api.replace_scale(target, &PostParams::default(), &scale).await {
            Err(error) if code_of(&error) == 409 && retries.next().is_some() => {}
            outcome => return outcome,
        }
    }
}
