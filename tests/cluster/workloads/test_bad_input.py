"""Hostile and unlucky input: no storm of writes, a clear condition or event, nothing orphaned."""

from harness import condition, pod
from harness.lab import hollow_cluster
from harness.workloads import (
    NOWHERE,
    job,
    name_of,
    set_template,
    uids,
    wait_event,
    wait_pods,
    wait_status,
    workload,
)
from tools import large_job


def test_overlapping_selectors_do_not_fight(api):
    watch = api.pods.watch()
    kinds = (api.replicasets, api.replicasets, api.statefulsets)
    for number, resource in enumerate(kinds):
        resource.create(workload("web", replicas=2) | {"metadata": {"name": f"owner{number}"}})
    for number, resource in enumerate(kinds):
        wait_status(resource, f"owner{number}", replicas=2, readyReplicas=2)
    api.pods.create(pod("end"))
    changes = (name_of(body) for type, body in watch if type != "MODIFIED")
    assert len(list(iter(changes.__next__, "end"))) == 6


def test_two_owners_race_for_an_orphan(api):
    for name in "ab":
        api.replicasets.create(workload("web") | {"metadata": {"name": name}})
    before = wait_pods(api, "web", 2)
    api.pods.create(pod("orphan", metadata={"labels": {"app": "web"}}, **NOWHERE))
    api.pods.wait_gone("orphan")
    assert uids(wait_pods(api, "web", 2)) == uids(before)


def test_a_fight_with_another_controller_is_throttled(api):
    """The taint manager deletes each pod that the ReplicaSet pins to a tainted node."""
    api.nodes.create(
        {"metadata": {"name": "off"}, "spec": {"taints": [{"key": "off", "effect": "NoExecute"}]}}
    )
    api.replicasets.create(
        workload("web", {"nodeName": "off", "terminationGracePeriodSeconds": 0}, replicas=5)
    )
    wait_event(api, "web", "ReplacementThrottled")
    set_template(api.replicasets, "web", nodeName=None)
    wait_pods(api, "web", 5)


def test_an_owner_that_is_recreated_at_once_gets_its_pods(api):
    for _ in range(5):
        api.replicasets.create(workload("web", NOWHERE, replicas=10))
        api.replicasets.delete("web")
    api.replicasets.create(workload("web", replicas=2))
    wait_pods(api, "web", 2)


def test_a_huge_job_stops_at_its_quota_and_leaves_nothing(api):
    api.resourcequotas.create({"metadata": {"name": "few"}, "spec": {"hard": {"pods": "20"}}})
    api.resourcequotas.wait("few", lambda quota: quota["status"]["used"])
    api.jobs.create(job("huge", completions=100_000, parallelism=100_000, completionMode="Indexed"))
    assert "exceeded quota" in wait_event(api, "huge", "FailedCreate")["message"]
    api.jobs.wait("huge", lambda one: one["status"]["active"] == 20)
    api.jobs.delete("huge", {"propagationPolicy": "Foreground"})
    api.jobs.wait_gone("huge")
    wait_pods(api, "huge", 0)


def test_a_job_larger_than_the_cluster_runs_each_pod_once():
    with hollow_cluster(1, "--ingress-ports=none") as api:
        large_job.run(api, 120)


def test_an_autoscaler_without_metrics_says_so_and_keeps_the_replicas(api):
    api.deployments.create(workload("web", replicas=3))
    target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}
    autoscalers = api.horizontalpodautoscalers
    autoscalers.create({"metadata": {"name": "web"}, "spec": {"scaleTargetRef": target, "maxReplicas": 9}})
    inactive = autoscalers.wait_condition("web", "ScalingActive", "False")
    assert condition(inactive, "ScalingActive")["reason"] == "FailedGetResourceMetric"
    wait_event(api, "web", "FailedGetResourceMetric")
    assert api.deployments.get("web")["spec"]["replicas"] == 3


def report(api, node, ready):
    api.nodes.patch(f"{node}/status", {"status": {"conditions": [{"type": "Ready", "status": str(ready)}]}})


def add_node(api, name, zone, ready=True):
    """A Node without an agent: the test reports for it."""
    metadata = {"name": name, "labels": {"topology.kubernetes.io/zone": zone}}
    api.nodes.create({"metadata": metadata})
    if ready:
        report(api, name, True)


def effects(node):
    return {taint["effect"] for taint in node["spec"].get("taints", [])}


def test_a_flapping_node_keeps_its_pods_until_it_is_out_of_service(api):
    add_node(api, "flaps", "a")
    api.pods.create(pod("one", nodeName="flaps"))
    for ready in (False, True) * 3 + (False,):
        report(api, "flaps", ready)
        api.nodes.wait(
            "flaps", lambda node: effects(node) == (set() if ready else {"NoSchedule", "NoExecute"})
        )
    assert "deletionTimestamp" not in api.pods.get("one")["metadata"]
    taint = {"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}
    api.nodes.update("flaps", lambda node: node["spec"]["taints"].append(taint))
    api.pods.wait_gone("one")


def test_a_small_zone_that_is_mostly_down_evicts_nothing(api):
    for number in range(4):
        add_node(api, f"b{number}", "b", ready=number < 2)
    api.nodes.wait("b1", lambda node: not effects(node))
    report(api, "b1", False)
    assert effects(api.nodes.wait("b1", effects)) == {"NoSchedule"}
    report(api, "b2", True)
    api.nodes.wait("b1", lambda node: "NoExecute" in effects(node))


def test_nodes_get_a_cache_ttl(api):
    api.nodes.wait(
        "hollow-0", lambda node: node["metadata"]["annotations"]["node.alpha.kubernetes.io/ttl"] == "0"
    )
