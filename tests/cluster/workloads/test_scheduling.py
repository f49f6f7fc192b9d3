"""Filters, preemption and priorities of the default scheduler."""

import itertools

import pytest

from harness import ApiError, condition, conformance, container, pod
from harness.lab import run
from harness.lifecycle import check_lifecycle
from harness.workloads import (
    is_ready,
    label_node,
    name_of,
    nodes_of,
    unschedulable,
    wait_event,
    wait_pods,
    wait_status,
    workload,
)

HOST = "kubernetes.io/hostname"
FIRST = {"nodeSelector": {HOST: "hollow-0"}}


def needing(resource, amount):
    return container(resources={"limits": {resource: str(amount)}})


def priority(api, value):
    return name_of(api.priorityclasses.create({"metadata": {"name": f"p{value}"}, "value": value}))


@pytest.fixture
def widgets(api):
    """Gives the first node ten of a new extended resource; returns a builder of containers that use it."""
    resource = f"example.com/{api.namespace}"
    status = {"capacity": {resource: "10"}, "allocatable": {resource: "10"}}
    api.nodes.patch("hollow-0/status", {"status": status}, "strategic")
    return lambda amount: needing(resource, amount)


@conformance("validates resource limits of pods that are allowed to run")
def test_a_pod_waits_for_room(api):
    fillers = [api.start(pod(f"filler-{number}", needing("cpu", 20))) for number in range(3)]
    api.pods.create(pod("more", needing("cpu", 16)))
    assert unschedulable(api, "more").startswith("0/3 nodes are available: 3 Insufficient cpu.")
    assert wait_event(api, "more", "FailedScheduling")["type"] == "Warning"
    api.pods.delete("filler-1")
    node = fillers[1]["spec"]["nodeName"]
    assert (
        wait_event(api, "more", "Scheduled")["message"]
        == f"Successfully assigned {api.namespace}/more to {node}"
    )


@conformance("NodeSelector is respected if matching", "NodeSelector is respected if not matching")
def test_node_selector(api):
    api.pods.create(pod("picky", nodeSelector={"disk": "ssd"}))
    assert "3 node(s) didn't match Pod's node affinity/selector" in unschedulable(api, "picky")
    label_node(api, "hollow-2", disk="ssd")
    assert api.pods.wait_condition("picky", "Ready")["spec"]["nodeName"] == "hollow-2"


@conformance("conflict between pods with same hostPort and protocol but one using 0.0.0.0")
def test_the_wildcard_address_conflicts_with_any(api):
    def listener(name, **port):
        return pod(name, container(ports=[{"containerPort": 80, "hostPort": 8080, **port}]), **FIRST)

    api.start(listener("any"))
    api.start(listener("udp", protocol="UDP"))
    api.pods.create(listener("one", hostIP="100.64.0.1"))
    assert "1 node(s) didn't have free ports" in unschedulable(api, "one")


@conformance(
    "validates basic preemption works",
    "lower priority pod preemption by critical pod",
    "pod disruption condition is added to the preempted pod",
)
@pytest.mark.parametrize("critical", [False, True])
def test_the_least_important_pod_is_preempted(api, widgets, critical):
    api.start(
        pod(
            "low",
            widgets(4),
            metadata={"finalizers": ["example.com/keep"]},
            priorityClassName=priority(api, 1),
        )
    )
    api.start(pod("medium", widgets(4), priorityClassName=priority(api, 2)))
    scope = api.within("kube-system") if critical else api
    high = scope.start(
        pod("high", widgets(4), priorityClassName="system-cluster-critical" if critical else priority(api, 3))
    )
    victim = api.pods.get("low")
    assert victim["metadata"]["deletionTimestamp"]
    assert condition(victim, "DisruptionTarget")["reason"] == "PreemptionByScheduler"
    assert is_ready(api.pods.get("medium"))
    message = wait_event(api, "low", "Preempted")["message"]
    assert message == f"Preempted by pod {high['metadata']['uid']} on node hollow-0"
    api.pods.patch("low", {"metadata": {"finalizers": None}})
    api.pods.wait_gone("low")


