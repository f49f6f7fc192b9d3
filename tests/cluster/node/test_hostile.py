"""Pods that abuse their node. Each abuse is bounded, and a neighbour must not notice it."""

import contextlib
import itertools
import os
import socket

import pytest

from harness import condition, container, eventually, images, lab, pod
from harness.pods import container_status
from harness.private_node import NAME
from harness.storage import mounting
from harness.workloads import wait_event

SETTINGS = {"podPidsLimit": 100}


@pytest.fixture(autouse=True)
def neighbour(node):
    system = node.api.within("kube-system")
    if "neighbour" not in system.pods.names():
        system.serviceaccounts.wait("default")
        system.start(pod("neighbour", priorityClassName="system-cluster-critical"))
    yield
    assert node.api.within("kube-system").exec("neighbour", "echo alive | cat") == "alive\n"
    assert container_status(system.pods.get("neighbour"))["restartCount"] == 0
    assert condition(node.api.nodes.get(NAME), "Ready")["status"] == "True"


def wait_evicted(api, name):
    return api.pods.wait(name, lambda pod: pod["status"]["reason"] == "Evicted")


def test_forks_stop_at_the_pod_limit(solo):
    solo.pods.create(
        pod("p", container("(for i in $(seq 500); do sleep 600 & echo $i; done) 2>&1; exec sleep 600"))
    )
    eventually(lambda: "can't fork" in solo.logs("p"))
    assert 50 < len(solo.logs("p").splitlines()) <= 100


def test_memory_hog_is_killed(solo):
    hog = container(
        "sleep 1; exec dd if=/dev/zero of=/dev/null bs=200M count=1", resources={"limits": {"memory": "30Mi"}}
    )
    solo.pods.create(pod("p", hog, restartPolicy="Never"))
    solo.pods.wait("p", lambda p: container_status(p)["state"]["terminated"]["reason"] == "OOMKilled")
    eventually(lambda: "OOMKilled" in [event["reason"] for event in solo.events.list()])


def test_references_cannot_fill_the_agents_memory(solo):
    env = [{"name": f"V{n}", "value": f"$(V{n - 1})$(V{n - 1})"} for n in range(1, 27)]
    solo.pods.create(pod("p", container(env=[{"name": "V0", "value": "x"}, *env])))
    solo.pods.wait("p", lambda p: "is larger than" in container_status(p)["state"]["waiting"]["message"])


def test_ports_times_addresses_cannot_fill_the_agents_memory(solo):
    ports = [{"name": f"p{n}", "port": n} for n in range(1, 2001)]
    addresses = [f"198.18.{n // 250}.{n % 250}" for n in range(5000)]
    solo.services.create({"metadata": {"name": "wide"}, "spec": {"ports": ports, "externalIPs": addresses}})
    assert "need 10008000 entries" in wait_event(solo, "wide", "TooManyRules")["message"]


def test_peers_times_ports_cannot_hold_up_other_policies(solo):
    solo.start(pod("selected", metadata={"labels": {"app": "selected"}}))
    peers = [{"ipBlock": {"cidr": f"198.18.{n // 250}.{n % 250}/32"}} for n in range(3000)]
    rules = [{"from": peers, "ports": [{"port": n} for n in range(1, 3001)]}]
    spec = {"podSelector": {"matchLabels": {"app": "selected"}}, "ingress": rules}
    solo.networkpolicies.create({"metadata": {"name": "long"}, "spec": spec})
    assert "allow nothing" in wait_event(solo, "long", "TooManyRules")["message"]


def test_followed_logs_and_idle_peers_leave_the_node_server_to_others(node, solo):
    solo.start(pod("p", container("echo line; sleep 3600")))
    port = node.api.nodes.get(NAME)["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"]

    def follow():
        return solo.request("GET", solo.pods.path("p/log?follow=true"), False, stream=True)

    with contextlib.ExitStack() as stack:
        codes = [stack.enter_context(follow()).status_code for _ in range(260)]
        assert codes == [200] * 256 + [429] * 4
        for _ in range(300):
            stack.enter_context(socket.create_connection(("127.0.0.1", port)))
        system = node.api.within("kube-system")
        assert system.request("GET", system.pods.path("neighbour/log")).ok
    eventually(lambda: solo.logs("p") == "line\n")


