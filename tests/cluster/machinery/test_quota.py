"""ResourceQuota: usage follows objects, and admission enforces the limits."""

import pytest

from harness import conformance, container, crds, eventually, pod
from harness.lifecycle import check_lifecycle
from harness.objects import UNSCHEDULED, named, rejected, replicated


def assert_used(api, used, name="quota"):
    return api.resourcequotas.wait(name, lambda quota: quota["status"]["used"] == used)


def limit(api, hard, name="quota", used=None, **spec):
    """Creates a quota and returns its first usage: zero, except for `used`."""
    api.resourcequotas.create(named(name, spec={"hard": hard, **spec}))
    used = dict.fromkeys(hard, "0") | (used or {})
    assert assert_used(api, used, name)["status"]["hard"] == hard
    return used


@conformance(
    "ensure its status is promptly calculated",
    "capture the life of a configMap",
    "capture the life of a secret",
    "capture the life of a replica set",
    "capture the life of a replication controller",
)
def test_object_counts(api):
    objects = {
        "configmaps": named("x", apiVersion="v1", kind="ConfigMap"),
        "secrets": named("x", apiVersion="v1", kind="Secret"),
        "count/replicasets.apps": replicated("ReplicaSet", "x", 0),
        "replicationcontrollers": replicated("ReplicationController", "x", 0),
    }
    others = ["resourcequotas", "persistentvolumeclaims", "fast.storageclass.storage.k8s.io/requests.storage"]
    idle = limit(
        api, dict.fromkeys([*objects, *others], "2"), used={"resourcequotas": "1", "configmaps": "1"}
    )
    used = dict(idle)
    for name, manifest in objects.items():
        api.create(manifest)
        used[name] = str(int(used[name]) + 1)
        assert_used(api, used)
    for manifest in objects.values():
        api.resource(manifest["kind"]).delete("x")
    assert_used(api, idle)


@conformance("capture the life of a service")
def test_services(api):
    def create(type):
        api.services.create(named(type.lower(), spec={"type": type, "ports": [{"port": 80}]}))

    idle = limit(api, {"services": "5", "services.nodeports": "1", "services.loadbalancers": "1"})
    create("ClusterIP")
    create("NodePort")
    with rejected(403, "exceeded quota", "services.nodeports=1"):
        create("LoadBalancer")
    assert_used(api, idle | {"services": "2", "services.nodeports": "1"})
    api.services.delete_collection()
    assert_used(api, idle)


@conformance("capture the life of a pod")
def test_pods(api):
    hard = {
        "pods": "5",
        "cpu": "1",
        "memory": "500Mi",
        "ephemeral-storage": "50Gi",
        "requests.a.io/fpga": "3",
    }
    idle = limit(api, hard)

    def create(name, fpgas, **requests):
        resources = {"requests": requests, "limits": {"a.io/fpga": fpgas}}
        api.pods.create(pod(name, container(resources=resources), **UNSCHEDULED))

    requests = {"cpu": "500m", "memory": "252Mi", "ephemeral-storage": "30Gi"}
    create("fits", "2", **requests)
    with rejected(403, "exceeded quota", "cpu=600m"):
        create("greedy", "0", cpu="600m", memory="1Mi")
    with rejected(403, "exceeded quota", "requests.a.io/fpga=2"):
        create("greedy", "2", cpu="1m", memory="1Mi")
    with rejected(422):
        api.pods.update(
            "fits", lambda p: p["spec"]["containers"][0]["resources"]["requests"].update(cpu="1m")
        )
    assert_used(api, requests | {"pods": "1", "requests.a.io/fpga": "2"})
    api.pods.delete("fits")
    assert_used(api, idle)


SIZED = container(
    resources={"requests": {"cpu": "500m", "memory": "2Mi"}, "limits": {"cpu": "1", "memory": "4Mi"}}
)
USAGE = {
    "pods": "1",
    "requests.cpu": "500m",
    "requests.memory": "2Mi",
    "limits.cpu": "1",
    "limits.memory": "4Mi",
}


