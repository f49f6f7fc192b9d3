//! The parts of a security context that depend on the machine: AppArmor, seccomp files, user
//! namespaces (KEP-127) and recursive read-only mounts (KEP-3857).
// Differs from Kubernetes: the ID ranges of user namespaces are not read from /etc/subuid.

use std::collections::BTreeSet;
use std::io;

use k8s_openapi::api::core::v1::{Container as ApiContainer, Pod, VolumeMountStatus};
use kijabi_model::well_known::APPARMOR as APPARMOR_ANNOTATION;
use parking_lot::Mutex;

use super::Local;
use super::launcher::Launcher;
use crate::events::EventType;
use crate::runtime::{ContainerSpec, HandlerFeatures, Profile, USER_NAMESPACE_IDS};
use crate::volume::Volumes;

/// The file in a pod's directory that records the first host ID of its user namespace.
const RANGE_FILE: &str = "userns";

/// The AppArmor profile of a container: its own, the deprecated annotation's, or the pod's.
pub(super) fn apparmor(pod: &Pod, wanted: &ApiContainer) -> Option<Profile> {
    let own = wanted.security_context.as_ref().and_then(|it| it.app_armor_profile.as_ref());
    let key = format!("{APPARMOR_ANNOTATION}{}", wanted.name);
    let annotation = pod.metadata.annotations.as_ref().and_then(|it| it.get(&key));
    if let (None, Some(text)) = (own, annotation) {
        return Some(match text.strip_prefix("localhost/") {
            Some(name) => Profile::Localhost(name.to_owned()),
            None if text == "unconfined" => Profile::Unconfined,
            None => Profile::RuntimeDefault,
        });
    }
    let profile =
        own.or_else(|| pod.spec.as_ref()?.security_context.as_ref()?.app_armor_profile.as_ref())?;
    Some(match profile.type_.as_str() {
        "Localhost" => Profile::Localhost(profile.localhost_profile.clone().unwrap_or_default()),
        "Unconfined" => Profile::Unconfined,
        _ => Profile::RuntimeDefault,
    })
}

/// A container's mounts as its status shows them.
pub(super) fn mount_statuses(
    wanted: &ApiContainer,
    local: &Local,
) -> Option<Vec<VolumeMountStatus>> {
    let statuses = wanted.volume_mounts.as_ref()?.iter().map(|mount| {
        let recursive = match mount.recursive_read_only.as_deref() {
            _ if mount.read_only != Some(true) => None,
            Some("IfPossible") => local.recursive_read_only,
            mode => Some(mode == Some("Enabled")),
        };
        let mode = recursive.map(|it| if it { "Enabled" } else { "Disabled" });
        VolumeMountStatus {
            name: mount.name.clone(),
            mount_path: mount.mount_path.clone(),
            read_only: mount.read_only.filter(|it| *it),
            recursive_read_only: mode.map(str::to_owned),
            volume_status: None,
        }
    });
    Some(statuses.collect())
}

impl Launcher {
    pub(super) async fn handler_features(&self, pod: &Pod) -> Result<HandlerFeatures, String> {
        let handler = self.runtime_handler(pod).await?;
        Ok(self.shared.host.features.lock().handlers.get(&handler).copied().unwrap_or_default())
    }

    /// The first host ID of the pod's user namespace, if it asks for one.
    ///
    /// Fails unless the runtime declares support: an old one would silently ignore the request.
    pub(super) async fn user_namespace(&self, pod: &Pod) -> Result<Option<u32>, String> {
        let is_wanted = pod.spec.as_ref().is_some_and(|it| it.host_users == Some(false));
        let Some(volumes) = self.shared.volumes.as_ref().filter(|_| is_wanted) else {
            return Ok(None);
        };
        if !self.handler_features(pod).await?.user_namespaces {
            return Err(
                "can't set `spec.hostUsers: false`, runtime does not support user namespaces"
                    .to_owned(),
            );
        }
        allocate_range(volumes, &self.uid).map(Some).map_err(|error| error.to_string())
    }

