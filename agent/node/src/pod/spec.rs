//! Builds the runtime's sandbox and container specifications from a pod. A container's security
//! context overrides the pod's field by field.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Container as ApiContainer, Pod, PodSecurityContext, SeccompProfile, SecurityContext, Volume,
};

use super::env;
use super::plan::{HASH, hash_of};
use super::{NodeContext, PodError, files, resources};
use crate::pod_spec::{app_containers, init_containers};
use crate::runtime::{
    ContainerSpec, Dns, Image, Mount, PortMapping, Profile, Propagation, SandboxSpec, Security,
    Sharing, label,
};
use crate::volume::claim;

/// The labels by which the pod is found again in the runtime.
fn labels(pod: &Pod) -> BTreeMap<String, String> {
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    [
        (label::POD_NAME, text(&pod.metadata.name)),
        (label::POD_NAMESPACE, text(&pod.metadata.namespace)),
        (label::POD_UID, text(&pod.metadata.uid)),
    ]
    .map(|(key, value)| (key.to_owned(), value))
    .into()
}

/// Whether the volume must be mounted read-only: the pod says so, or the agent rewrites it as root.
/// A container with write access could make the agent write or delete anything on the node
/// (CVE-2017-1002102).
pub(super) fn is_read_only(pod: &Pod, volume: &str) -> bool {
    let volumes = pod.spec.as_ref().and_then(|it| it.volumes.as_deref()).unwrap_or_default();
    let mut named = volumes.iter().filter(|it| it.name == volume);
    named.any(|it| is_written_by_agent(it) || it.image.is_some() || claim::is_read_only(it))
}

pub(super) fn is_written_by_agent(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
}

pub(super) fn sandbox(
    pod: &Pod,
    node: &NodeContext,
    attempt: u32,
    log_dir: String,
    dns: Option<Dns>,
) -> SandboxSpec {
    let spec = pod.spec.as_ref();
    let security = spec.and_then(|it| it.security_context.as_ref());
    let host_network = spec.and_then(|it| it.host_network).unwrap_or_default();
    let mut all_labels = pod.metadata.labels.clone().unwrap_or_default();
    all_labels.extend(labels(pod));
    SandboxSpec {
        name: pod.metadata.name.clone().unwrap_or_default(),
        namespace: pod.metadata.namespace.clone().unwrap_or_default(),
        uid: pod.metadata.uid.clone().unwrap_or_default(),
        attempt,
        // An empty hostname keeps the host's.
        hostname: if host_network {
            String::new()
        } else {
            files::kernel_hostname(pod, &node.cluster_domain)
        },
        log_dir,
        dns,
        ports: if host_network { Vec::new() } else { ports(pod) },
        labels: all_labels,
        annotations: pod.metadata.annotations.clone().unwrap_or_default(),
        cgroup: resources::cgroup(&node.cgroup, pod),
        sharing: sharing(pod),
        run_as_user: security.and_then(|it| it.run_as_user),
        // The runtime takes no group without a user.
        run_as_group: security.filter(|it| it.run_as_user.is_some()).and_then(|it| it.run_as_group),
        groups: groups(security),
        sysctls: security
            .and_then(|it| it.sysctls.as_ref())
            .into_iter()
            .flatten()
            .map(|it| (sysctl_name(&it.name), it.value.clone()))
            .collect(),
        privileged: app_containers(pod).iter().chain(init_containers(pod)).any(|it| {
            it.security_context.as_ref().and_then(|it| it.privileged).unwrap_or_default()
        }),
        // Resolved from the RuntimeClass when the sandbox is created.
        handler: String::new(),
        overhead: resources::overhead(pod),
    }
}

/// The dotted form of a sysctl that may be written with slashes, as in sysctl.d(5).
pub(super) fn sysctl_name(name: &str) -> String {
    if name.chars().find(|it| matches!(it, '.' | '/')) != Some('/') {
        return name.to_owned();
    }
    name.split('/').map(|part| part.replace('.', "/")).collect::<Vec<_>>().join(".")
}

fn sharing(pod: &Pod) -> Sharing {
    let spec = pod.spec.as_ref();
    let on = |value: Option<Option<bool>>| value.flatten().unwrap_or_default();
    Sharing {
        host_network: on(spec.map(|it| it.host_network)),
        host_pid: on(spec.map(|it| it.host_pid)),
        host_ipc: on(spec.map(|it| it.host_ipc)),
        pod_pid: on(spec.map(|it| it.share_process_namespace)),
        user_namespace: None,
    }
}

