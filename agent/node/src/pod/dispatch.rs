//! The sync loop: admits pods, dispatches their changes to workers, relists the runtime and cleans
//! up orphans.
//!
//! A pod that only the runtime knows gets a worker to remove it, but only after a full list from
//! the API server.

mod departures;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::{Stream, StreamExt as _};
use k8s_openapi::api::core::v1::Pod;
use kijabi_common::backoff::Backoff;
use kijabi_common::clock::{self, Instant};
use kijabi_common::panics;
use kijabi_common::tasks::Shutdown;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::departures::{has_name_of, orphan};
use super::admit::{self, Amount, Rejection};
use super::plan::has_ended;
use super::reject::{check_placement, reject};
use super::succession::Succession;
use super::update::Update;
use super::worker::Worker;
use super::{Shared, qos, resize};
use crate::api::PodChange;
use crate::events::EventType;
use crate::limits::RELIST_EVERY;
use crate::pod_manager::addons::is_addon;
use crate::pod_state::{is_mirror, is_static, is_static_uid};
use crate::runtime::{PodRecord, Runtime, RuntimeError};
use crate::static_pods;

/// Relists between scans for orphaned pod directories.
const DIR_CHECK_RELISTS: u32 = 60;

struct Handle {
    updates: watch::Sender<Update>,
    wakeup: Arc<Notify>,
    task: JoinHandle<()>,
    admitted: bool,
    /// See [`Succession::stopped`].
    stopped: CancellationToken,
    /// The pod as the API has it, while its resize is pending.
    desired: Option<Box<Pod>>,
}

/// Runs the pods of a node until `shutdown`. Only static pods start before `gate` resolves.
pub async fn run(shared: Arc<Shared>, gate: impl Future, shutdown: Shutdown) {
    let (source, node) = (shared.source.clone(), shared.node.name.clone());
    let mut changes = std::pin::pin!(futures::stream::once(gate).flat_map(|_| source.pods(&node)));
    let mut dispatch = Dispatch {
        changes_seen: false,
        seen: Arc::default(),
        workers: BTreeMap::new(),
        rejections: BTreeMap::new(),
        removals: BTreeMap::new(),
        shutdown: shutdown.clone(),
        relists: 0,
        undecodable: BTreeSet::new(),
        manifests: watch::Sender::default(),
        has_manifests: shared.host.settings.static_pod_path.is_none(),
        qos_requests: watch::Sender::default(),
        shared,
    };
    if dispatch.shared.volumes.is_some() {
        let keeping = qos::keep(dispatch.shared.clone(), dispatch.qos_requests.subscribe());
        kijabi_common::tasks::spawn_until("qos-cgroups", shutdown.clone(), keeping);
    }
    if let Some(directory) = dispatch.shared.host.settings.static_pod_path.clone() {
        let following = static_pods::follow(directory, node.clone(), dispatch.manifests.clone());
        kijabi_common::tasks::spawn_until("static-pods", shutdown.clone(), following);
    }
    let mut lists = std::pin::pin!(lists(dispatch.shared.runtime.clone()));
    // No pod may start before it is known what an earlier agent has left running.
    let mut knows_runtime = false;
    loop {
        tokio::select! {
            () = shutdown.wait() => return,
            change = changes.next(), if knows_runtime => match change {
                Some(change) => dispatch.change(change),
                None => return,
            },
            Some(listed) = lists.next() => match listed {
                Ok(listed) => {
                    dispatch.relist(listed);
                    knows_runtime = true;
                }
                Err(error) => tracing::warn!(%error, "cannot list pod sandboxes"),
            },
        }
    }
}

