//! The attach/detach controller: creates and deletes the VolumeAttachments that pods need. The CSI
//! driver's external-attacher acts on them.

mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use kijabi_client::events::{EventType, Recorder};
use kijabi_client::pod_view::PodView;
use kijabi_client::volumes::volume_of;
use kijabi_client::{Cache, Key, WorkQueue};
use kijabi_common::clock::{self, Instant};
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Client, ResourceExt as _};
use parking_lot::Mutex;
use serde_json::json;

use self::plan::Use;
use crate::consistency::{OwnWrites, Visibility, barrier};
use crate::error::{Error, code_of, ignore_not_found};
use crate::pods::{claims_of, is_finished, node_of};
use crate::worker::Reconcile;
use crate::{Context, worker};

/// The poll interval while a volume is still in use, or a claim is not yet resolved to a volume.
const REQUEUE_AFTER: Duration = Duration::from_secs(5);

struct AttachDetach {
    client: Client,
    pods: Arc<Cache<PodView>>,
    nodes: Arc<Cache<Node>>,
    claims: Arc<Cache<PersistentVolumeClaim>>,
    volumes: Arc<Cache<PersistentVolume>>,
    drivers: Arc<Cache<CSIDriver>>,
    attachments: Arc<Cache<VolumeAttachment>>,
    events: Recorder,
    /// By the name of the volume.
    writes: OwnWrites<VolumeAttachment>,
    /// Deleted Nodes that still have attachments.
    deleted: Arc<Mutex<BTreeMap<Key, Arc<Node>>>>,
    /// Since when no pod has needed an attachment, by node and attachment name.
    unused: Mutex<BTreeMap<String, BTreeMap<String, Instant>>>,
}

pub(crate) fn start(context: &Context) {
    let caches = context.inputs();
    let queue = Arc::new(WorkQueue::<Key>::new());
    let (pods, attachments) = (caches.of::<PodView>(), caches.of::<VolumeAttachment>());
    let to = queue.clone();
    pods.subscribe(move |change| {
        let pod = change.latest();
        if !node_of(pod).is_empty() && !claims_of(pod).is_empty() {
            to.add(Key::new("", node_of(pod)));
        }
    });
    let to = queue.clone();
    attachments.subscribe(move |change| to.add(Key::new("", &*change.latest().spec.node_name)));
    caches.resync::<Node>(&queue);
    let deleted = Arc::new(Mutex::new(BTreeMap::new()));
    let (to, last_seen) = (queue.clone(), deleted.clone());
    caches.of::<Node>().subscribe(move |change| {
        let key = Key::of(&**change.latest());
        match change.new {
            Some(_) => last_seen.lock().remove(&key),
            None => {
                last_seen.lock().insert(key.clone(), Arc::new(plan::as_deleted(change.latest())))
            }
        };
        let volumes = |node: Option<&Node>| {
            let status = node?.status.as_ref();
            Some(status.map(|it| (it.volumes_in_use.clone(), it.volumes_attached.clone())))
        };
        if volumes(change.old.as_deref()) != volumes(change.new.as_deref()) {
            to.add(key);
        }
    });
    let controller = AttachDetach {
        client: context.client.clone(),
        pods,
        nodes: caches.of::<Node>(),
        claims: caches.of::<PersistentVolumeClaim>(),
        volumes: caches.of::<PersistentVolume>(),
        drivers: caches.of::<CSIDriver>(),
        attachments,
        events: context.recorder("attachdetach-controller"),
        writes: context.own_writes().exclusive(),
        deleted,
        unused: Mutex::default(),
    };
    // A single worker, so that a volume cannot be attached elsewhere between check and write.
    worker::spawn(context, caches, Arc::new(controller), queue, 1);
}

