//! Cgroup paths under the cgroupfs and systemd drivers. A path that ends in `.slice` is systemd's.

const SLICE: &str = ".slice";

/// The node's cgroup under the systemd driver, from that under cgroupfs.
pub(crate) fn as_slice(node: &str) -> String {
    // In a slice's name, a dash separates the levels.
    format!("{}{SLICE}", node.replace('-', "_"))
}

/// The systemd unit that a cgroup is, if it is a slice.
pub(crate) fn unit(group: &str) -> Option<&str> {
    group.rsplit('/').next().filter(|name| name.ends_with(SLICE))
}

/// The cgroup of this name below `parent`; `parent` itself for an empty name.
pub(crate) fn child(parent: &str, name: &str) -> String {
    match unit(parent).and_then(|unit| unit.strip_suffix(SLICE)) {
        _ if name.is_empty() => parent.to_owned(),
        Some(stem) => format!("{parent}/{stem}-{}{SLICE}", name.replace('-', "_")),
        None => format!("{parent}/{name}"),
    }
}

/// The cgroup of a pod. Guaranteed pods have an empty `class`.
pub(crate) fn of_pod(node: &str, class: &str, uid: &str) -> String {
    child(&child(node, class), &format!("pod{uid}"))
}

/// Where containerd and CRI-O put a container of the pod.
pub(crate) fn of_container(pod: &str, id: &str) -> [String; 2] {
    match unit(pod) {
        Some(_) => ["cri-containerd", "crio"].map(|runtime| format!("{pod}/{runtime}-{id}.scope")),
        None => [format!("{pod}/{id}"), format!("{pod}/crio-{id}")],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_has_its_parents_in_its_name() {
        assert_eq!(of_pod("/k-1", "burstable", "a-b"), "/k-1/burstable/poda-b");
        let node = as_slice("/k-1");
        assert_eq!(of_pod(&node, "", "a-b"), "/k_1.slice/k_1-poda_b.slice");
        let pod = of_pod(&node, "burstable", "a-b");
        assert_eq!(pod, "/k_1.slice/k_1-burstable.slice/k_1-burstable-poda_b.slice");
        assert_eq!((unit(&pod), unit("/k-1/poda")), (Some("k_1-burstable-poda_b.slice"), None));
    }
}
