//! The `local-path` provisioner, which the binder treats like any external one.
//!
//! It only manages PersistentVolumes. Each agent publishes its volume root on its Node, and removes
//! a volume's directory before it removes the finalizer.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kijabi_client::events::{EventType, Recorder};
use kijabi_client::time::now_time;
use kijabi_client::volumes::{
    PROVISIONED_BY, SELECTED_NODE, STORAGE_PROVISIONER, annotation, class_of_claim, phase_of,
    volume_of,
};
use kijabi_client::{Cache, Key, WorkQueue};
use kijabi_model::well_known::{
    LOCAL_PATH as PROVISIONER, LOCAL_PATH as FINALIZER, LOCAL_PATH as ROOT_NOTE, NODE_LABEL,
};
use kube::Client;
use kube::api::{Api, DeleteParams, PostParams, Preconditions};

use crate::error::{Error, code_of, ignore_not_found};
use crate::persistentvolume::policy_of;
use crate::worker::Reconcile;
use crate::{Context, limits, worker};

struct LocalPath {
    client: Client,
    claims: Arc<Cache<PersistentVolumeClaim>>,
    volumes: Arc<Cache<PersistentVolume>>,
    classes: Arc<Cache<StorageClass>>,
    nodes: Arc<Cache<Node>>,
    events: Recorder,
}

pub(crate) fn start(context: &Context) {
    let caches = context.inputs();
    let queue = Arc::new(WorkQueue::<Key>::new());
    let (claims, volumes) = (caches.of::<PersistentVolumeClaim>(), caches.of::<PersistentVolume>());
    let to = queue.clone();
    claims.subscribe(move |change| {
        let claim = change.latest();
        // A retained volume may be bound to a claim that never asked for one.
        if is_requested(claim) || volume_of(claim).is_some() {
            to.add(Key::of(&**claim));
        }
    });
    let to = queue.clone();
    volumes.subscribe(move |change| {
        if is_ours(change.latest()) && phase_of(change.latest()) != "Bound" {
            to.add(Key::of(&**change.latest()));
        }
    });
    let nodes = caches.of::<Node>();
    let (to, all) = (queue.clone(), volumes.clone());
    nodes.subscribe(move |change| {
        if change.new.is_none() {
            let going =
                |volume: &Arc<PersistentVolume>| volume.metadata.deletion_timestamp.is_some();
            all.all().iter().filter(|one| going(one)).for_each(|one| to.add(Key::of(&**one)));
        }
    });
    let controller = LocalPath {
        client: context.client.clone(),
        claims,
        volumes,
        classes: caches.of::<StorageClass>(),
        nodes,
        events: context.recorder("local-path-provisioner"),
    };
    worker::spawn(context, caches, Arc::new(controller), queue, limits::WORKERS);
}

/// Whether the binder asks this provisioner for a volume.
fn is_requested(claim: &PersistentVolumeClaim) -> bool {
    annotation(&claim.metadata, STORAGE_PROVISIONER) == Some(PROVISIONER)
}

fn is_ours(volume: &PersistentVolume) -> bool {
    annotation(&volume.metadata, PROVISIONED_BY) == Some(PROVISIONER)
}

impl Reconcile for LocalPath {
    type Key = Key;
    const NAME: &'static str = "local-path-provisioner";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        if key.namespace.is_empty() {
            if let Some(volume) = self.volumes.get(key).filter(|volume| is_ours(volume)) {
                self.end(&volume).await?;
            }
            return Ok(None);
        }
        let Some(claim) = self.claims.get(key) else { return Ok(None) };
        if let Some(volume) =
            volume_of(&claim).and_then(|name| self.volumes.get(&Key::new("", name)))
        {
            return self.expand(&claim, &volume).await.map(|()| None);
        }
        let is_due = volume_of(&claim).is_none() && claim.metadata.deletion_timestamp.is_none();
        let class = self.classes.get(&Key::new("", class_of_claim(&claim)));
        // The claim's owner can write its annotations, but not the class.
        let is_own = |class: &Arc<StorageClass>| class.provisioner == PROVISIONER;
        if let Some(class) = class.filter(|class| is_own(class) && is_due && is_requested(&claim)) {
            self.provision(&claim, &class).await?;
        }
        Ok(None)
    }
}