impl Reconcile for AttachDetach {
    type Key = Key;
    const NAME: &'static str = "attachdetach";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let uses = self.uses(&key.name);
        // The volumes whose cached attachments may be stale.
        let mut unsettled = BTreeSet::new();
        for Use { volume, .. } in &uses {
            if self.writes.check(&Key::of(&**volume)).await? != Visibility::Current {
                unsettled.insert(Key::of(&**volume));
            }
        }
        let attached = self.attachments.indexed("node", &key.name);
        if attached.is_empty() {
            self.deleted.lock().remove(key);
        }
        let elsewhere = |volume: &str| {
            let all = self.attachments.indexed("volume", volume);
            all.iter().any(|one| one.spec.node_name != key.name)
        };
        let steps = plan::plan(&key.name, &uses, &attached, elsewhere);
        let node = self.nodes.get(key);
        // One volume that is refused does not hold up the others.
        let mut outcome = Ok(());
        for attachment in &steps.attach {
            let volume = attachment.spec.source.persistent_volume_name.clone();
            let volume = Key::new("", volume.unwrap_or_default());
            if node.is_some() && !unsettled.contains(&volume) {
                outcome = outcome.and(self.attach(&volume, attachment).await);
            }
        }
        let known = node.clone().or_else(|| self.deleted.lock().get(key).cloned());
        let detach = self.detachable(&key.name, known.as_deref(), &steps.detach);
        if !detach.is_empty() {
            self.confirm(&key.name, &uses).await?;
        }
        if let Some(node) = &node {
            self.update_status(node, &uses, &attached, &detach, &unsettled).await?;
        } else if !detach.is_empty()
            && Api::<Node>::all(self.client.clone()).get_opt(&key.name).await?.is_some()
        {
            return Err(Error::Retry("the node is not in the cache yet".to_owned()));
        }
        for attachment in steps.detach.iter().filter(|it| detach.contains(&it.name_any())) {
            outcome = outcome.and(self.detach(attachment).await);
        }
        for (pod, volume) in &steps.blocked {
            let message = format!(
                "Multi-Attach error for volume {volume:?} Volume is already exclusively attached to \
                 one node and can't be attached to another"
            );
            let kind = EventType::Warning;
            self.events.note(&**pod, kind, "FailedAttachVolume", "", message);
        }
        outcome?;
        if !unsettled.is_empty() {
            return Err(Error::CacheBehind);
        }
        let is_open = detach.len() < steps.detach.len()
            || !steps.blocked.is_empty()
            || self.has_unresolved_claims(&key.name);
        Ok(is_open.then_some(REQUEUE_AFTER))
    }
}

impl AttachDetach {
    async fn attach(&self, volume: &Key, attachment: &VolumeAttachment) -> kube::Result<()> {
        let api: Api<VolumeAttachment> = Api::all(self.client.clone());
        let answer = match api.create(&PostParams::default(), attachment).await {
            Err(error) if code_of(&error) == 409 => api.get(&attachment.name_any()).await,
            answer => answer,
        };
        self.writes.written(volume, answer).map(drop)
    }

    async fn detach(&self, attachment: &VolumeAttachment) -> kube::Result<()> {
        let api: Api<VolumeAttachment> = Api::all(self.client.clone());
        let same = Preconditions { uid: attachment.uid(), resource_version: None };
        let params = DeleteParams::default().preconditions(same);
        let (name, uid) = (attachment.name_any(), attachment.uid().unwrap_or_default());
        let answer = api.delete(&name, &params).await;
        let volume = attachment.spec.source.persistent_volume_name.clone().unwrap_or_default();
        self.writes.deleted(&Key::new("", volume), &name, &uid, answer.as_ref().err());
        ignore_not_found(answer)
    }

    /// Fails if a late watch had hidden a use. A Node that was created anew reports no mounts yet.
    async fn confirm(&self, node: &str, known: &[Use]) -> Result<(), Error> {
        barrier::wait(&self.client, &self.pods, "").await?;
        let is_known =
            |it: &Use| known.iter().any(|one| one.volume.metadata.name == it.volume.metadata.name);
        if self.uses(node).iter().all(is_known) { Ok(()) } else { Err(Error::CacheBehind) }
    }

