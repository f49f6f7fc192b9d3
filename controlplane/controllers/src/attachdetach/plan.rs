//! Decides which volumes to attach to a node or detach from it, and prevents multi-attach of
//! exclusive volumes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{AttachedVolume, Node, PersistentVolume};
use k8s_openapi::api::storage::v1::{
    VolumeAttachment, VolumeAttachmentSource, VolumeAttachmentSpec,
};
use kijabi_client::pod_view::PodView;
use kube::api::ObjectMeta;
use sha2::{Digest as _, Sha256};

use crate::nodes;

/// How long a node that is not ready may keep a volume that no pod needs (Kubernetes' value).
const UNMOUNT_WAIT_MAX: Duration = Duration::from_secs(360);
/// A Node's status calls a volume by this prefix, the driver, `^` and the handle.
const CSI_PREFIX: &str = "kubernetes.io/csi/";

/// A volume that a pod on the node needs attached.
#[derive(Clone, Debug)]
pub(super) struct Use {
    pub(super) volume: Arc<PersistentVolume>,
    pub(super) pod: Arc<PodView>,
}

#[derive(Debug, Default)]
pub(super) struct Steps {
    pub(super) attach: Vec<VolumeAttachment>,
    pub(super) detach: Vec<Arc<VolumeAttachment>>,
    /// Pods whose volume is still attached elsewhere, with the volume's name.
    pub(super) blocked: Vec<(Arc<PodView>, String)>,
}

/// The name of the VolumeAttachment.
pub(super) fn name_of(handle: &str, driver: &str, node: &str) -> String {
    let hash = Sha256::new().chain_update(handle).chain_update(driver).chain_update(node);
    format!("csi-{}", base16ct::lower::encode_string(&hash.finalize()))
}

/// Whether a volume may be attached to one node only.
pub(super) fn is_exclusive(volume: &PersistentVolume) -> bool {
    let modes = volume.spec.as_ref().and_then(|spec| spec.access_modes.as_ref());
    modes.is_some_and(|modes| modes.iter().all(|mode| mode.starts_with("ReadWriteOnce")))
}

/// The steps for a node. `attached`: what is attached to it; `elsewhere`: whether a volume is attached to
/// another node.
pub(super) fn plan(
    node_name: &str,
    uses: &[Use],
    attached: &[Arc<VolumeAttachment>],
    elsewhere: impl Fn(&str) -> bool,
) -> Steps {
    let mut steps = Steps::default();
    let mut wanted = BTreeMap::new();
    for one in uses {
        let Some(csi) = one.volume.spec.as_ref().and_then(|spec| spec.csi.as_ref()) else {
            continue;
        };
        wanted.insert(name_of(&csi.volume_handle, &csi.driver, node_name), (one, csi));
    }
    for (name, (one, csi)) in &wanted {
        if attached.iter().any(|there| there.metadata.name.as_ref() == Some(name)) {
            continue;
        }
        let volume = one.volume.metadata.name.clone().unwrap_or_default();
        if is_exclusive(&one.volume) && elsewhere(&volume) {
            steps.blocked.push((one.pod.clone(), volume));
            continue;
        }
        steps.attach.push(VolumeAttachment {
            metadata: ObjectMeta { name: Some(name.clone()), ..ObjectMeta::default() },
            spec: VolumeAttachmentSpec {
                attacher: csi.driver.clone(),
                node_name: node_name.to_owned(),
                source: VolumeAttachmentSource {
                    persistent_volume_name: Some(volume),
                    ..VolumeAttachmentSource::default()
                },
            },
            status: None,
        });
    }
    let is_left = |one: &&Arc<VolumeAttachment>| {
        let name = one.metadata.name.as_deref().unwrap_or_default();
        // Leave alone attachments that others created under other names.
        let is_ours = name.strip_prefix("csi-").is_some_and(|hash| hash.len() == 64);
        is_ours && one.metadata.deletion_timestamp.is_none() && !wanted.contains_key(name)
    };
    steps.detach = attached.iter().filter(is_left).cloned().collect();
    steps
}

