"""Files that administrators write, as Windows saves them, and what preflight says of a machine."""

from harness.private_node import NAME, empty_machine, init_refusal

STATIC_POD = "kind: Pod\nmetadata:\n  name: static\nspec:\n  containers: [{name: c, image: none}]\n"


def saved(text):
    return f"\ufeff{text}---\n".replace("\n", "\r\n").encode("utf-16-le")


def test_the_file_of_init(tmp_path):
    (tmp_path / "init.yaml").write_bytes(saved("node-name: Ünfit\n"))
    assert (
        '"ünfit" cannot be'
        in init_refusal(tmp_path / "data", "true", f"--config={tmp_path}/init.yaml").lower()
    )


def test_the_nodes_settings_and_static_pods(tmp_path):
    (tmp_path / "pod.yaml").write_bytes(saved(STATIC_POD))
    with empty_machine() as node:
        node.restart(text=saved(f"maxPods: 17\nstaticPodPath: {tmp_path}\n"))
        assert node.api.nodes.get(NAME)["status"]["capacity"]["pods"] == "17"
        node.api.pods.wait(f"static-{NAME}")


def test_a_kernel_without_the_memory_cgroup_is_refused(tmp_path):
    """A mount table without that controller stands in for such a kernel."""
    script = "mount -t tmpfs none /sys/fs/cgroup; echo cpu pids >/sys/fs/cgroup/cgroup.controllers"
    said = init_refusal(tmp_path, script, "--node-name=pi")
    assert "[ERROR SystemVerification]: missing required cgroups: memory; add cgroup_enable=memory" in said
