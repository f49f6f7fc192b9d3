"""The runtime's programs are replaced under a running node, as by a package manager."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from harness import condition, container, eventually, lab, pod
from harness.pods import container_status
from harness.private_node import NAME, private_node
from harness.workloads import wait_event

CONTAINERD = ["containerd", "containerd-shim-runc-v2", "ctr"]
INSTALLED = {it: shutil.which(it, path=f"{os.environ['PATH']}:/usr/sbin") for it in [*CONTAINERD, "runc"]}


def install(programs, name, source):
    shutil.copy(source, programs / "new")
    (programs / "new").replace(programs / name)


def install_broken(programs, name):
    (programs / "broken").write_text(f"#!/bin/sh\necho {name} is damaged >&2\nexit 1\n")
    (programs / "broken").chmod(0o755)
    (programs / "broken").replace(programs / name)


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("bin")
    for name, source in INSTALLED.items():
        install(folder, name, source)
    yield folder
    shutil.rmtree(folder)


@pytest.fixture(scope="module")
def node(programs):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(programs), prepend=os.pathsep)
        with private_node() as node:
            yield node


def containerd_pid(node):
    return (node.agent / "containerd/pid").read_text().strip()


def status(node):
    command = [*node.enter, "kijabi", "status", f"--data-dir={node.agent.parent}"]
    return subprocess.run(command, capture_output=True, text=True)


def conditions(api):
    return {it["type"]: it["status"] for it in api.nodes.get(NAME)["status"]["conditions"]}


def check_untouched(api, name):
    assert container_status(api.pods.get(name))["restartCount"] == 0
    assert api.exec(name, "echo alive") == "alive\n"


def test_a_node_that_cannot_start_pods_is_not_healthy(node, solo, programs):
    solo.start(pod("old"))
    pid = containerd_pid(node)
    eventually(lambda: status(node).returncode == 0, pause=1)
    for name in ("containerd", "runc"):
        install_broken(programs, name)
    try:
        solo.nodes.wait_condition(NAME, "SandboxFailure")
        said = status(node)
        assert said.returncode == 1 and f"pods cannot start on {NAME}: " in said.stdout
        assert conditions(solo)["Ready"] == "True"
        assert containerd_pid(node) == pid, "a working containerd is not stopped for a broken one"
    finally:
        for name in ("containerd", "runc"):
            install(programs, name, INSTALLED[name])
    eventually(lambda: "SandboxFailure" not in conditions(solo))
    # The same version in a new file may be a rebuild with security fixes.
    eventually(lambda: containerd_pid(node) not in (pid, ""))
    eventually(lambda: status(node).returncode == 0, pause=1)
    solo.start(pod("new"))
    check_untouched(solo, "old")


def test_the_condition_outlasts_the_agent_but_not_the_fault(node, solo, programs):
    install_broken(programs, "runc")
    try:
        first = condition(solo.nodes.wait_condition(NAME, "SandboxFailure"), "SandboxFailure")
        node.restart()
        # Each attempt has another sandbox ID in its message.
        earlier = condition(node.api.nodes.get(NAME), "SandboxFailure")["message"]
        later = node.api.nodes.wait(NAME, lambda it: condition(it, "SandboxFailure")["message"] != earlier)
        assert condition(later, "SandboxFailure")["lastTransitionTime"] == first["lastTransitionTime"]
    finally:
        install(programs, "runc", INSTALLED["runc"])
    eventually(lambda: "SandboxFailure" not in conditions(node.api))


def test_a_node_that_starts_with_a_broken_runtime_says_so(node, solo, programs):
    node.process.terminate()
    node.process.wait()
    install_broken(programs, "runc")
    try:
        node.restart()
        node.api.nodes.wait_condition(NAME, "SandboxFailure")
    finally:
        install(programs, "runc", INSTALLED["runc"])
    eventually(lambda: "SandboxFailure" not in conditions(node.api))


def test_a_broken_pod_does_not_make_its_node_unhealthy(node, solo):
    def canaries():
        log = (node.agent / "containerd/containerd.log").read_text().splitlines()
        return sum("kijabi-canary" in it and "returns sandbox id" in it for it in log)

    before = canaries()
    sysctl = {"name": "net.ipv4.ip_local_port_range", "value": "nonsense"}
    solo.pods.create(pod("p", securityContext={"sysctls": [sysctl]}))
    wait_event(solo, "p", "FailedCreatePodSandBox")
    eventually(lambda: canaries() > before, pause=0.5)
    assert "SandboxFailure" not in conditions(solo)
    ctr = ["ctr", "-a", node.agent / "containerd/c.sock", "-n", "k8s.io", "containers", "list", "-q"]
    eventually(lambda: not lab.run(*ctr, 'labels."io.kubernetes.pod.name"==kijabi-canary'), pause=0.5)


def test_pods_outlive_an_upgrade_to_containerd_2(node, solo, programs):
    newer = subprocess.check_output(lab.ROOT / "scripts/runtime.sh", text=True).strip()
    if not newer:
        pytest.skip("this machine's own containerd is of version 2")
    solo.start(pod("old"))
    for name in INSTALLED:
        install(programs, name, Path(newer, name))
    solo.nodes.wait(NAME, lambda it: "://2." in it["status"]["nodeInfo"]["containerRuntimeVersion"])
    solo.nodes.wait(NAME, lambda it: it["status"]["features"]["supplementalGroupsPolicy"])
    assert solo.run(pod("new", container("echo alive"))) == "alive\n"
    check_untouched(solo, "old")
    solo.pods.delete("old")
    solo.pods.wait_gone("old")