impl LocalPath {
    async fn provision(
        &self,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
    ) -> Result<(), Error> {
        if self.volumes.get(&Key::new("", plan::volume_name(claim))).is_some() {
            return Ok(());
        }
        let node = annotation(&claim.metadata, SELECTED_NODE);
        let node = node.and_then(|name| self.nodes.get(&Key::new("", name)));
        let tell = |kind, reason, message| self.events.note(claim, kind, reason, "", message);
        let volume = match plan::volume(claim, class, node.as_deref()) {
            Ok(volume) => volume,
            Err(why) => {
                let class = class.metadata.name.as_deref().unwrap_or_default();
                let message =
                    format!("failed to provision volume with StorageClass {class:?}: {why}");
                tell(EventType::Warning, "ProvisioningFailed", message);
                // If the node supports local volumes, the claim is at fault and no other node would
                // help.
                let has_room =
                    node.is_some_and(|node| annotation(&node.metadata, ROOT_NOTE).is_some());
                return if has_room { Ok(()) } else { self.reschedule(claim).await };
            }
        };
        let volumes: Api<PersistentVolume> = Api::all(self.client.clone());
        match volumes.create(&PostParams::default(), &volume).await {
            Err(error) if code_of(&error) == 409 => return Ok(()),
            made => drop(made?),
        }
        let name = volume.metadata.name.unwrap_or_default();
        let message = format!("Successfully provisioned volume {name}");
        tell(EventType::Normal, "ProvisioningSucceeded", message);
        Ok(())
    }

    /// Grants a larger request. It may be lowered again as long as the node has not fulfilled it.
    async fn expand(
        &self,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
    ) -> Result<(), Error> {
        let Some(size) = plan::expansion(claim, volume).filter(|_| is_ours(volume)) else {
            return Ok(());
        };
        let (mut marked, mut grown) = (claim.clone(), volume.clone());
        grown.spec.get_or_insert_default().capacity = Some([("storage".to_owned(), size)].into());
        plan::mark_expanded(marked.status.get_or_insert_default(), &grown, now_time());
        if marked == *claim && grown == *volume {
            return Ok(());
        }
        let volumes: Api<PersistentVolume> = Api::all(self.client.clone());
        volumes.replace(&Key::of(volume).name, &PostParams::default(), &grown).await?;
        let Key { namespace, name } = Key::of(claim);
        let claims: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &namespace);
        claims.replace_status(&name, &PostParams::default(), &marked).await?;
        Ok(())
    }

    /// Removes the `selected-node` annotation, so that the scheduler picks again.
    async fn reschedule(&self, claim: &PersistentVolumeClaim) -> Result<(), Error> {
        let mut changed = claim.clone();
        let notes = changed.metadata.annotations.get_or_insert_default();
        if notes.remove(SELECTED_NODE).is_none() {
            return Ok(());
        }
        let Key { namespace, name } = Key::of(claim);
        let claims: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &namespace);
        claims.replace(&name, &PostParams::default(), &changed).await?;
        Ok(())
    }

    /// Deletes a released volume, and drops its finalizer if its node is gone.
    async fn end(&self, volume: &PersistentVolume) -> Result<(), Error> {
        let volumes: Api<PersistentVolume> = Api::all(self.client.clone());
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        if volume.metadata.deletion_timestamp.is_none() {
            if phase_of(volume) == "Released" && policy_of(volume) == "Delete" {
                let same = Preconditions {
                    uid: volume.metadata.uid.clone(),
                    resource_version: volume.metadata.resource_version.clone(),
                };
                let params = DeleteParams::default().preconditions(same);
                ignore_not_found(volumes.delete(name, &params).await)?;
            }
            return Ok(());
        }
        let node = volume.metadata.labels.as_ref().and_then(|labels| labels.get(NODE_LABEL));
        let nodes: Api<Node> = Api::all(self.client.clone());
        let node = node.map(String::as_str).unwrap_or_default();
        let is_there = self.nodes.get(&Key::new("", node)).is_some()
            || !node.is_empty() && nodes.get_opt(node).await?.is_some();
        if !is_there {
            let mut changed = volume.clone();
            let finalizers = changed.metadata.finalizers.get_or_insert_default();
            finalizers.retain(|one| one != FINALIZER);
            if changed != *volume {
                ignore_not_found(volumes.replace(name, &PostParams::default(), &changed).await)?;
            }
        }
        Ok(())
    }
}
