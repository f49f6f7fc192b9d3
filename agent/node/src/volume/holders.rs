//! Records which pods hold which claims, and keeps a `ReadWriteOncePod` volume to one of them.
//!
//! The record is a marker in the pod's directory, because a restarted agent finds a deleted pod only
//! in the runtime, which does not know its claims.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::bail;
use k8s_openapi::api::core::v1::Pod;
use kijabi_client::Key;
use kijabi_client::volumes::claim_name;
use parking_lot::Mutex;

use crate::records::children;

/// Holds the markers `NAMESPACE/CLAIM`. Relative to a pod's directory.
const HELD: &str = "held-claims";

#[derive(Clone)]
pub(super) struct Holders {
    /// The directory of all pods.
    pods: PathBuf,
    /// Makes looking for a holder and becoming one a single step.
    taking: Arc<Mutex<()>>,
}

impl Holders {
    pub(super) fn new(pods: PathBuf) -> Self {
        Self { pods, taking: Arc::default() }
    }

    /// Makes a pod, whose directory must exist, a holder of the claim. Blocks.
    pub(super) fn take(&self, uid: &str, claim: &Key, is_exclusive: bool) -> anyhow::Result<()> {
        let marker = |pod: PathBuf| pod.join(HELD).join(&claim.namespace).join(&claim.name);
        let own = marker(self.pods.join(uid));
        let _taking = self.taking.lock();
        if is_exclusive
            && !own.exists()
            && children(&self.pods)?.into_iter().any(|pod| marker(pod).exists())
        {
            bail!(
                "volume uses the ReadWriteOncePod access mode and is already in use by another pod"
            );
        }
        Ok(std::fs::create_dir_all(own)?)
    }

    /// Gives up all claims of a pod.
    pub(super) fn release(&self, uid: &str) -> io::Result<()> {
        kijabi_files::remove_tree(&self.pods.join(uid).join(HELD))
    }

    fn holds_claim_of(&self, uid: &str, other: &Pod) -> bool {
        let Key { namespace, name } = Key::of(other);
        let held = children(&self.pods.join(uid).join(HELD).join(namespace)).unwrap_or_default();
        let volumes = other.spec.iter().flat_map(|it| it.volumes.iter().flatten());
        let mut claims = volumes.filter_map(|it| claim_name(&name, it));
        claims.any(|claim| held.iter().any(|it| it.file_name() == Some(claim.as_ref())))
    }
}

impl super::Volumes {
    /// Whether the pod `uid` holds a claim that `other` uses.
    pub(crate) fn holds_claim_of(&self, uid: &str, other: &Pod) -> bool {
        self.claims.holders.holds_claim_of(uid, other)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_exclusive_claim_has_one_holder_also_across_restarts() {
        let pods = tempfile::tempdir().unwrap();
        let restarted = || Holders::new(pods.path().to_owned());
        let claim = Key::new("n", "data");
        let user = json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"containers": [],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}});
        let user: Pod = serde_json::from_value(user).unwrap();

        restarted().take("first", &claim, true).unwrap();
        restarted().take("first", &claim, true).unwrap();
        assert!(restarted().take("second", &claim, true).is_err());
        restarted().take("second", &Key::new("other", "data"), true).unwrap();
        let holds = |uid| restarted().holds_claim_of(uid, &user);
        assert_eq!(["first", "second"].map(holds), [true, false]);

        restarted().release("first").unwrap();
        restarted().take("second", &claim, true).unwrap();
        restarted().take("third", &claim, false).unwrap();
        assert_eq!(["first", "second", "third"].map(holds), [false, true, true]);
    }
}
