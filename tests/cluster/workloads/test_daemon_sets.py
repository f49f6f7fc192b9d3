"""DaemonSets and their ControllerRevisions."""

import json

import pytest

from harness import conformance, eventually
from harness.workloads import (
    GATED,
    images,
    label_node,
    name_of,
    nodes_of,
    set_template,
    uids,
    wait_pods,
    wait_status,
    workload,
)

NODES = ["hollow-0", "hollow-1", "hollow-2"]


def start(api, **spec):
    api.daemonsets.create(workload("agent", **spec))
    wait_status(api.daemonsets, "agent", desiredNumberScheduled=3, numberAvailable=3)
    return wait_pods(api, "agent", 3)


def revisions(api):
    return sorted(api.controllerrevisions.list(labelSelector="app=agent"), key=lambda one: one["revision"])


@conformance("should run and stop simple daemon", "should retry creating failed daemon pods")
def test_deleted_and_failed_pods_are_replaced(api):
    deleted, failed, _ = pods = start(api)
    assert nodes_of(pods) == NODES
    api.pods.delete(name_of(deleted))
    api.pods.update(f"{name_of(failed)}/status", lambda body: body["status"].update(phase="Failed"))
    api.pods.wait_gone(name_of(failed))
    after = wait_pods(api, "agent", 3)
    assert nodes_of(after) == NODES and len(uids(after) & uids(pods)) == 1


@conformance("should run and stop complex daemon")
def test_pods_follow_node_labels(api):
    api.daemonsets.create(workload("agent", {"nodeSelector": {"disk": "ssd"}}))
    wait_status(api.daemonsets, "agent", desiredNumberScheduled=0)
    label_node(api, "hollow-1", disk="ssd")
    assert nodes_of(wait_pods(api, "agent", 1)) == ["hollow-1"]
    label_node(api, "hollow-1", disk="nvme")
    wait_pods(api, "agent", 0)
    set_template(api.daemonsets, "agent", nodeSelector={"disk": "nvme"})
    assert nodes_of(wait_pods(api, "agent", 1)) == ["hollow-1"]


@conformance("should update pod when spec was updated and update strategy is RollingUpdate")
@pytest.mark.parametrize("surge", [0, 1])
def test_rolling_update(api, surge):
    start(api, updateStrategy={"rollingUpdate": {"maxSurge": surge, "maxUnavailable": 1 - surge}})
    changed = set_template(api.daemonsets, "agent", "new")
    for _, body in api.daemonsets.watch(resourceVersion=changed["metadata"]["resourceVersion"]):
        assert body["status"]["numberAvailable"] >= 2
        if body["status"].get("updatedNumberScheduled") == 3:
            break
    pods = wait_pods(api, "agent", 3, lambda one: images([one]) == ["new"])
    _, current = revisions(api)
    assert current["revision"] == 2
    assert len({one["metadata"]["labels"]["controller-revision-hash"] for one in [current, *pods]}) == 1


def test_revision_data_is_what_go_clients_compute(api):
    """They find the current revision by comparing bytes with their own encoding of the template."""
    start(api, pod={"containers": [{"name": "main", "image": "web:1"}]})
    patch = {"spec": {"template": api.daemonsets.get("agent")["spec"]["template"] | {"$patch": "replace"}}}
    expected = json.dumps(patch, sort_keys=True, separators=(",", ":")).encode()
    for accept in ("application/json", "application/vnd.kubernetes.protobuf"):
        assert (
            expected in api.request("GET", api.controllerrevisions.path(), headers={"Accept": accept}).content
        )


@conformance("should rollback without unnecessary restarts")
def test_rollback_keeps_pods_that_were_not_updated(api):
    before = start(api)
    set_template(api.daemonsets, "agent", **GATED)
    wait_status(api.daemonsets, "agent", updatedNumberScheduled=1, numberAvailable=2)
    set_template(api.daemonsets, "agent", readinessGates=None)
    wait_status(api.daemonsets, "agent", updatedNumberScheduled=3, numberAvailable=3)
    assert len(uids(before) & uids(wait_pods(api, "agent", 3))) == 2


@conformance("should manage the lifecycle of a ControllerRevision")
def test_revisions_that_a_client_writes_are_honored(api):
    start(api)
    resource = api.controllerrevisions
    (first,) = revisions(api)
    patched = resource.patch(name_of(first), {"metadata": {"labels": {"step": "patched"}}}, "strategic")
    assert patched["metadata"]["labels"]["step"] == "patched"
    labels = {"app": "agent", "controller-revision-hash": "copy"}
    metadata = {
        "name": "agent-copy",
        "labels": labels,
        "ownerReferences": first["metadata"]["ownerReferences"],
    }
    resource.create({"metadata": metadata, "data": first["data"], "revision": 2})
    assert len(revisions(api)) == 2
    resource.delete(name_of(first))
    resource.update("agent-copy", lambda body: body["metadata"]["labels"].update(step="updated"))
    assert [one["metadata"]["labels"]["step"] for one in revisions(api)] == ["updated"]
    set_template(api.daemonsets, "agent", "new")
    eventually(lambda: [one["revision"] for one in revisions(api)] == [2, 3])
    resource.delete_collection(labelSelector="step=updated")
    assert [one["revision"] for one in revisions(api)] == [3]
