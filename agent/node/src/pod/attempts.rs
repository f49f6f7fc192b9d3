//! Ends a container's back-off when its image or resources change, since that may be the cure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container as ApiContainer, Pod};

use super::Local;
use super::plan::SyncStep;
use crate::digest::hex_sha256;
use crate::pod_spec::all_containers;

/// A digest of what each container was last started with, by name.
#[derive(Default)]
pub(super) struct Attempts(BTreeMap<String, String>);

impl Attempts {
    pub(super) fn note(&mut self, pod: &Pod, steps: &[SyncStep]) {
        let is_started = |wanted: &&ApiContainer| {
            steps
                .iter()
                .any(|it| matches!(it, SyncStep::Start { name, .. } if *name == wanted.name))
        };
        self.0
            .extend(all_containers(pod).filter(is_started).map(|it| (it.name.clone(), digest(it))));
    }

    /// This also covers an attempt that was under way during the change, and failed after it.
    pub(super) fn forget_outdated(&self, pod: &Pod, local: &mut Local) {
        let is_current = |name: &String| {
            let wanted = all_containers(pod).find(|it| it.name == *name);
            wanted.zip(self.0.get(name)).is_none_or(|(wanted, tried)| digest(wanted) == *tried)
        };
        local.restarts.retain(|name, _| is_current(name));
        local.failures.retain(|name, _| is_current(name));
    }
}

fn digest(wanted: &ApiContainer) -> String {
    hex_sha256(format!("{:?}", (&wanted.image, &wanted.resources)).as_bytes())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::pod::backoff::Backoff;
    use crate::pod::{Failure, Waiting};

    #[test]
    fn a_new_image_or_limit_ends_the_back_off_of_its_container() {
        let pod = |web: &Value| -> Pod {
            serde_json::from_value(json!({"spec": {"containers": [web, {"name": "log"}]}})).unwrap()
        };
        let first = json!({"name": "web", "image": "a"});
        let larger =
            json!({"name": "web", "image": "a", "resources": {"limits": {"memory": "1Gi"}}});
        for (web, held) in [
            (&first, &["log", "web"][..]),
            (&json!({"name": "web", "image": "b"}), &["log"]),
            (&larger, &["log"]),
        ] {
            let (mut attempts, mut local) = (Attempts::default(), Local::default());
            for name in ["web", "log"].map(str::to_owned) {
                let start = SyncStep::Start { name: name.clone(), attempt: 1, after: None };
                attempts.note(&pod(&first), &[start]);
                let held = Waiting { reason: String::new(), message: String::new() };
                local.failures.insert(name.clone(), Failure { retry_at: 1, held });
                local.restarts.insert(name, Backoff::default());
            }
            attempts.forget_outdated(&pod(web), &mut local);
            assert!(local.restarts.keys().eq(held) && local.failures.keys().eq(held), "{web}");
        }
    }
}