/// The runtime's pods at each period; `None` if it says that nothing has changed. As a stream, a list
/// that hangs holds nothing else up.
fn lists(
    runtime: Arc<dyn Runtime>,
) -> impl Stream<Item = Result<Option<BTreeMap<String, PodRecord>>, RuntimeError>> {
    let state = (runtime, clock::every(RELIST_EVERY), None::<(Option<u64>, Instant)>);
    futures::stream::unfold(state, |(runtime, mut ticks, mut last)| async move {
        ticks.tick().await;
        let (generation, began) = (runtime.generation(), clock::now());
        let is_known = generation.is_some() && last.is_some_and(|it| it.0 == generation);
        let listed = if is_known { Ok(None) } else { runtime.list().await.map(Some) };
        if let Ok(Some(_)) = listed {
            let before = last.replace((generation, began));
            crate::metrics::relisted(began.elapsed(), before.map(|it| began - it.1));
        }
        Some((listed, (runtime, ticks, last)))
    })
}

struct Dispatch {
    shared: Arc<Shared>,
    shutdown: Shutdown,
    workers: BTreeMap<String, Handle>,
    /// The tasks that report rejected pods, by uid, until the API shows the pod as failed or deleted.
    rejections: BTreeMap<String, AbortOnDropHandle<()>>,
    /// The tasks that tear down the volumes of unknown pods, by uid.
    removals: BTreeMap<String, JoinHandle<()>>,
    /// The result of the last relist.
    seen: Arc<BTreeMap<String, PodRecord>>,
    /// Whether the API server's initial list has arrived.
    changes_seen: bool,
    relists: u32,
    /// Pods that exist but cannot be decoded, by UID. They are no orphans.
    undecodable: BTreeSet<String>,
    /// The static pods, once their directory has been read.
    manifests: watch::Sender<Option<Vec<Arc<Pod>>>>,
    has_manifests: bool,
    qos_requests: watch::Sender<qos::Requests>,
}

impl Dispatch {
    fn change(&mut self, change: PodChange) {
        self.shared.known.mirrors.observe(&change);
        self.shared.known.addons.observe(&change);
        if let Some(volumes) = &self.shared.volumes {
            // Velero's agent stops if a running pod has no directory.
            for uid in self.shared.known.without_containers() {
                let _ = volumes.make_pod_dir(&uid);
            }
        }
        match change {
            PodChange::Applied(pod) => self.apply(*pod),
            PodChange::Deleted(pod) => {
                let uid = pod.metadata.uid.clone().unwrap_or_default();
                self.undecodable.remove(&uid);
                self.gone(&uid, Some(*pod));
            }
            PodChange::Listed(mut pods) => {
                self.changes_seen = true;
                self.undecodable.clear();
                // Admit running pods first, then the oldest.
                pods.sort_by_key(|pod| {
                    let started = pod.status.as_ref().is_some_and(|it| it.start_time.is_some());
                    let created = pod.metadata.creation_timestamp.as_ref().map(|it| it.0);
                    (!started, created, pod.metadata.uid.clone())
                });
                let uids: BTreeSet<String> =
                    pods.iter().filter_map(|pod| pod.metadata.uid.clone()).collect();
                self.rejections.retain(|uid, _| uids.contains(uid));
                // Departures come first, so that new pods wait for them and are not refused for them.
                for uid in self.absent(&uids, false) {
                    self.gone(&uid, None);
                }
                self.remove_orphans(&uids);
                for pod in pods {
                    self.apply(pod);
                }
                let staying = self.workers.iter().filter(|(_, it)| !it.updates.borrow().gone);
                self.shared.known.listed(staying.map(|(uid, _)| uid.clone()).collect());
            }
        }
        self.retry_resizes();
    }

    /// The workers of static pods, or of the others, that are not among `uids`.
    fn absent(&self, uids: &BTreeSet<String>, of_static: bool) -> Vec<String> {
        let all = self.workers.iter().filter(|(uid, handle)| {
            !uids.contains(*uid) && is_static(&handle.updates.borrow().pod) == of_static
        });
        all.map(|(uid, _)| uid.clone()).collect()
    }