pub(super) fn ports(pod: &Pod) -> Vec<PortMapping> {
    let containers = app_containers(pod).iter().chain(init_containers(pod));
    containers
        .flat_map(|it| it.ports.iter().flatten())
        .filter_map(|port| {
            Some(PortMapping {
                protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
                container_port: port.container_port,
                host_port: port.host_port.filter(|it| *it > 0)?,
                host_ip: port.host_ip.clone().unwrap_or_default(),
            })
        })
        .collect()
}

fn groups(security: Option<&PodSecurityContext>) -> Vec<i64> {
    let mut groups = security.and_then(|it| it.supplemental_groups.clone()).unwrap_or_default();
    groups.extend(security.and_then(|it| it.fs_group));
    groups
}

/// What a container specification needs beside the pod.
pub(super) struct Prepared<'a> {
    /// The image, in the runtime's store.
    pub(super) image: &'a Image,
    pub(super) env: Vec<(String, String)>,
    /// Mounts of volumes and of the pod's own files.
    pub(super) mounts: Vec<Mount>,
    /// The restart count.
    pub(super) attempt: u32,
    /// Bytes of memory of the node.
    pub(super) memory_total: i64,
}

pub(super) fn container(
    pod: &Pod,
    wanted: &ApiContainer,
    prepared: Prepared<'_>,
) -> Result<ContainerSpec, PodError> {
    let lookup = env::lookup(&prepared.env);
    let expanded = |words: &Option<Vec<String>>| {
        env::expand_words(words.as_deref().unwrap_or_default(), &lookup)
            .map_err(|message| PodError::new("CreateContainerConfigError", message))
    };
    let (command, args) = (expanded(&wanted.command)?, expanded(&wanted.args)?);
    let mut all_labels = labels(pod);
    all_labels.insert(label::CONTAINER_NAME.to_owned(), wanted.name.clone());
    Ok(ContainerSpec {
        name: wanted.name.clone(),
        attempt: prepared.attempt,
        image: prepared.image.id.clone(),
        user_image: wanted.image.clone().unwrap_or_default(),
        command,
        args,
        working_dir: wanted.working_dir.clone().unwrap_or_default(),
        resources: resources::limits(pod, wanted, prepared.memory_total),
        security: security(pod, wanted, prepared.image)?,
        sharing: sharing(pod),
        env: prepared.env,
        mounts: prepared.mounts,
        labels: all_labels,
        annotations: [(HASH.to_owned(), hash_of(wanted))].into(),
        log_path: format!("{}/{}.log", wanted.name, prepared.attempt),
        stdin: wanted.stdin.unwrap_or_default(),
        stdin_once: wanted.stdin_once.unwrap_or_default(),
        tty: wanted.tty.unwrap_or_default(),
        ..ContainerSpec::default()
    })
}

fn security(pod: &Pod, wanted: &ApiContainer, image: &Image) -> Result<Security, PodError> {
    let empty = SecurityContext::default();
    let own = wanted.security_context.as_ref().unwrap_or(&empty);
    let empty = PodSecurityContext::default();
    let of_pod =
        pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref()).unwrap_or(&empty);
    let mut run_as_user = own.run_as_user.or(of_pod.run_as_user);
    if own.run_as_non_root.or(of_pod.run_as_non_root).unwrap_or_default() {
        check_non_root(pod, wanted, run_as_user, image)?;
    }
    let run_as_group = own.run_as_group.or(of_pod.run_as_group);
    let mut run_as_username = String::new();
    if run_as_group.is_some() && run_as_user.is_none() {
        // The runtime takes no group without a user, so the image's is named.
        run_as_user = image.uid.or(image.user.is_empty().then_some(0));
        run_as_username.clone_from(&image.user);
    }
    let privileged = own.privileged.unwrap_or_default();
    let capabilities = own.capabilities.clone().unwrap_or_default();
    Ok(Security {
        privileged,
        run_as_user,
        run_as_username,
        run_as_group,
        groups: groups(Some(of_pod)),
        caps_add: capabilities.add.unwrap_or_default(),
        caps_drop: capabilities.drop.unwrap_or_default(),
        readonly_rootfs: own.read_only_root_filesystem.unwrap_or_default(),
        no_new_privs: own.allow_privilege_escalation == Some(false),
        seccomp: seccomp(own.seccomp_profile.as_ref().or(of_pod.seccomp_profile.as_ref())),
        apparmor: super::confinement::apparmor(pod, wanted),
        selinux: own
            .se_linux_options
            .as_ref()
            .or(of_pod.se_linux_options.as_ref())
            .cloned()
            .map(|it| [it.user, it.role, it.type_, it.level].map(Option::unwrap_or_default)),
        strict_groups: of_pod.supplemental_groups_policy.as_deref() == Some("Strict"),
        unmasked_proc: own.proc_mount.as_deref() == Some("Unmasked"),
    })
}

