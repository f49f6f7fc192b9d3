//! The API calls of DynamicResources: watching `resource.k8s.io`, and writing allocations (PreBind).

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};
use k8s_openapi::serde::de::DeserializeOwned;
use kijabi_client::cache::spawn_watch;
use kijabi_client::errors::ignore_not_found;
use kijabi_client::level::{self, spawn_watch_since};
use kijabi_client::resource_claims::{
    FINALIZER, allocation_of, consumers_of, is_protected, is_reserved_for, reserve_for,
};
use kijabi_client::time::now;
use kijabi_client::{Cache, Key, outcome};
use kijabi_common::clock;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_model::version::Level;
use kube::api::{Api, DeleteParams, PostParams, Preconditions};
use kube::runtime::watcher::Config;
use kube::{Client, Resource, ResourceExt as _};
use serde_json::json;

use crate::devices::{Assignment, Devices, EXTENDED_RESOURCES_SINCE};
use crate::errors::BindError;
use crate::plugins::dynamic_resources::readiness::is_ready;
use crate::plugins::dynamic_resources::{may_need_devices, stale_extended_claim};
use crate::pod::PodInfo;
use crate::pod_api::PodApi;
use crate::queue::Event;
use crate::state::Shared;

/// Pods that share a claim and are bound at the same time conflict with each other.
const CONFLICTS_MAX: usize = 16;
const DEALLOCATE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the watch to show a claim that was just created.
const WATCH_WAIT: Duration = Duration::from_secs(30);
/// How often a pod that waits for its devices is checked for deletion and timeout.
const READINESS_POLL: Duration = Duration::from_secs(1);

/// Starts the watches and returns once they have listed.
pub(crate) async fn watch(client: &Client, shared: &Arc<Shared>, term: &Shutdown) {
    let since = Level::new(37);
    shared.state.lock().cluster.devices.ignores_extended_resources = true;
    let (server, to) = (client.clone(), shared.clone());
    tasks::spawn_until("api-level", term.clone(), async move {
        level::reached(&server, EXTENDED_RESOURCES_SINCE).await;
        to.state.lock().cluster.devices.ignores_extended_resources = false;
        resources_changed(&to);
    });
    let (classes, to) =
        (cache_with_handler::<DeviceClass>(shared, Devices::set_class), shared.clone());
    classes.subscribe(move |_| resources_changed(&to));
    let (rules, all) = (
        cache_with_handler(shared, Devices::set_rule),
        (Api::all(client.clone()), Config::default()),
    );
    spawn_watch_since(since, "scheduler-devicetaintrules", all, rules.clone(), term.clone());
    tokio::join!(
        follow(
            "scheduler-resourceclaims",
            client,
            term,
            cache_with_handler(shared, Devices::set_claim)
        ),
        follow("scheduler-deviceclasses", client, term, classes),
        follow(
            "scheduler-resourceslices",
            client,
            term,
            cache_with_handler(shared, Devices::set_slice)
        ),
        rules.wait_synced(),
    );
}

/// To pods that lack an extended resource, a class that offers it is like a change of every node.
fn resources_changed(shared: &Shared) {
    let asks = |pod: &PodInfo, _| !pod.extended.is_empty();
    shared.state.lock().queue.notice_if(Event::NodeChanged, clock::now(), asks);
    shared.wake.notify_one();
}

/// A cache whose changes go to `set`.
fn cache_with_handler<K: Resource + Send + Sync + 'static>(
    shared: &Arc<Shared>,
    set: fn(&mut Devices, Key, Option<Arc<K>>),
) -> Arc<Cache<K>> {
    let (cache, shared) = (Cache::<K>::new(&[]), shared.clone());
    cache.subscribe(move |change| {
        update(&shared, |devices| set(devices, Key::of(&**change.latest()), change.new.clone()));
    });
    cache
}