@pytest.mark.parametrize(
    "scope, inside, usage",
    [
        pytest.param(
            "BestEffort", {}, {"pods": "1"}, marks=conformance("ResourceQuota with best effort scope")
        ),
        pytest.param(
            "Terminating",
            {"containers": [SIZED], "activeDeadlineSeconds": 600},
            USAGE,
            marks=conformance("ResourceQuota with terminating scopes"),
        ),
    ],
)
def test_scopes(api, scope, inside, usage):
    idle = limit(api, usage, "in", scopes=[scope])
    limit(api, usage, "out", scopes=[f"Not{scope}"])
    for charged, other, spec in [("in", "out", inside), ("out", "in", {"containers": [SIZED]})]:
        api.pods.create(pod("p", **spec, **UNSCHEDULED))
        assert_used(api, usage, charged)
        assert api.resourcequotas.get(other)["status"]["used"] == idle
        api.pods.delete("p")
        assert_used(api, idle, charged)


SMALL, LARGE = {"hard": {"cpu": "1", "memory": "500Mi"}}, {"hard": {"cpu": "2", "memory": "1Gi"}}


@conformance("should manage the lifecycle of a ResourceQuota", "able to update and delete ResourceQuota")
def test_lifecycle(api):
    quotas = api.resourcequotas
    check_lifecycle(quotas, {"spec": SMALL})
    quotas.create(named("q", spec=SMALL))
    assert quotas.replace("q", named("q", spec=LARGE))["spec"] == quotas.get("q")["spec"] == LARGE
    assert quotas.patch("q", {"spec": SMALL}, "strategic")["spec"] == SMALL
    quotas.delete("q")
    with rejected(404):
        quotas.get("q")


@conformance("should apply changes to a resourcequota status")
def test_status_returns_to_the_spec(api):
    quotas = api.resourcequotas
    quotas.create(named("q", spec=SMALL))
    assert quotas.update("q/status", lambda quota: quota.update(status=SMALL))["status"] == SMALL
    quotas.patch("q", {"spec": LARGE}, "strategic")
    quotas.patch("q/status", {"status": LARGE}, "strategic")
    assert quotas.get("q/status")["status"]["hard"] == LARGE["hard"]
    patched = quotas.patch("q/status", {"status": SMALL, "spec": SMALL}, "strategic")
    assert (patched["spec"], patched["status"]["hard"]) == (LARGE, SMALL["hard"])
    quotas.wait("q", lambda quota: quota["status"]["hard"] == LARGE["hard"])


def test_a_definition_that_returns_with_another_kind_is_still_counted(api):
    (boats,) = crds.install(api, definition := crds.definition(api))
    name = f"count/{crds.name_of(boats)}"
    limit(api, {name: "2"})
    api.customresourcedefinitions.delete(crds.name_of(boats))
    eventually(lambda: crds.name_of(boats) not in api.customresourcedefinitions.names())
    definition["spec"]["names"]["kind"] = "Ship"
    (ships,) = crds.install(api, definition)
    for ship in "ab":
        eventually(lambda ship=ship: ships.create(named(ship)))
    ships.delete("a")
    assert_used(api, {name: "1"})
    # A charge that is not seen ends too, so only a new count brings this one back.
    api.resourcequotas.patch("quota/status", {"status": {"used": {name: "0"}}})
    assert_used(api, {name: "1"})


def test_what_an_object_still_holds_is_charged(api):
    """The amounts are those of Kubernetes 1.34."""
    limit(api, {"requests.cpu": "4", "requests.storage": "10Gi"})

    def asking(cpu):
        return {"name": "main", "resources": {"requests": {"cpu": cpu}}}

    def report(cpu):
        status = asking(cpu) | {"image": "a", "imageID": "", "ready": True, "restartCount": 0}
        api.pods.patch("a/status", {"status": {"containerStatuses": [status]}})

    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    api.persistentvolumeclaims.create(named("a", spec=spec | {"storageClassName": ""}))
    held = {"status": {"allocatedResources": {"storage": "9Gi"}}}
    api.persistentvolumeclaims.patch("a/status", held)
    api.pods.create(named("a", spec={"containers": [asking("4") | {"image": "a"}], **UNSCHEDULED}))
    report("4")
    api.pods.patch("a/resize", {"spec": {"containers": [asking("1")]}}, "strategic")
    report("3")
    assert_used(api, {"requests.cpu": "3", "requests.storage": "9Gi"})
    report("1")
    assert_used(api, {"requests.cpu": "1", "requests.storage": "9Gi"})