    fn apply(&mut self, pod: Pod) {
        let key = kijabi_client::Key::of(&pod);
        if panics::catch("pod-dispatch", || self.dispatch(pod)).is_err() {
            tracing::error!(pod = %key, "pod update skipped");
        }
    }

    fn dispatch(&mut self, pod: Pod) {
        let Some(uid) = pod.metadata.uid.clone().filter(|_| !is_mirror(&pod)) else { return };
        if pod.spec.is_none() {
            // It could not be decoded: its containers stay as they are.
            self.undecodable.insert(uid);
            return;
        }
        if is_addon(&pod) {
            // If the pod had another image before, that container must be removed.
            return self.gone(&uid, None);
        }
        if self.workers.get(&uid).is_some_and(|it| !it.task.is_finished()) {
            return self.update(&uid, pod);
        }
        self.replace_namesakes(&pod);
        let ended = has_ended(&pod);
        if ended || pod.metadata.deletion_timestamp.is_some() {
            self.rejections.remove(&uid);
        } else if self.rejections.contains_key(&uid) {
            return;
        }
        let is_running = pod.status.as_ref().and_then(|it| it.phase.as_deref()) == Some("Running");
        // After a restart of the agent, a resize that had not been applied is admitted anew.
        let has_begun = pod.status.as_ref().is_some_and(|it| {
            it.resources.is_some()
                || it.container_statuses.is_some()
                || it.init_container_statuses.is_some()
        });
        let reported = has_begun.then(|| resize::as_reported(&pod));
        if !ended
            && !is_running
            && pod.metadata.deletion_timestamp.is_none()
            && let Some((reason, message)) = self.refusal(reported.as_ref().unwrap_or(&pod))
        {
            return self.refuse(uid, pod, reason, message);
        }
        let (allocated, desired) = match reported.filter(|it| resize::differs(it, &pod)) {
            Some(reported) => (reported, Some(Box::new(pod))),
            None => (pod, None),
        };
        self.start(uid, Update::new(Arc::new(allocated)), !ended).desired = desired;
    }

    /// Passes a pod on to its worker, with its old resources if the new ones do not fit.
    fn update(&mut self, uid: &str, pod: Pod) {
        let Some(before) = self.workers.get(uid).map(|it| it.updates.borrow().clone()) else {
            return;
        };
        let is_resize = resize::differs(&before.pod, &pod);
        let pending_resize = is_resize
            .then(|| admit::pending_resize(&pod, self.used(uid), self.capacity()))
            .flatten();
        let Some(handle) = self.workers.get_mut(uid) else { return };
        let Some((reason, message)) = &pending_resize else {
            handle.desired = None;
            handle.updates.send_replace(Update::new(Arc::new(pod)));
            return;
        };
        if before.pending_resize.as_ref().is_none_or(|it| it.0 != *reason) {
            self.shared.events.pod(&pod, EventType::Warning, &format!("Resize{reason}"), message);
        }
        let allocated = Arc::new(resize::with_resources_of(&pod, &before.pod));
        handle.desired = Some(Box::new(pod));
        if allocated != before.pod || pending_resize != before.pending_resize {
            handle.updates.send_replace(Update { pod: allocated, pending_resize, gone: false });
        }
    }

    /// Admits the pending resizes that fit now, highest priority first.
    fn retry_resizes(&mut self) {
        let live = self
            .workers
            .iter_mut()
            .filter(|(_, it)| it.desired.is_some() && !it.updates.borrow().gone);
        let mut pending: Vec<_> =
            live.filter_map(|(uid, it)| Some((uid.clone(), it.desired.take()?))).collect();
        pending.sort_by_key(|(_, pod)| {
            std::cmp::Reverse(pod.spec.as_ref().and_then(|it| it.priority))
        });
        for (uid, pod) in pending {
            self.update(&uid, *pod);
        }
    }