def test_log_flood_is_rotated_away(node, solo, tmp_path):
    """KIJABI_LOG_FLOOD_MIB sets the least size; `-rP` shows the peak.

    The flood goes on until the logs have shrunk twice, so without rotation it passes the bound.
    """

    def measure():
        sizes.append(sum(file.stat().st_size for file in logs.iterdir()) >> 20)
        return sizes[-1]

    def is_decided():
        if measure() >= bound:
            return True
        return (tmp_path / "written").exists() and sum(b < a for a, b in itertools.pairwise(sizes)) >= 2

    total, bound, sizes = int(os.environ.get("KIJABI_LOG_FLOOD_MIB", 200)), 3000, []
    script = f"""
        dd if=/dev/zero bs=1M count={total}; touch /node/written
        for i in $(seq {bound}); do [ -e /node/stop ] && break; dd if=/dev/zero bs=1M count=10; done
        touch /node/done; while sleep 1; do echo alive; done
    """
    solo.start(mounting("p", {"node": {"hostPath": {"path": str(tmp_path)}}}, script))
    [logs] = node.agent.glob(f"log/pods/{solo.namespace}_*/main")
    try:
        eventually(is_decided, timeout=300)
    finally:
        (tmp_path / "stop").touch()
    print(f"{total} MiB of logs or more took at most {max(sizes)} MiB of disk")
    assert max(sizes) < bound
    eventually(lambda: (tmp_path / "done").exists() and measure() <= 60)
    eventually(lambda: solo.logs("p", tailLines=1) == "alive\n")


def test_disk_fillers_are_evicted(node, solo):
    fill = "dd if=/dev/zero of=/tmp/file bs=1M count=20; sleep 600"
    volumes = [{"name": "v", "emptyDir": {"sizeLimit": "5Mi"}}]
    solo.pods.create(
        pod("volume", container(fill, volumeMounts=[{"name": "v", "mountPath": "/tmp"}]), volumes=volumes)
    )
    solo.pods.create(pod("rootfs", container(fill, resources={"limits": {"ephemeral-storage": "5Mi"}})))
    sidecar = container(
        fill, "side", restartPolicy="Always", resources={"limits": {"ephemeral-storage": "5Mi"}}
    )
    roomy = container(resources={"limits": {"ephemeral-storage": "100Mi"}})
    solo.pods.create(pod("sidecar", roomy, initContainers=[sidecar]))
    evicted = wait_evicted(solo, "volume")
    assert 'EmptyDir volume "v" exceeds the limit' in evicted["status"]["message"]
    assert not (node.directory / "kubelet/pods" / evicted["metadata"]["uid"]).exists()
    assert "ephemeral local storage" in wait_evicted(solo, "rootfs")["status"]["message"]
    assert "Container side exceeded its local" in wait_evicted(solo, "sidecar")["status"]["message"]


def test_sockets_of_the_node_are_out_of_reach(node, solo):
    runtime = node.agent / "containerd/c.sock"
    link = container(
        f"! grep c.sock /proc/net/unix && ln -s {runtime} /v/s",
        "link",
        volumeMounts=[{"name": "v", "mountPath": "/v"}],
    )
    thief = container(volumeMounts=[{"name": "v", "mountPath": "/s", "subPath": "s"}])
    solo.pods.create(pod("p", thief, initContainers=[link], volumes=[{"name": "v", "emptyDir": {}}]))
    solo.pods.wait("p", lambda p: "not within volume" in container_status(p)["state"]["waiting"]["message"])


def test_sockets_of_a_neighbour_are_out_of_reach(node, solo):
    def ask(name, address):
        return solo.exec(name, f"socat -u {address} - 2>&1", check=False)

    images.load(node.agent, "socat:1", images.program("socat"))
    tools = {"image": "socat:1", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}
    volumes = [{"name": "v", "emptyDir": {}}]
    serve = (
        "for at in ABSTRACT-LISTEN:db UNIX-LISTEN:/v/db; do socat $at,fork SYSTEM:'echo secret' & done; wait"
    )
    uid = solo.start(pod("owner", container(serve, **tools), volumes=volumes))["metadata"]["uid"]
    solo.start(pod("thief", container(**tools), volumes=volumes))
    for address in ("ABSTRACT-CONNECT:db", "UNIX-CONNECT:/v/db"):
        eventually(lambda: ask("owner", address) == "secret\n")
    [on_node] = (node.directory / "kubelet/pods" / uid).rglob("db")

    assert "Connection refused" in ask("thief", "ABSTRACT-CONNECT:db")
    for path in ("/v/db", on_node):
        assert "No such file" in solo.exec("thief", f"! stat {path} 2>&1")
    assert solo.exec("thief", "ls /proc/*/root/v/db; grep db$ /proc/*/net/unix", check=False) == ""

    # A link to the socket, which the node would follow if it mounted the subPath blindly.
    link = container(f"ln -s {on_node} /v/s", "link", **tools)
    main = container(volumeMounts=[{"name": "v", "mountPath": "/s", "subPath": "s"}])
    solo.pods.create(pod("linker", main, initContainers=[link], volumes=volumes))
    solo.pods.wait(
        "linker", lambda p: "not within volume" in container_status(p)["state"]["waiting"]["message"]
    )


