"""PodDisruptionBudgets and LimitRanges."""

from datetime import UTC, datetime

import pytest

from harness import ApiError, condition, conformance, container, eventually, pod
from harness.lifecycle import check_lifecycle
from harness.workloads import (
    evict,
    job,
    name_of,
    wait_pods,
    wait_status,
    workload,
)


def budget(name, **spec):
    return {"metadata": {"name": name}, "spec": {"selector": {"matchLabels": {"app": "web"}}, **spec}}


@conformance("should create a PodDisruptionBudget", "list and delete a collection of PodDisruptionBudgets")
def test_budget_verbs(api):
    other = api.new_namespace()
    other.poddisruptionbudgets.create(budget("elsewhere", minAvailable="1%"))
    check_lifecycle(api.poddisruptionbudgets, budget("a", minAvailable="1%"), budget("b", minAvailable=2))
    assert api.within(None).poddisruptionbudgets.names() == ["elsewhere"]


@conformance(
    "should block an eviction until the PDB is updated", "should observe PodDisruptionBudget status updated"
)
def test_a_budget_blocks_evictions(api):
    budgets = api.poddisruptionbudgets
    api.replicasets.create(workload("web", replicas=3))
    budgets.create(budget("web", minAvailable=3))

    def blocked():
        name = name_of(wait_pods(api, "web", 3)[0])
        wait_status(budgets, "web", currentHealthy=3, expectedPods=3, disruptionsAllowed=0)
        with pytest.raises(ApiError) as refused:
            evict(api, name)
        assert refused.value.code == 429
        assert refused.value.status["details"]["causes"][0]["reason"] == "DisruptionBudget"
        return name

    name = blocked()
    budgets.update("web", lambda body: body["spec"].update(minAvailable=2))
    wait_status(budgets, "web", desiredHealthy=2, disruptionsAllowed=1)
    evict(api, name)
    api.pods.wait_gone(name)
    budgets.patch("web", {"spec": {"minAvailable": None, "maxUnavailable": 0}})
    name = blocked()
    budgets.delete("web")
    evict(api, name)


@conformance("should update/patch PodDisruptionBudget status")
def test_budget_status(api):
    budgets = api.poddisruptionbudgets
    api.start(pod("one", metadata={"labels": {"app": "web"}}))
    budgets.create(budget("web", minAvailable=1))
    wait_status(budgets, "web", currentHealthy=1)
    disrupted = {"one": datetime.now(UTC).strftime("%FT%TZ")}
    budgets.update("web/status", lambda body: body["status"].update(disruptedPods=disrupted))
    wait_status(budgets, "web/status", currentHealthy=0, disruptedPods=disrupted)
    budgets.patch("web/status", {"status": {"disruptedPods": None}})
    wait_status(budgets, "web/status", currentHealthy=1, disruptedPods=0)


def test_a_relative_budget_needs_an_owner_with_a_scale(api):
    api.jobs.create(job("web"))
    wait_pods(api, "web", 1)
    api.poddisruptionbudgets.create(budget("web", maxUnavailable=1))
    why = "jobs.batch does not implement the scale subresource"
    api.poddisruptionbudgets.wait("web", lambda one: condition(one, "DisruptionAllowed")["message"] == why)


def amounts(size):
    return {"cpu": f"{size}m", "memory": f"{size}Mi", "ephemeral-storage": f"{size}Gi"}


def limit_range(least=50, most=500):
    limits = {"min": least, "max": most, "default": 400, "defaultRequest": 100}
    limit = {"type": "Container"} | {key: amounts(size) for key, size in limits.items()}
    return {"metadata": {"name": "limits", "labels": {"kind": "test"}}, "spec": {"limits": [limit]}}


@conformance("should create a LimitRange with defaults")
def test_a_limit_range_defaults_and_bounds_pods(api):
    def admit(name, **resources):
        return api.pods.create(pod(name, container(resources=resources)))["spec"]["containers"][0][
            "resources"
        ]

    assert api.limitranges.create(limit_range())["spec"] == limit_range()["spec"]
    assert admit("bare") == {"requests": amounts(100), "limits": amounts(400)}
    assert admit("partial", requests={"memory": "150Mi"}, limits={"cpu": "300m"}) == {
        "requests": amounts(100) | {"cpu": "300m", "memory": "150Mi"},
        "limits": amounts(400) | {"cpu": "300m"},
    }
    with pytest.raises(ApiError, match="minimum cpu usage per Container is 50m"):
        admit("small", requests=amounts(10))
    api.limitranges.replace("limits", limit_range(least=5))
    admit("small", requests=amounts(10))
    with pytest.raises(ApiError, match="maximum cpu usage per Container is 500m"):
        admit("large", limits=amounts(600))
    api.limitranges.delete("limits")
    eventually(lambda: admit("large", limits=amounts(600)))


@conformance("should list, patch and delete a LimitRange by collection")
def test_limit_range_collections(api):
    other, everywhere = api.new_namespace(), api.within(None).limitranges
    for scope in (api, other):
        scope.limitranges.create(limit_range())
    assert len(everywhere.list(labelSelector="kind=test")) == 2
    assert (
        api.limitranges.patch("limits", limit_range(least=7), "strategic")["spec"]
        == limit_range(least=7)["spec"]
    )
    api.limitranges.delete_collection(labelSelector="kind=test")
    assert [one["metadata"]["namespace"] for one in everywhere.list()] == [other.namespace]