/// Whether an attachment that no pod has needed for `unused_for` may be deleted. Detaching a mounted
/// volume corrupts it, so the node must have unmounted it or be presumed dead. A node of which
/// nothing is known may have everything mounted.
pub(super) fn may_detach(node: Option<&Node>, attachment: &str, unused_for: Duration) -> bool {
    let Some(node) = node else { return unused_for >= UNMOUNT_WAIT_MAX };
    let node_name = node.metadata.name.as_deref().unwrap_or_default();
    let in_use = node.status.iter().flat_map(|status| status.volumes_in_use.iter().flatten());
    let mut in_use = in_use.filter_map(|name| name.strip_prefix(CSI_PREFIX)?.split_once('^'));
    !in_use.any(|(driver, handle)| name_of(handle, driver, node_name) == attachment)
        || nodes::is_out_of_service(node)
        || !nodes::is_ready(node) && unused_for >= UNMOUNT_WAIT_MAX
}

/// What a deleted Node counts as: not ready, with the mounts that it reported last.
pub(super) fn as_deleted(node: &Node) -> Node {
    let mut node = node.clone();
    node.status.get_or_insert_default().conditions = None;
    node
}

/// A volume's entry in a Node's `status.volumesAttached`.
pub(super) fn status_entry(volume: &PersistentVolume) -> Option<AttachedVolume> {
    let csi = volume.spec.as_ref()?.csi.as_ref()?;
    let name = format!("{CSI_PREFIX}{}^{}", csi.driver, csi.volume_handle);
    Some(AttachedVolume { name, device_path: String::new() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::from;

    fn use_of(volume: &str, mode: &str) -> Use {
        Use {
            volume: Arc::new(from(json!({"metadata": {"name": volume}, "spec": {
                "accessModes": [mode], "csi": {"driver": "d", "volumeHandle": volume}}}))),
            pod: Arc::new(PodView::default()),
        }
    }

    #[test]
    fn a_mounted_volume_is_detached_only_from_a_lost_node() {
        for (mounted, ready, taint, seconds, expected) in [
            ("other", "True", "x", 0, true),
            ("v", "True", "x", 9_999, false),
            ("v", "Unknown", "x", 359, false),
            ("v", "Unknown", "x", 360, true),
            ("v", "Unknown", "node.kubernetes.io/out-of-service", 0, true),
        ] {
            let node: Node = from(json!({"metadata": {"name": "a"},
                "spec": {"taints": [{"key": taint, "effect": "NoExecute"}]},
                "status": {"volumesInUse": [format!("kubernetes.io/csi/d^{mounted}")],
                           "conditions": [{"type": "Ready", "status": ready}]}}));
            let may =
                may_detach(Some(&node), &name_of("v", "d", "a"), Duration::from_secs(seconds));
            assert_eq!(may, expected, "{mounted} {ready} {taint} {seconds}");
        }
    }

    #[test]
    fn a_volume_is_attached_while_it_is_used_and_to_one_node_unless_it_may_be_more() {
        let used = [use_of("v", "ReadWriteOnce"), use_of("w", "ReadWriteMany")];
        let steps = plan("a", &used, &[], |_| false);
        assert_eq!((steps.attach.len(), steps.detach.len()), (2, 0));
        let attached: Vec<_> = steps.attach.into_iter().map(Arc::new).collect();
        let steps = plan("a", &used, &attached, |_| false);
        assert_eq!((steps.attach.len(), steps.detach.len()), (0, 0));
        let steps = plan("a", &used[..1], &attached, |_| false);
        assert_eq!(steps.detach[0].spec.source.persistent_volume_name.as_deref(), Some("w"));
        let steps = plan("a", &used, &[], |_| true);
        assert_eq!((steps.attach.len(), steps.blocked[0].1.as_str()), (1, "v"));
    }

    #[test]
    fn a_deleted_or_unknown_node_keeps_its_volumes_as_long_as_a_lost_one() {
        let deleted = as_deleted(&from(json!({"metadata": {"name": "a"},
            "status": {"volumesInUse": ["kubernetes.io/csi/d^v"],
                       "conditions": [{"type": "Ready", "status": "True"}]}})));
        for node in [Some(&deleted), None] {
            let may = |after| may_detach(node, &name_of("v", "d", "a"), Duration::from_secs(after));
            assert_eq!((may(359), may(360)), (false, true));
        }
        assert!(may_detach(Some(&deleted), &name_of("unmounted", "d", "a"), Duration::ZERO));
    }
}