def test_absurd_limits_do_not_stop_the_agent(solo):
    greedy = container(resources={"limits": {"cpu": "9P", "memory": "7Ei"}})
    solo.pods.create(pod("p", greedy, greedy | {"name": "other"}, nodeName=NAME))
    solo.pods.wait("p", lambda p: p["status"]["reason"] == "OutOfcpu")


@pytest.mark.parametrize(
    "signal, pressure, resource",
    [
        ("pid.available", "PIDPressure", "pids"),
        ("nodefs.available", "DiskPressure", "ephemeral-storage"),
        ("memory.available", "MemoryPressure", "memory"),
    ],
)
def test_node_pressure_evicts_all_but_critical_pods(node, solo, signal, pressure, resource):
    node.restart()
    solo.start(pod("p", nodeName=NAME))
    node.restart(evictionHard={signal: "99.999%"})
    evicted = wait_evicted(solo, "p")
    assert f"The node was low on resource: {resource}." in evicted["status"]["message"]
    assert condition(evicted, "DisruptionTarget")["reason"] == "TerminationByKubelet"
    assert condition(evicted, "DisruptionTarget")["observedGeneration"] == 1
    solo.nodes.wait_condition(NAME, pressure)
    metrics = solo.request("GET", f"/api/v1/nodes/{NAME}/proxy/metrics").text
    # This threshold leaves pods no allocatable memory either, so both signals for memory are crossed.
    metrics = metrics.replace("allocatableMemory.", "memory.")
    assert f'kubelet_evictions{{eviction_signal="{signal}"}} 1\n' in metrics
    solo.pods.create(pod("late", nodeName=NAME))
    rejected = solo.pods.wait("late", lambda it: it["status"]["reason"] == "Evicted")["status"]
    assert rejected["message"] == f"Pod was rejected: The node had condition: [{pressure}]. "
    solo.pods.create(pod("critical", nodeName=NAME, priorityClassName="system-node-critical"))
    solo.pods.wait("critical", lambda it: it["status"]["containerStatuses"])


@pytest.mark.parametrize(
    "settings",
    [
        {"imageGCHighThresholdPercent": 1, "imageGCLowThresholdPercent": 0},
        {"imageGCHighThresholdPercent": 100, "evictionHard": {"nodefs.available": "99.999%"}},
    ],
    ids=["threshold", "pressure"],
)
def test_a_full_disk_removes_unused_images(node, settings):
    def ctr(*arguments):
        return lab.run("ctr", "-a", node.agent / "containerd/c.sock", "-n", "k8s.io", "images", *arguments)

    # Only an image with a digest reference counts as pulled; imported ones are kept.
    node.import_image("unused:1")
    [digest] = [line.split()[2] for line in ctr("list").splitlines() if "unused:1" in line]
    ctr("tag", "docker.io/library/unused:1", f"docker.io/library/unused@{digest}")
    node.restart(**settings)
    eventually(lambda: "unused" not in ctr("list"))
    assert "busybox:1" in ctr("list")


def test_disk_pressure_cancels_pulls(node, solo):
    node.restart()
    with socket.create_server(("127.0.0.1", 0)) as silent_registry:
        puller = container(image=f"127.0.0.1:{silent_registry.getsockname()[1]}/endless:1")
        # Two, since one may be evicted before its pull begins.
        for name in "ab":
            solo.pods.create(pod(name, puller, nodeName=NAME))
            solo.pods.wait(name, lambda it: it["status"]["containerStatuses"])
        node.restart(evictionHard={"nodefs.available": "99.999%"})
        eventually(lambda: any("low on disk space" in event["message"] for event in solo.events.list()))