    /// The names of those `unused` attachments that can be deleted safely now.
    fn detachable(
        &self,
        node_name: &str,
        node: Option<&Node>,
        unused: &[Arc<VolumeAttachment>],
    ) -> Vec<String> {
        let mut all = self.unused.lock();
        let before = all.remove(node_name).unwrap_or_default();
        let mut names = Vec::new();
        for name in unused.iter().map(|attachment| attachment.name_any()) {
            let since = before.get(&name).copied().unwrap_or_else(clock::now);
            all.entry(node_name.to_owned()).or_default().insert(name.clone(), since);
            names.extend(plan::may_detach(node, &name, since.elapsed()).then_some(name));
        }
        names
    }

    /// Writes `status.volumesAttached`, which a kubelet waits for before it mounts. The write is
    /// conditional and precedes every detach, so no detach rests on a stale `volumesInUse`.
    async fn update_status(
        &self,
        node: &Node,
        uses: &[Use],
        attached: &[Arc<VolumeAttachment>],
        detach: &[String],
        unsettled: &BTreeSet<Key>,
    ) -> Result<(), Error> {
        let staying = attached.iter().filter(|it| {
            it.status.as_ref().is_some_and(|status| status.attached)
                && it.metadata.deletion_timestamp.is_none()
                && !detach.contains(&it.name_any())
        });
        let before =
            node.status.as_ref().and_then(|it| it.volumes_attached.as_deref()).unwrap_or_default();
        // An attachment that may have been deleted must not be offered for mounting again.
        let entry = |volume: Key| {
            let entry = plan::status_entry(&*self.volumes.get(&volume)?)?;
            (before.contains(&entry) || !unsettled.contains(&volume)).then_some(entry)
        };
        let wanted: Vec<_> = staying
            .filter_map(|it| entry(Key::new("", it.spec.source.persistent_volume_name.clone()?)))
            .collect();
        if wanted == before && detach.is_empty() {
            return Ok(());
        }
        let patch = json!({"metadata": {"resourceVersion": node.metadata.resource_version},
                           "status": {"volumesAttached": wanted}});
        let nodes: Api<Node> = Api::all(self.client.clone());
        nodes.patch_status(&node.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await?;
        for Use { volume, pod } in uses {
            if plan::status_entry(volume)
                .is_some_and(|it| wanted.contains(&it) && !before.contains(&it))
            {
                let message =
                    format!("AttachVolume.Attach succeeded for volume {:?} ", volume.name_any());
                self.events.note(&**pod, EventType::Normal, "SuccessfulAttachVolume", "", message);
            }
        }
        Ok(())
    }

    /// The volumes that the pods of a node need attached.
    fn uses(&self, node: &str) -> Vec<Use> {
        let mut uses = Vec::new();
        for pod in self.pods.indexed("node", node) {
            if is_finished(&pod) {
                continue;
            }
            for claim in claims_of(&pod) {
                let (namespace, name) = claim.split_once('/').unwrap_or_default();
                let claim = self.claims.get(&Key::new(namespace, name));
                let volume = claim.as_ref().and_then(|claim| volume_of(claim));
                let volume = volume.and_then(|name| self.volumes.get(&Key::new("", name)));
                let needs = |volume: &Arc<PersistentVolume>| {
                    let csi = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref());
                    csi.is_some_and(|csi| self.requires_attach(&csi.driver))
                };
                uses.extend(volume.filter(needs).map(|volume| Use { volume, pod: pod.clone() }));
            }
        }
        uses
    }

    /// Whether pods of a node have claims whose volumes are not known yet.
    fn has_unresolved_claims(&self, node: &str) -> bool {
        let pods = self.pods.indexed("node", node);
        let mut claims = pods.iter().filter(|pod| !is_finished(pod)).flat_map(|pod| claims_of(pod));
        claims.any(|claim| {
            let (namespace, name) = claim.split_once('/').unwrap_or_default();
            let claim = self.claims.get(&Key::new(namespace, name));
            let volume = claim.as_ref().and_then(|claim| volume_of(claim));
            volume.and_then(|name| self.volumes.get(&Key::new("", name))).is_none()
        })
    }

    fn requires_attach(&self, driver: &str) -> bool {
        let driver = self.drivers.get(&Key::new("", driver));
        driver.is_none_or(|driver| driver.spec.attach_required != Some(false))
    }
}