@conformance("runs ReplicaSets to verify preemption running path")
def test_replacements_of_victims_do_not_take_the_room(api, widgets):
    watch = api.pods.watch()
    for level in (1, 2, 3):
        spec = {"containers": [widgets(level + 1)], "priorityClassName": priority(api, level)}
        api.replicasets.create(workload(f"level-{level}", spec))
        wait_pods(api, f"level-{level}", 1)
    api.start(pod("top", widgets(5), priorityClassName=priority(api, 4)))
    for level in (1, 2, 3):
        wait_status(api.replicasets, f"level-{level}", replicas=1, readyReplicas=int(level == 3))
        wait_pods(api, f"level-{level}", 1, lambda one: "deletionTimestamp" not in one["metadata"])
    api.pods.create(pod("end"))
    added = (name_of(body)[:7] for type, body in watch if type == "ADDED")
    assert sorted(iter(added.__next__, "end")) == [
        "level-1",
        "level-1",
        "level-2",
        "level-2",
        "level-3",
        "top",
    ]
    api.pods.delete("top")
    for level in (1, 2):
        wait_pods(api, f"level-{level}", 1)


@conformance("PriorityClass endpoints can be operated with different HTTP methods")
def test_priority_classes(api):
    classes, name = api.priorityclasses, priority(api, 7)
    for change in ({"value": 8}, {"preemptionPolicy": "Never"}):
        with pytest.raises(ApiError, match=" 422 "):
            classes.patch(name, change, "strategic")
        with pytest.raises(ApiError, match=" 422 "):
            classes.update(name, lambda body: body.update(change))
    assert classes.patch(name, {"description": "patched"})["description"] == "patched"
    assert classes.update(name, lambda body: body.update(description="put"))["description"] == "put"
    check_lifecycle(classes, {"value": 1})


def test_scheduling_gates(api):
    gated = api.pods.create(pod("gated", schedulingGates=[{"name": "example.com/quota"}]))
    assert condition(gated, "PodScheduled")["reason"] == "SchedulingGated"
    api.start(pod("later"))
    assert "nodeName" not in api.pods.get("gated")["spec"]
    api.pods.patch("gated", {"spec": {"schedulingGates": None}})
    api.pods.wait_condition("gated", "Ready")


def test_affinity_across_namespaces_follows_labels(api):
    other = api.new_namespace(labels={"tier": "data"})
    other.start(pod("db", metadata={"labels": {"role": "replica"}}, **FIRST))
    for name, kind, role in (("near", "podAffinity", "primary"), ("away", "podAntiAffinity", "replica")):
        term = {
            "topologyKey": HOST,
            "labelSelector": {"matchLabels": {"role": role}},
            "namespaceSelector": {"matchLabels": {"tier": "data"}},
        }
        api.pods.create(
            pod(name, affinity={kind: {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}, **FIRST)
        )
        assert "affinity rules" in unschedulable(api, name)
    other.pods.patch("db", {"metadata": {"labels": {"role": "primary"}}})
    for name in ("near", "away"):
        api.pods.wait_condition(name, "Ready")


def test_spreading_over_zones(api):
    for number, zone in enumerate("abb"):
        label_node(api, f"hollow-{number}", zone=zone)
    spread = {
        "topologyKey": "zone",
        "maxSkew": 1,
        "minDomains": 2,
        "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"app": "web"}},
    }
    api.replicasets.create(workload("web", {"topologySpreadConstraints": [spread]}, replicas=8))
    assert nodes_of(wait_pods(api, "web", 8)).count("hollow-0") == 4


def test_the_benchmark_leaves_an_existing_cluster_as_it_was(api):
    watch, before = api.within(None).pods.watch(labelSelector="app=bench"), api.nodes.names()
    flags = ["--nodes=2", "--pods=6", "--idle=100ms", "--warm-up=0s", f"--kubeconfig={api.kubeconfig}"]
    assert "extra pods: 0" in run("kijabi", "bench", "cluster", *flags)
    assert api.nodes.names() == before
    deleted = list(itertools.islice((body for type, body in watch if type == "DELETED"), 6))
    assert not set(nodes_of(deleted)) & set(before)
    api.namespaces.wait_gone(deleted[0]["metadata"]["namespace"])