async fn follow<K>(name: &'static str, client: &Client, term: &Shutdown, cache: Arc<Cache<K>>)
where
    K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug + Send + Sync + 'static,
{
    let api = Api::<K>::all(client.clone());
    spawn_watch(name, api.clone(), Config::default(), cache.clone(), term.clone());
    // An older API server does not serve the group; other pods must be scheduled all the same.
    let probe = api.list_metadata(&kube::api::ListParams::default().limit(1)).await;
    if !matches!(probe, Err(kube::Error::Api(status)) if status.code == 404) {
        cache.wait_synced().await;
    }
}

fn update(shared: &Shared, change: impl FnOnce(&mut Devices)) {
    let mut state = shared.state.lock();
    change(&mut state.cluster.devices);
    state.queue.notice(Event::DevicesChanged, clock::now());
    drop(state);
    shared.wake.notify_one();
    shared.storage_changed.notify_waiters();
}

/// Writes the pod's allocations and reserves its claims for it. Returns those that are not ready yet.
pub(crate) async fn pre_bind(
    client: &Client,
    shared: &Shared,
    pod: &PodInfo,
) -> Result<Vec<Key>, BindError> {
    if !may_need_devices(pod) {
        return Ok(Vec::new());
    }
    let assumed = shared.state.lock().cluster.devices.assumed.get(&pod.uid).cloned();
    let Some(assumed) = assumed else { return Ok(Vec::new()) };
    let api = Api::namespaced(client.clone(), &pod.key.namespace);
    let written = async {
        let mut unready = Vec::new();
        for mut assignment in assumed {
            if !assignment.mappings.is_empty() {
                assignment.claim =
                    Arc::new(create_extended(client, shared, pod, &assignment).await?);
            }
            let claim = write(&api, pod, &assignment).await?;
            if !is_ready(&claim, pod.profile.args.binding_timeout(), now()).unwrap_or(false) {
                unready.push(Key::of(&claim));
            }
            remember(shared, claim);
        }
        Ok(unready)
    };
    let outcome = Box::pin(written).await;
    update(shared, |devices| drop(devices.assumed.remove(&pod.uid)));
    outcome
}

/// Creates the claim for the pod's extended resources, and names it in the pod's status.
async fn create_extended(
    client: &Client,
    shared: &Shared,
    pod: &PodInfo,
    assignment: &Assignment,
) -> Result<ResourceClaim, BindError> {
    let api = Api::<ResourceClaim>::namespaced(client.clone(), &pod.key.namespace);
    let claim = api.create(&PostParams::default(), &assignment.claim).await?;
    // `remember` needs it in the cache, and so does the cleanup if anything fails from here on.
    let is_watched = |devices: &Devices| {
        Ok(stale_extended_claim(pod, devices).is_some_and(|it| it.uid() == claim.uid()))
    };
    wait_for(shared, pod, WATCH_WAIT, is_watched).await?;
    let status =
        json!({"resourceClaimName": claim.name_any(), "requestMappings": assignment.mappings});
    let patch =
        json!({"metadata": {"uid": pod.uid}, "status": {"extendedResourceClaimStatus": status}});
    let pods = PodApi::new(client, &pod.key);
    pods.patch_status(patch).await?;
    // A server that has not seen the API level rise yet drops the field.
    let live = pods.get().await?;
    let kept = live.status.and_then(|it| it.extended_resource_claim_status);
    kept.map(|_| claim).ok_or(BindError::StatusDropped)
}

/// Waits until the devices of these claims meet their binding conditions.
pub(crate) async fn wait_until_ready(
    shared: &Shared,
    pod: &PodInfo,
    claims: &[Key],
) -> Result<(), BindError> {
    let timeout = pod.profile.args.binding_timeout();
    let are_ready = |devices: &Devices| {
        claims.iter().try_fold(true, |all, key| {
            let claim = devices.claims.get(key).filter(|it| is_reserved_for(it, &pod.uid));
            let claim = claim.ok_or_else(|| BindError::ClaimChanged(key.clone()))?;
            Ok(is_ready(claim, timeout, now())? && all)
        })
    };
    wait_for(shared, pod, timeout, are_ready).await
}

async fn wait_for(
    shared: &Shared,
    pod: &PodInfo,
    limit: Duration,
    is_done: impl Fn(&Devices) -> Result<bool, BindError>,
) -> Result<(), BindError> {
    let began = clock::now();
    loop {
        // Subscribe before checking, so that no change is missed.
        let changed = shared.storage_changed.notified();
        if is_done(&shared.state.lock().cluster.devices)? {
            return Ok(());
        }
        if !shared.state.lock().cluster.holds(&pod.uid) {
            return Err(BindError::PodDeleted);
        }
        if began.elapsed() > limit {
            return Err(BindError::Timeout);
        }
        let _ = tokio::time::timeout(READINESS_POLL, changed).await;
    }
}

/// Records a write ahead of the watch, so that its devices are never seen as free in between.
fn remember(shared: &Shared, claim: ResourceClaim) {
    let key = Key::of(&claim);
    update(shared, |devices| {
        if devices.claims.get(&key).is_some_and(|known| known.metadata.uid == claim.metadata.uid) {
            devices.set_claim(key, Some(Arc::new(claim)));
        }
    });
}

async fn write(
    api: &Api<ResourceClaim>,
    pod: &PodInfo,
    assignment: &Assignment,
) -> Result<ResourceClaim, BindError> {
    let (seen, key) = (&*assignment.claim, Key::of(&*assignment.claim));
    let mut claim = seen.clone();
    for _ in 0..CONFLICTS_MAX {
        let attempt = async {
            if allocation_of(&claim).is_none() && !is_protected(&claim) {
                claim.finalizers_mut().push(FINALIZER.to_owned());
                claim = api.replace(&key.name, &PostParams::default(), &claim).await?;
            }
            claim.status.get_or_insert_default().allocation = Some(assignment.allocation.clone());
            reserve_for(&mut claim, &pod.key.name, &pod.uid);
            api.replace_status(&key.name, &PostParams::default(), &claim).await
        };
        match attempt.await {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            // The devices stay assumed meanwhile.
            Err(error) if outcome::is_unknown(&error) => {
                let is_written = |live: &ResourceClaim| {
                    live.metadata.uid == seen.metadata.uid && is_reserved_for(live, &pod.uid)
                };
                let has_changed =
                    |live: &ResourceClaim| live.resource_version() != claim.resource_version();
                let live = Box::pin(outcome::read_back(|| api.get(&key.name), has_changed)).await;
                return live.filter(is_written).ok_or(BindError::Api(error));
            }
            outcome => return Ok(outcome?),
        }
        claim = api.get(&key.name).await?;
        if claim.metadata.uid != seen.metadata.uid || allocation_of(&claim) != allocation_of(seen) {
            break;
        }
    }
    Err(BindError::ClaimChanged(key))
}

/// Deletes the claim for extended resources of a pod that is not bound.
async fn delete_extended(
    client: &Client,
    pod: &PodInfo,
    mut claim: ResourceClaim,
) -> kube::Result<()> {
    let live = PodApi::new(client, &pod.key).get().await?;
    if live.uid().as_ref() != Some(&pod.uid) || live.spec.is_some_and(|it| it.node_name.is_some()) {
        return Ok(());
    }
    let api = Api::<ResourceClaim>::namespaced(client.clone(), &pod.key.namespace);
    claim.finalizers_mut().retain(|it| it != FINALIZER);
    api.replace(&claim.name_any(), &PostParams::default(), &claim).await?;
    let same = Preconditions { uid: claim.uid(), resource_version: None };
    api.delete(&claim.name_any(), &DeleteParams::default().preconditions(same)).await.map(drop)
}

/// Undoes what a failed binding left behind of an unschedulable pod: a claim that ties it to some nodes
/// or to devices that failed. It must finish before the next scheduling attempt.
pub(crate) async fn deallocate_unused(client: &Client, shared: &Shared, pod: &PodInfo) {
    let extended = stale_extended_claim(pod, &shared.state.lock().cluster.devices).cloned();
    if let Some(claim) = extended {
        let deleted = Box::pin(delete_extended(client, pod, (*claim).clone()));
        let outcome = tokio::time::timeout(DEALLOCATE_TIMEOUT, deleted).await.map(ignore_not_found);
        if !matches!(outcome, Ok(Ok(()))) {
            tracing::warn!(pod = %pod.key, ?outcome, "could not delete the claim for extended resources");
            update(shared, |_| {});
        }
    }
    let unused = pod.resource_claims.iter().find_map(|name| {
        let state = shared.state.lock();
        let claim = state.cluster.devices.claims.get(&Key::new(&pod.key.namespace, name.get()?))?;
        let has_failed = is_ready(claim, pod.profile.args.binding_timeout(), now()).is_err();
        let is_in_the_way = allocation_of(claim)?.node_selector.is_some() || has_failed;
        if !is_in_the_way || !is_protected(claim) || state.cluster.devices.is_assumed(claim) {
            return None;
        }
        let mut rest = (**claim).clone();
        rest.status.as_mut()?.reserved_for.get_or_insert_default().retain(|it| it.uid != pod.uid);
        if consumers_of(&rest).is_empty() {
            return Some(ResourceClaim { status: None, ..rest });
        }
        // The last of the pods that waited for the devices deallocates them.
        (has_failed && is_reserved_for(claim, &pod.uid)).then_some(rest)
    });
    let Some(claim) = unused else { return };
    let api = Api::<ResourceClaim>::namespaced(client.clone(), &pod.key.namespace);
    let (name, params) = (claim.name_any(), PostParams::default());
    let request = api.replace_status(&name, &params, &claim);
    match tokio::time::timeout(DEALLOCATE_TIMEOUT, request).await {
        Ok(Ok(written)) => remember(shared, written),
        error => tracing::warn!(pod = %pod.key, claim = name, ?error, "could not deallocate"),
    }
}
