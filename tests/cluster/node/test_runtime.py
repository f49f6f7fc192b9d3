"""Features that need containerd 2 and runc 1.2. `test_host.py` checks that older ones refuse them."""

import os
import subprocess

import pytest

from harness import container, images, lab, pod
from harness.pods import container_status
from harness.private_node import NAME, private_node

MOUNT = {"name": "v", "mountPath": "/v"}


@pytest.fixture(scope="module")
def node():
    """A private node with the programs of `scripts/runtime.sh` first in PATH."""
    with pytest.MonkeyPatch.context() as patch:
        if folder := subprocess.check_output(lab.ROOT / "scripts/runtime.sh", text=True).strip():
            patch.setenv("PATH", folder, prepend=os.pathsep)
        elif os.environ.get("KIJABI_RUNTIME_SUITE") == "none":
            pytest.skip("needs containerd 2, and KIJABI_RUNTIME_SUITE is none")
        with private_node() as node:
            yield node


def test_node_reports_the_features(solo):
    handlers = {h.get("name", ""): h["features"] for h in solo.nodes.get(NAME)["status"]["runtimeHandlers"]}
    assert handlers[""] == {"recursiveReadOnlyMounts": True, "userNamespaces": True}


def test_logs_exec_and_image_volume(node, solo):
    images.load(node.agent, "model:1", {"data": b"weights"})
    main = container("cat /v/data; echo", volumeMounts=[MOUNT])
    volumes = [{"name": "v", "image": {"reference": "model:1"}}]
    assert solo.run(pod("logs", main, volumes=volumes)) == "weights\n"
    solo.start(pod("exec", container(volumeMounts=[MOUNT]), volumes=volumes))
    assert solo.exec("exec", "cat /v/data") == "weights"
    assert "Read-only" in solo.exec("exec", "touch /v/file 2>&1", check=False)


def test_each_user_namespace_has_its_own_ids(node, solo):
    def first_host_id(name):
        volumes = [{"name": "v", "emptyDir": {}}]
        solo.start(pod(name, container(volumeMounts=[MOUNT]), hostUsers=False, volumes=volumes))
        files = "/v/file /bin/busybox /var/run/secrets/*/*/token /etc/hosts"
        assert solo.exec(name, f"touch /v/file && stat -Lc %u {files}").split() == ["0"] * 4
        inside, outside, count = map(int, solo.exec(name, "cat /proc/self/uid_map").split())
        assert (inside, count) == (0, 65536)
        return outside

    first = first_host_id("a")
    node.restart()
    low, high = sorted([first, first_host_id("b")])
    assert low >= 65536 and high >= low + 65536


@pytest.mark.parametrize(
    ("mode", "writable"), [("Enabled", False), ("IfPossible", False), ("Disabled", True)]
)
def test_recursive_read_only_mount(solo, mode, writable):
    main = container(volumeMounts=[MOUNT | {"readOnly": True, "recursiveReadOnly": mode}])
    started = solo.start(pod("p", main, volumes=[{"name": "v", "hostPath": {"path": "/dev"}}]))
    # /dev/shm is a mount of its own.
    said = solo.exec("p", "file=$(mktemp -p /v/shm 2>&1) && rm $file && echo written || echo $file")
    assert ("written" if writable else "Read-only") in said
    reported = MOUNT | {"readOnly": True, "recursiveReadOnly": "Disabled" if writable else "Enabled"}
    assert reported in container_status(started)["volumeMounts"]


def test_strict_supplemental_groups_ignore_the_image(node, solo):
    images.load(node.agent, "groups:1", {"etc/group": b"nobody:x:65534:\nextra:x:50:nobody\n"})

    def groups(policy):
        context = {"runAsUser": 65534, "supplementalGroups": [60], "supplementalGroupsPolicy": policy}
        main = container("id -G", image="groups:1")
        return set(solo.run(pod(policy.lower(), main, securityContext=context)).split())

    assert groups("Merge") == {"65534", "50", "60"}
    assert groups("Strict") == {"65534", "60"}
