//! Finds the pods that have left the API, and those of them that a new pod must wait for.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::Dispatch;
use crate::pod::plan::pod_id;
use crate::pod::succession::Predecessor;
use crate::pod::update::Update;
use crate::pod_state::is_static;
use crate::runtime::PodRecord;

impl Dispatch {
    /// Starts a worker to remove each pod that the runtime has, unless it has one or is among `listed`.
    pub(super) fn remove_orphans(&mut self, listed: &BTreeSet<String>) {
        for (uid, record) in self.seen.clone().iter() {
            if !self.workers.contains_key(uid) && !listed.contains(uid) && !self.is_unknown(uid) {
                tracing::info!(%uid, name = record.name, "removing an orphaned pod");
                self.start(uid.clone(), orphan(uid, record), false);
            }
        }
    }

    /// The API has one pod of a name, so earlier ones are gone even if no deletion was watched.
    pub(super) fn replace_namesakes(&mut self, pod: &Pod) {
        let namesakes = self.workers.iter().filter(|(_, handle)| {
            let other = handle.updates.borrow();
            !other.gone && !is_static(&other.pod) && has_name_of(&other.pod, pod)
        });
        let uids: Vec<String> = namesakes.map(|(uid, _)| uid.clone()).collect();
        for uid in &uids {
            self.gone(uid, None);
        }
    }

    /// The pods that are gone but may still run, and have the name or a claim of this one.
    pub(super) fn predecessors(&self, pod: &Pod) -> Vec<Predecessor> {
        let volumes = self.shared.volumes.as_ref();
        let mut found = Vec::new();
        for (uid, handle) in &self.workers {
            let other = handle.updates.borrow();
            if other.gone
                && !handle.stopped.is_cancelled()
                && (has_name_of(&other.pod, pod)
                    || volumes.is_some_and(|it| it.holds_claim_of(uid, pod)))
            {
                found.push(Predecessor { id: pod_id(&other.pod), stopped: handle.stopped.clone() });
            }
        }
        found
    }
}

pub(super) fn has_name_of(one: &Pod, other: &Pod) -> bool {
    one.metadata.name == other.metadata.name && one.metadata.namespace == other.metadata.namespace
}

/// What is known of a pod that only the runtime has.
pub(super) fn orphan(uid: &str, record: &PodRecord) -> Update {
    let metadata = ObjectMeta {
        name: Some(record.name.clone()),
        namespace: Some(record.namespace.clone()),
        uid: Some(uid.to_owned()),
        ..ObjectMeta::default()
    };
    Update { pod: Arc::new(Pod { metadata, ..Pod::default() }), pending_resize: None, gone: true }
}
