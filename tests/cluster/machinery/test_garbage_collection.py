"""Cascading deletion by owner references."""

import pytest

from harness import conformance, eventually, pod
from harness.objects import UNSCHEDULED, named, replicated

RC = "ReplicationController"
PODS = 12


def populate(api, kind):
    owner = api.create(replicated(kind, "owner", PODS, **UNSCHEDULED))
    api.resource(kind).wait("owner", lambda found: found["status"]["replicas"] == PODS)
    return owner


def delete(api, owner, policy):
    options = {"propagationPolicy": policy, "preconditions": {"uid": owner["metadata"]["uid"]}}
    api.resource(owner["kind"]).delete(owner["metadata"]["name"], options)


def owned_by(owner, **flags):
    reference = {"apiVersion": owner["apiVersion"], "kind": owner["kind"], **flags}
    reference |= {key: owner["metadata"][key] for key in ("name", "uid")}
    return {"metadata": {"ownerReferences": [reference]}}


def owners(resource):
    return [[ref["name"] for ref in item["metadata"].get("ownerReferences", [])] for item in resource.list()]


def let_the_collector_catch_up(api):
    """Has it collect something that became garbage after everything before."""
    api.configmaps.create(named("marker-dependent"))
    api.configmaps.patch("marker-dependent", owned_by(api.configmaps.create(named("marker"))))
    api.configmaps.delete("marker")
    api.configmaps.wait_gone("marker-dependent")


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(RC, marks=conformance("should delete pods created by rc when not orphaning")),
        pytest.param("Deployment", marks=conformance("delete RS created by deployment when not orphaning")),
    ],
)
def test_background(api, kind):
    delete(api, populate(api, kind), "Background")
    eventually(lambda: not api.pods.list() and not api.replicasets.list())


@pytest.mark.parametrize(
    "kind, dependents, count",
    [
        pytest.param(
            RC, "pods", PODS, marks=conformance("orphan pods created by rc if delete options say so")
        ),
        pytest.param("Deployment", "replicasets", 1, marks=conformance("orphan RS created by deployment")),
    ],
)
def test_orphan(api, kind, dependents, count):
    owner, pods = populate(api, kind), api.pods.names()
    delete(api, owner, "Orphan")
    api.resource(kind).wait_gone("owner")
    let_the_collector_catch_up(api)
    assert owners(api.resource(dependents)) == [[]] * count
    assert api.pods.names() == pods


@conformance("should keep the rc around until all its pods are deleted if the deleteOptions says so")
def test_foreground(api):
    owner, held = populate(api, RC), api.pods.names()[0]
    api.pods.patch(held, {"metadata": {"finalizers": ["example.com/hold"]}})
    delete(api, owner, "Foreground")
    eventually(lambda: api.pods.names() == [held])
    let_the_collector_catch_up(api)
    assert api.resource(RC).get("owner")["metadata"]["finalizers"] == ["foregroundDeletion"]
    api.pods.patch(held, {"metadata": {"finalizers": None}})
    api.resource(RC).wait_gone("owner")
    assert api.pods.names() == []


@conformance("should not delete dependents that have both valid owner and owner that's waiting")
def test_a_second_owner_keeps_dependents(api):
    owner, second = populate(api, RC), api.create(replicated(RC, "second", 0))
    shared = api.pods.names()[::2]
    for name in shared:
        api.pods.patch(name, owned_by(second), "strategic")
    delete(api, owner, "Foreground")
    api.resource(RC).wait_gone("owner")
    assert api.pods.names() == shared
    assert owners(api.pods) == [["second"]] * len(shared)
    assert not any("deletionTimestamp" in item["metadata"] for item in api.pods.list())


@conformance("should not be blocked by dependency circle")
def test_cycle(api):
    pods = [api.pods.create(pod(name, **UNSCHEDULED)) for name in "abc"]
    for name, owner in zip("bca", pods):
        api.pods.patch(name, owned_by(owner, controller=True, blockOwnerDeletion=True), "strategic")
    delete(api, pods[0], "Foreground")
    eventually(lambda: not api.pods.list())


def test_a_repeated_deletion_writes_nothing(api):
    api.configmaps.create({"metadata": {"name": "held", "finalizers": ["example.com/hold"]}})
    first, second = (api.configmaps.delete("held")["metadata"]["resourceVersion"] for _ in range(2))
    api.configmaps.patch("held", {"metadata": {"finalizers": None}})
    assert first == second


def test_a_token_goes_with_its_service_account(api):
    api.serviceaccounts.create(named("robot"))
    metadata = {"name": "token", "annotations": {"kubernetes.io/service-account.name": "robot"}}
    api.secrets.create({"metadata": metadata, "type": "kubernetes.io/service-account-token"})
    api.secrets.wait("token", lambda it: it["data"]["token"])
    api.serviceaccounts.delete("robot")
    api.secrets.wait_gone("token")
