//! Maintains the `Unused` condition of bound claims, which shows since when no pod has referenced
//! them.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition};
use kijabi_client::pod_view::PodView;
use kijabi_client::time::now_time;
use kijabi_client::{Cache, Key, WorkQueue};
use kijabi_model::version::Level;
use kube::Client;
use kube::api::{Api, PostParams};

use crate::error::{Error, ignore_not_found};
use crate::pods::{claims_of, is_finished};
use crate::worker::Reconcile;
use crate::{Context, worker};

const UNUSED: &str = "Unused";

struct Unused {
    client: Client,
    claims: Arc<Cache<PersistentVolumeClaim>>,
    pods: Arc<Cache<PodView>>,
}

pub(super) fn start(context: &Context) {
    let (queue, caches) = (Arc::new(WorkQueue::<Key>::new()), context.inputs());
    // After a rollback nobody would keep the condition true.
    caches.wait_for(context.has_level(Level::new(37)));
    caches.feed::<PersistentVolumeClaim>(&queue);
    let (pods, to) = (caches.of::<PodView>(), queue.clone());
    pods.subscribe(move |change| {
        if change.old.as_deref().map(is_finished) != change.new.as_deref().map(is_finished) {
            for claim in claims_of(change.latest()) {
                let (namespace, name) = claim.split_once('/').unwrap_or_default();
                to.add(Key::new(namespace, name));
            }
        }
    });
    let controller = Unused { client: context.client.clone(), claims: caches.of(), pods };
    worker::spawn(context, caches, Arc::new(controller), queue, 1);
}

/// The claim with its condition set, if that is a change.
fn marked(claim: &PersistentVolumeClaim, is_used: bool) -> Option<PersistentVolumeClaim> {
    let (status, reason, message) = if is_used {
        ("False", "PodUsingPVC", "A pod is currently referencing this PVC")
    } else {
        ("True", "NoPodsUsingPVC", "No pods are currently referencing this PVC")
    };
    let present = claim.status.as_ref().filter(|it| it.phase.as_deref() == Some("Bound"))?;
    if claim.metadata.deletion_timestamp.is_some()
        || present.conditions.iter().flatten().any(|it| it.type_ == UNUSED && it.status == status)
    {
        return None;
    }
    let mut claim = claim.clone();
    let conditions = claim.status.as_mut()?.conditions.get_or_insert_default();
    conditions.retain(|it| it.type_ != UNUSED);
    conditions.push(PersistentVolumeClaimCondition {
        type_: UNUSED.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: Some(now_time()),
        last_probe_time: None,
    });
    Some(claim)
}

impl Reconcile for Unused {
    type Key = Key;
    const NAME: &'static str = "persistentvolumeclaim-unused";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let is_used =
            self.pods.indexed("claim", &key.to_string()).iter().any(|pod| !is_finished(pod));
        if let Some(claim) = self.claims.get(key).and_then(|claim| marked(&claim, is_used)) {
            let api = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), &key.namespace);
            ignore_not_found(api.replace_status(&key.name, &PostParams::default(), &claim).await)?;
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_a_change_of_a_bound_claim_is_written() {
        let claim = |phase: &str| {
            let conditions = json!([{"type": "Resizing", "status": "True"}]);
            from_value(json!({"status": {"phase": phase, "conditions": conditions}})).unwrap()
        };
        assert_eq!(marked(&claim("Pending"), false), None);
        let unused = marked(&claim("Bound"), false).unwrap();
        assert_eq!(marked(&unused, false), None);
        let conditions = marked(&unused, true).unwrap().status.unwrap().conditions.unwrap();
        let shown: Vec<_> = conditions.iter().map(|it| (&*it.type_, &*it.status)).collect();
        assert_eq!(shown, [("Resizing", "True"), ("Unused", "False")]);
    }
}