fn seccomp(profile: Option<&SeccompProfile>) -> Profile {
    match profile.map(|it| it.type_.as_str()) {
        Some("RuntimeDefault") => Profile::RuntimeDefault,
        Some("Localhost") => Profile::Localhost(
            profile.and_then(|it| it.localhost_profile.clone()).unwrap_or_default(),
        ),
        _ => Profile::Unconfined,
    }
}

fn check_non_root(
    pod: &Pod,
    wanted: &ApiContainer,
    run_as_user: Option<i64>,
    image: &Image,
) -> Result<(), PodError> {
    let refused = |what: String| {
        let message =
            format!("{what} (pod: \"{}\", container: {})", super::plan::pod_id(pod), wanted.name);
        Err(PodError::new("CreateContainerConfigError", message))
    };
    match run_as_user.or(image.uid) {
        Some(0) if run_as_user.is_some() => {
            refused("container's runAsUser breaks non-root policy".to_owned())
        }
        Some(0) => refused("container has runAsNonRoot and image will run as root".to_owned()),
        Some(_) => Ok(()),
        None if image.user.is_empty() => {
            refused("container has runAsNonRoot and image will run as root".to_owned())
        }
        None => refused(format!(
            "container has runAsNonRoot and image has non-numeric user ({}), cannot verify user is non-root",
            image.user
        )),
    }
}

/// Parses `mountPropagation`.
pub(super) fn propagation(name: Option<&str>) -> Propagation {
    match name {
        Some("HostToContainer") => Propagation::HostToContainer,
        Some("Bidirectional") => Propagation::Bidirectional,
        _ => Propagation::Private,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn checked(pod_context: serde_json::Value, own: serde_json::Value, image: &Image) -> String {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"name": "p", "namespace": "n", "uid": "u"},
            "spec": {"securityContext": pod_context,
                     "containers": [{"name": "c", "securityContext": own}]},
        }))
        .unwrap();
        match security(&pod, &app_containers(&pod)[0], image) {
            Ok(security) => format!("user {:?}", security.run_as_user),
            Err(error) => error.message,
        }
    }

    #[test]
    fn api_backed_volumes_and_read_only_claims_are_mounted_read_only() {
        let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [], "volumes": [
            {"name": "c", "configMap": {"name": "x"}}, {"name": "s", "secret": {"secretName": "x"}},
            {"name": "p", "projected": {"sources": []}}, {"name": "d", "downwardAPI": {}},
            {"name": "e", "emptyDir": {}}, {"name": "h", "hostPath": {"path": "/h"}},
            {"name": "r", "persistentVolumeClaim": {"claimName": "x", "readOnly": true}},
            {"name": "w", "persistentVolumeClaim": {"claimName": "x"}},
        ]}}))
        .unwrap();
        for (volume, is) in [
            ("c", true),
            ("s", true),
            ("p", true),
            ("d", true),
            ("r", true),
            ("e", false),
            ("h", false),
            ("w", false),
        ] {
            assert_eq!(is_read_only(&pod, volume), is, "{volume}");
        }
    }

    #[test]
    fn non_root_is_checked_against_pod_container_and_image() {
        let root = Image::default();
        let numeric = Image { uid: Some(7), ..Image::default() };
        let named = Image { user: "nginx".to_owned(), ..Image::default() };
        let non_root = || json!({"runAsNonRoot": true});
        assert_eq!(checked(json!({}), json!({}), &root), "user None");
        assert!(checked(non_root(), json!({}), &root).contains("image will run as root"));
        assert_eq!(checked(non_root(), json!({}), &numeric), "user None");
        assert!(checked(non_root(), json!({}), &named).contains("non-numeric user (nginx)"));
        assert_eq!(checked(non_root(), json!({"runAsUser": 5}), &root), "user Some(5)");
        assert_eq!(
            checked(non_root(), json!({"runAsUser": 0}), &numeric),
            "container's runAsUser breaks non-root policy (pod: \"p_n(u)\", container: c)"
        );
        assert_eq!(checked(json!({"runAsGroup": 9}), json!({}), &root), "user Some(0)");
        assert_eq!(checked(json!({"runAsGroup": 9}), json!({}), &numeric), "user Some(7)");
        assert_eq!(checked(json!({"runAsGroup": 9}), json!({}), &named), "user None");
        assert_eq!(
            checked(json!({"runAsUser": 1}), json!({"runAsUser": 2}), &root),
            "user Some(2)",
            "the container's own setting wins"
        );
    }
}
