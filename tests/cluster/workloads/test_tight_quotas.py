"""Workloads under quotas that have less room than they want."""

import time

import pytest

from harness import eventually, pod
from harness.objects import UNSCHEDULED, named, rejected
from harness.wait import SLOWNESS
from harness.workloads import job, set_template, wait_pods, wait_status, workload

CLAIM = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
EPHEMERAL = [{"name": "data", "ephemeral": {"volumeClaimTemplate": {"spec": CLAIM}}}]
OWNERS = {
    "ReplicaSet": ("pods", workload("web")),
    "ReplicationController": ("pods", workload("web", selector={"app": "web"})),
    "StatefulSet": ("pods", workload("web")),
    "DaemonSet": ("pods", workload("web")),
    "Job": ("pods", job("web")),
    "StatefulSet of a claim": (
        "persistentvolumeclaims",
        workload("web", volumeClaimTemplates=[named("data", spec=CLAIM)]),
    ),
    "Pod of a claim": ("persistentvolumeclaims", pod("web", volumes=EPHEMERAL)),
}


def limit(api, **hard):
    api.resourcequotas.create(named("q", spec={"hard": hard}))
    api.resourcequotas.wait("q", lambda quota: len(quota["status"]["used"]) == len(hard))


def refusals(api, name="web"):
    events = api.events.list(fieldSelector=f"involvedObject.name={name}")
    return sum(it.get("count", 1) for it in events if "exceeded quota" in it["message"])


def lengthen_backoff(api, owners):
    """Each change is a sync, and each refused one doubles the backoff. It records one or two events."""

    def poke():
        owners.patch("web", {"metadata": {"annotations": {"poked": str(time.monotonic())}}})
        return refusals(api) >= 24

    eventually(poke)


@pytest.mark.parametrize(
    "owner, room",
    [(owner, "freed") for owner in OWNERS] + [("ReplicaSet", "raised"), ("ReplicaSet", "deleted")],
)
def test_a_refused_owner_is_woken_when_there_is_room(api, owner, room):
    plural, manifest = OWNERS[owner]
    limited, owners = getattr(api, plural), api.resource(owner.split()[0])
    limit(api, **{plural: "1"})
    limited.create(pod("first", **UNSCHEDULED) if plural == "pods" else named("first", spec=CLAIM))
    owners.create(manifest)
    lengthen_backoff(api, owners)
    if room == "freed":
        limited.delete("first")
    elif room == "raised":
        api.resourcequotas.patch("q", {"spec": {"hard": {plural: "2"}}})
    else:
        api.resourcequotas.delete("q")
    eventually(lambda: set(limited.names()) - {"first"}, timeout=8 * SLOWNESS)


@pytest.mark.parametrize("replicas, room", [(10, 1), (20, 2)])
def test_a_rollout_with_less_room_than_its_surge_takes_under_a_minute(api, replicas, room):
    limit(api, pods=str(replicas + room))
    graceful = {"terminationGracePeriodSeconds": 30}
    api.deployments.create(workload("web", graceful, replicas=replicas, minReadySeconds=2))
    wait_status(api.deployments, "web", availableReplicas=replicas)
    set_template(api.deployments, "web", image="next")

    def is_done(deployment):
        status = deployment["status"]
        counts = {status[it] for it in ("replicas", "updatedReplicas", "availableReplicas")}
        return status["observedGeneration"] == 2 and counts == {replicas}

    api.deployments.wait("web", is_done, timeout=60)
    wait_pods(api, "web", replicas)


def test_a_terminating_pod_of_a_silent_node_is_charged_only_for_a_while(api):
    api.nodes.create(named(api.namespace))
    try:
        limit(api, pods="1")
        api.pods.create(pod("stuck", nodeName=api.namespace))
        api.pods.delete("stuck", gracePeriodSeconds=3)
        with rejected(403, "exceeded quota"):
            api.pods.create(pod("early", **UNSCHEDULED))
        api.resourcequotas.wait("q", lambda quota: quota["status"]["used"] == {"pods": "0"})
        api.pods.delete("stuck", gracePeriodSeconds=0)
    finally:
        api.nodes.delete(api.namespace)


def test_the_charge_of_a_failed_create_expires(api):
    limit(api, pods="2")
    api.pods.create(pod("once", **UNSCHEDULED))
    with rejected(409):
        api.pods.create(pod("once", **UNSCHEDULED))
    api.resourcequotas.wait("q", lambda quota: quota["status"]["used"] == {"pods": "1"})