    /// Completes a container's specification with what depends on this machine.
    pub(super) async fn confine(
        &self,
        pod: &Pod,
        wanted: &ApiContainer,
        spec: &mut ContainerSpec,
    ) -> Result<(), String> {
        let host = &self.shared.host;
        spec.sharing.user_namespace = self.user_namespace(pod).await?;
        spec.cgroup_files = host
            .cgroups
            .container_files(&self.shared.node.cgroup, host.settings.single_process_oom_kill);
        let of_pod = pod.spec.as_ref().and_then(|it| it.security_context.as_ref());
        let has_seccomp = of_pod.is_some_and(|it| it.seccomp_profile.is_some())
            || wanted.security_context.as_ref().is_some_and(|it| it.seccomp_profile.is_some());
        if let Profile::Localhost(file) = &mut spec.security.seccomp {
            *file = format!("{}/seccomp/{file}", host.kubelet_dir.display());
        } else if host.settings.seccomp_default && !has_seccomp {
            spec.security.seccomp = Profile::RuntimeDefault;
        }
        let is_simulated = self.shared.volumes.is_none();
        if spec.security.selinux.is_some() && !host.has_selinux && !is_simulated {
            let text =
                "seLinuxOptions have no effect: the runtime of this node does not label containers";
            self.shared.events.container(
                pod,
                &wanted.name,
                EventType::Warning,
                "SELinuxDisabled",
                text,
            );
        }
        for asked in wanted.volume_mounts.iter().flatten() {
            let Some(mode @ ("Enabled" | "IfPossible")) = asked.recursive_read_only.as_deref()
            else {
                continue;
            };
            let is_possible = self.handler_features(pod).await?.recursive_read_only;
            if mode == "Enabled" && !is_possible {
                return Err(format!(
                    "volume {:?} requested recursive read-only mode, but it is not supported by the runtime",
                    asked.name
                ));
            }
            for mount in spec.mounts.iter_mut().filter(|it| it.container == asked.mount_path) {
                mount.recursive_read_only = is_possible;
            }
        }
        Ok(())
    }
}

/// Gives a pod a range of host IDs that no other pod has. It is freed with the pod's directory.
fn allocate_range(volumes: &Volumes, uid: &str) -> io::Result<u32> {
    static ALLOCATING: Mutex<()> = Mutex::new(());
    let _guard = ALLOCATING.lock();
    let recorded = |uid: &str| {
        let file = volumes.pod_folder(uid).join(RANGE_FILE);
        crate::records::read(&file, |it| serde_json::from_slice::<u32>(it))
    };
    if let Some(first) = recorded(uid)? {
        return Ok(first);
    }
    let mut taken = BTreeSet::new();
    for other in volumes.uids() {
        taken.extend(recorded(&other)?);
    }
    // Range 0 is the host's own.
    let mut ranges = (1..u32::MAX / USER_NAMESPACE_IDS).map(|index| index * USER_NAMESPACE_IDS);
    let first = ranges.find(|it| !taken.contains(it));
    let first = first.ok_or_else(|| io::Error::other("no user namespace range is free"))?;
    let file = volumes.make_pod_dir(uid)?.path.join(RANGE_FILE);
    kijabi_files::replace(&file, first.to_string().as_bytes(), 0o600)?;
    Ok(first)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::containerd::Paths;
    use crate::pod_spec::all_containers;

    #[test]
    fn id_ranges_are_stable_disjoint_and_reused() {
        let data = tempfile::tempdir().unwrap();
        let volumes = Volumes::new(&Paths::new(data.path()), "node", data.path().join("kubelet"));
        let allocate = |uid| allocate_range(&volumes, uid).unwrap();
        assert_eq!(["a", "b", "a"].map(allocate), [65_536, 131_072, 65_536]);
        std::fs::remove_dir_all(volumes.pod_folder("a")).unwrap();
        assert_eq!(allocate("c"), 65_536);
        std::fs::write(volumes.pod_folder("b").join(RANGE_FILE), "").unwrap();
        assert!(allocate_range(&volumes, "d").unwrap_err().to_string().contains("b/userns"));
    }

    #[test]
    fn the_most_specific_apparmor_profile_wins() {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"annotations": {format!("{APPARMOR_ANNOTATION}b"): "localhost/old"}},
            "spec": {
                "securityContext": {"appArmorProfile": {"type": "Localhost", "localhostProfile": "pod"}},
                "containers": [
                    {"name": "a", "securityContext": {"appArmorProfile": {"type": "Unconfined"}}},
                    {"name": "b"}, {"name": "c"}]}}))
        .unwrap();
        let profiles: Vec<_> = all_containers(&pod).filter_map(|it| apparmor(&pod, it)).collect();
        let local = |name: &str| Profile::Localhost(name.to_owned());
        assert_eq!(profiles, [Profile::Unconfined, local("old"), local("pod")]);
    }
}