    /// Starts and stops static pods to match their manifests.
    fn sync_static_pods(&mut self, listed: &BTreeMap<String, PodRecord>) {
        let Some(pods) = self.manifests.borrow().clone() else { return };
        self.has_manifests = true;
        let uids: BTreeSet<_> = pods.iter().filter_map(|pod| pod.metadata.uid.clone()).collect();
        for (uid, record) in listed {
            // Its manifest changed while the agent was down.
            if is_static_uid(uid) && !uids.contains(uid) && !self.workers.contains_key(uid) {
                self.start(uid.clone(), orphan(uid, record), false);
            }
        }
        for uid in self.absent(&uids, true) {
            self.gone(&uid, None);
        }
        for pod in pods {
            // A changed pod starts once its predecessor has released its ports and files.
            let is_taken = self.workers.values().any(|handle| {
                let other = &handle.updates.borrow().pod;
                is_static(other) && has_name_of(other, &pod)
            });
            let uid = pod.metadata.uid.clone().unwrap_or_default();
            if !is_taken
                && !self.removals.contains_key(&uid)
                && !self.shared.host.is_shutting_down()
            {
                self.start(uid, Update::new(pod), true);
            }
        }
    }

    fn gone(&mut self, uid: &str, pod: Option<Pod>) {
        self.rejections.remove(uid);
        let Some(handle) = self.workers.get(uid) else { return };
        handle.updates.send_modify(|update| {
            update.gone = true;
            // Keep the last full state, which has the grace period.
            if let Some(pod) = pod.filter(|pod| pod.spec.is_some()) {
                update.pod = Arc::new(pod);
            }
        });
    }

    fn start(&mut self, uid: String, update: Update, admitted: bool) -> &mut Handle {
        let succession = Succession::after(self.predecessors(&update.pod));
        let stopped = succession.stopped.clone();
        let (updates, receiver) = watch::channel(update);
        let wakeup = Arc::new(Notify::new());
        let (shared, own_uid, poked) = (self.shared.clone(), uid.clone(), wakeup.clone());
        let work = async move {
            let namespace = receiver.borrow().pod.metadata.namespace.clone();
            shared.source.yield_to_statuses(&namespace.unwrap_or_default()).await;
            Box::pin(check_placement(&shared, receiver.clone())).await;
            run_worker(shared, own_uid, receiver, poked, succession).await;
        };
        let task = kijabi_common::tasks::spawn_isolated("pod", self.shutdown.clone(), work);
        self.workers.remove(&uid);
        let handle = Handle { updates, wakeup, task, admitted, stopped, desired: None };
        self.workers.entry(uid).or_insert(handle)
    }

    /// The pods that hold resources, except the one with this uid.
    fn active(&self, except: &str) -> impl Iterator<Item = Arc<Pod>> {
        let admitted = self
            .workers
            .iter()
            .filter(move |(uid, it)| *uid != except && it.admitted && !it.task.is_finished());
        // The scheduler stops counting a pod as soon as it is gone from the API.
        let updates = admitted.map(|(_, handle)| handle.updates.borrow().clone());
        updates.filter(|it| !it.gone && !has_ended(&it.pod)).map(|it| it.pod)
    }

    fn used(&self, except: &str) -> Amount {
        self.active(except).fold(Amount::default(), |sum, pod| sum + Amount::of(&pod))
    }

    fn capacity(&self) -> Amount {
        let (cpu, memory) = self.shared.node.allocatable;
        Amount { pods: i64::from(self.shared.node.pods_max), cpu, memory }
    }

