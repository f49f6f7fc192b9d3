"""Node objects, taints and node admission, on simulated nodes."""

import pytest

from harness import condition, conformance, container, eventually, lab, pod
from harness.lifecycle import check_lifecycle

TAINT = {"key": "example.com/evict", "effect": "NoExecute"}


@pytest.fixture(scope="module")
def api():
    with lab.hollow_cluster(3) as api:
        yield api


def tolerating(name, node, seconds):
    return pod(
        name, nodeName=node, tolerations=[{**TAINT, "operator": "Exists", "tolerationSeconds": seconds}]
    )


@conformance("should run through the lifecycle of a node")
def test_node_lifecycle(api):
    check_lifecycle(api.nodes, {"spec": {"unschedulable": True}})
    api.nodes.create({"metadata": {"name": "fake"}, "spec": {"unschedulable": True}})
    api.nodes.patch("fake", {"metadata": {"labels": {"step": "patched"}}}, "strategic")
    assert api.nodes.names(labelSelector="step=patched") == ["fake"]
    api.nodes.update("fake", lambda node: node["metadata"]["labels"].update(step="updated"))
    assert api.nodes.names(labelSelector="step=updated") == ["fake"]
    api.nodes.delete("fake")
    api.nodes.wait_gone("fake")


@conformance("evicts pods with minTolerationSeconds", "removing taint cancels eviction")
def test_no_execute_taints(api):
    pods = [("first", 0, 1), ("spared", 0, 18), ("second", 1, 11), ("third", 1, 21)]
    for name, node, seconds in pods:
        api.start(tolerating(name, f"hollow-{node}", seconds))
    deleted = (body["metadata"]["name"] for kind, body in api.pods.watch() if kind == "DELETED")
    for node in ("hollow-0", "hollow-1"):
        api.nodes.patch(node, {"spec": {"taints": [TAINT]}})
    assert next(deleted) == "first"
    api.nodes.patch("hollow-0", {"spec": {"taints": None}})
    assert [next(deleted), next(deleted)] == ["second", "third"]
    assert "deletionTimestamp" not in api.pods.get("spared")["metadata"]


def test_extended_resources_become_allocatable(api):
    api.nodes.patch("hollow-2/status", {"status": {"capacity": {"example.com/dongle": "2"}}})
    user = container(resources={"limits": {"example.com/dongle": "1"}})
    assert api.start(pod("dongle", user))["spec"]["nodeName"] == "hollow-2"


def test_node_rejects_a_host_port_in_use(api):
    listener = container(ports=[{"containerPort": 80, "hostPort": 8080}])
    api.start(pod("holder", listener, nodeName="hollow-2"))
    api.pods.create(pod("late", listener, nodeName="hollow-2"))
    assert (
        api.pods.wait("late", lambda p: p["status"]["phase"] == "Failed")["status"]["reason"] == "NodePorts"
    )


def test_resize_waits_for_room(api):
    def asking(cpu):
        return container(resources={"requests": {"cpu": cpu}})

    for name in ("grower", "neighbour"):
        api.start(pod(name, asking("15"), nodeName="hollow-2"))
    api.pods.patch("grower/resize", {"spec": {"containers": [asking("20")]}}, "strategic")
    pending = api.pods.wait("grower", lambda p: condition(p, "PodResizePending")["reason"] == "Deferred")
    assert pending["status"]["containerStatuses"][0]["allocatedResources"] == {"cpu": "15"}
    api.pods.delete("neighbour")
    grown = api.pods.wait(
        "grower", lambda p: p["status"]["containerStatuses"][0]["resources"]["requests"]["cpu"] == "20"
    )
    assert not [entry for entry in grown["status"]["conditions"] if "Resize" in entry["type"]]
    eventually(lambda: {"ResizeDeferred", "ResizeCompleted"} <= {e["reason"] for e in api.events.list()})