    /// Runs admission.
    fn refusal(&self, pod: &Pod) -> Option<Rejection> {
        let others: Vec<_> = self.active("").collect();
        admit::under_pressure(pod, self.shared.host.recent_pressure())
            .or_else(|| admit::unfit(pod, &self.shared.host))
            .or_else(|| self.shared.volumes.as_ref().and_then(|_| admit::missing_features(pod)))
            .or_else(|| admit::refusal(pod, self.used(""), self.capacity()))
            .or_else(|| {
                // A simulated node has no disk.
                let capacity =
                    self.shared.volumes.as_ref().and(Some(self.shared.node.storage_bytes))?;
                admit::storage_rejection(pod, others.iter().map(Arc::as_ref), capacity)
            })
            .or_else(|| admit::port_conflict(pod, others.iter().map(Arc::as_ref)))
    }

    fn refuse(&mut self, uid: String, pod: Pod, reason: &'static str, message: String) {
        let shared = self.shared.clone();
        let refused = async move { reject(&shared, &pod, reason, &message).await };
        let task =
            kijabi_common::tasks::spawn_isolated("refuse-pod", self.shutdown.clone(), refused);
        self.rejections.insert(uid, AbortOnDropHandle::new(task));
    }

    /// The periodic pass: wakes the workers whose pods changed, and finds static pods and orphans.
    fn relist(&mut self, listed: Option<BTreeMap<String, PodRecord>>) {
        if let Some(listed) = listed {
            for (uid, handle) in &self.workers {
                if self.seen.get(uid) != listed.get(uid) {
                    handle.wakeup.notify_one();
                }
            }
            self.seen = Arc::new(listed);
        }
        let listed = self.seen.clone();
        self.workers.retain(|_, handle| !handle.task.is_finished());
        self.removals.retain(|_, task| !task.is_finished());
        self.sync_static_pods(&listed);
        if self.shared.volumes.is_some() {
            let requests = qos::requests(self.active(""), &self.shared.host);
            self.qos_requests.send_if_modified(|it| std::mem::replace(it, requests) != requests);
        }
        if self.changes_seen {
            self.remove_orphans(&BTreeSet::new());
            if self.relists.is_multiple_of(DIR_CHECK_RELISTS) {
                self.remove_orphaned_dirs(&listed);
            }
            self.relists = self.relists.wrapping_add(1);
        }
    }

    /// Whether the pod's desired state is not known yet.
    fn is_unknown(&self, uid: &str) -> bool {
        self.undecodable.contains(uid) || (is_static_uid(uid) && !self.has_manifests)
    }

    /// Removes directories of pods that neither the API nor the runtime knows, each in a task of
    /// its own: a CSI driver may take minutes to answer.
    fn remove_orphaned_dirs(&mut self, listed: &BTreeMap<String, PodRecord>) {
        let Some(volumes) = &self.shared.volumes else { return };
        let components = self.shared.known.without_containers();
        for uid in volumes.uids() {
            if self.workers.contains_key(&uid)
                || components.contains(&uid)
                || listed.contains_key(&uid)
                || self.is_unknown(&uid)
            {
                continue;
            }
            self.removals.entry(uid.clone()).or_insert_with(|| {
                let volumes = volumes.clone();
                kijabi_common::tasks::spawn_isolated("remove-pod", self.shutdown.clone(), async move {
                    if let Err(error) = volumes.tear_down(&uid).await {
                        tracing::warn!(%uid, %error, "cannot remove an orphaned pod's directory");
                    }
                })
            });
        }
    }
}

/// Runs a pod's worker, and a new one after a panic. Without one its containers would be orphans.
async fn run_worker(
    shared: Arc<Shared>,
    uid: String,
    updates: watch::Receiver<Update>,
    wakeup: Arc<Notify>,
    succession: Succession,
) {
    let backoff = Backoff { min: RELIST_EVERY, max: crate::limits::BACKOFF_MAX };
    for earlier in 0..u32::MAX {
        let worker = Worker::new(
            shared.clone(),
            uid.clone(),
            updates.clone(),
            wakeup.clone(),
            succession.clone(),
        );
        if panics::catch_async("pod", Box::pin(worker.run())).await.is_ok() {
            return;
        }
        tokio::time::sleep(backoff.jittered(earlier)).await;
    }
}
