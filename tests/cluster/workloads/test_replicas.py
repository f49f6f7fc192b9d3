"""What ReplicationControllers, ReplicaSets and the other workload kinds have in common."""

import pytest

from harness import condition, conformance, eventually, pod
from harness.lifecycle import check_lifecycle
from harness.workloads import (
    images,
    name_of,
    owners,
    scale,
    set_template,
    wait_pods,
    wait_status,
    workload,
)


def case(kind, *names):
    return pytest.param(kind, marks=conformance(*names))


def manifest(kind, name, replicas=1, pod=None):
    spec = {"selector": {"app": name}} if kind == "ReplicationController" else {}
    return workload(name, pod, **spec, **({} if kind == "DaemonSet" else {"replicas": replicas}))


@pytest.mark.parametrize(
    "kind",
    [
        case(
            "Deployment", "should run the lifecycle of a Deployment", "validate Deployment Status endpoints"
        ),
        case(
            "ReplicaSet",
            "list and delete a collection of ReplicaSets",
            "validate Replicaset Status endpoints",
        ),
        case("ReplicationController", "should test the lifecycle of a ReplicationController"),
        case("StatefulSet", "delete a collection of StatefulSets", "validate Statefulset Status endpoints"),
        case("DaemonSet", "delete a collection of DaemonSets", "verify changes to a daemon set status"),
    ],
)
def test_verbs_and_status(api, kind):
    resource = api.resource(kind)
    ready = "numberReady" if kind == "DaemonSet" else "readyReplicas"
    resource.create(manifest(kind, "web", 3))
    version = wait_status(resource, "web", **{ready: 3})["metadata"]["resourceVersion"]
    changes = (body["status"] for _, body in resource.watch(resourceVersion=version))

    updated, patched = ({"type": type, "status": "True", "reason": "Test"} for type in ("Updated", "Patched"))
    resource.update("web/status", lambda body: body["status"].setdefault("conditions", []).append(updated))
    assert condition(resource.get("web/status"), "Updated")["reason"] == "Test"
    resource.patch("web/status", {"status": {"conditions": [patched]}})
    assert condition(resource.get("web/status"), "Patched")["reason"] == "Test"
    for type in ("Updated", "Patched"):
        assert type in (entry["type"] for status in changes for entry in status.get("conditions", []))
    available = "numberAvailable" if kind == "DaemonSet" else "availableReplicas"
    resource.patch("web/status", {"status": {ready: 0, available: 0}})
    assert any(not status.get(ready) for status in changes)
    wait_status(resource, "web", **{ready: 3})

    assert images([set_template(resource, "web", "busybox:2")["spec"]["template"]]) == ["busybox:2"]
    if kind != "DaemonSet":
        scale(resource, "web", 2)
        wait_status(resource, "web", replicas=2, readyReplicas=2)
    resource.delete("web", {"propagationPolicy": "Background"})
    wait_pods(api, "web", 0)
    check_lifecycle(resource, manifest(kind, "a"), manifest(kind, "b"))


@pytest.mark.parametrize(
    "kind",
    [
        case("Deployment", "Deployment should have a working scale subresource"),
        case("ReplicaSet", "Replicaset should have a working scale subresource", "Replace and Patch tests"),
        case("ReplicationController", "should get and update a ReplicationController scale"),
        case("StatefulSet", "StatefulSet functionality should have a working scale subresource"),
    ],
)
def test_scale(api, kind):
    resource = api.resource(kind)
    resource.create(manifest(kind, "web"))
    wait_status(resource, "web", readyReplicas=1)
    current = resource.get("web/scale")
    assert (current["spec"], current["status"]) == ({"replicas": 1}, {"replicas": 1, "selector": "app=web"})
    del current["metadata"]["resourceVersion"]
    assert resource.replace("web/scale", current | {"spec": {"replicas": 2}})["spec"] == {"replicas": 2}
    assert wait_status(resource, "web", readyReplicas=2)["spec"]["replicas"] == 2
    # What Go makes of a Scale with only its replicas set.
    resource.patch(
        "web/scale", {"metadata": {}, "spec": {"replicas": 4}, "status": {"replicas": 0}}, "strategic"
    )
    wait_pods(api, "web", 4)
    resource.patch("web", {"spec": {"replicas": 3}}, "strategic")
    wait_status(resource, "web", replicas=3, availableReplicas=3)


@pytest.mark.parametrize(
    "kind",
    [
        case("ReplicaSet", "ReplicaSet should adopt matching pods on creation and release"),
        case(
            "ReplicationController",
            "ReplicationController should adopt matching",
            "ReplicationController should release no longer",
        ),
    ],
)
def test_adoption_and_release(api, kind):
    api.start(pod("stray", metadata={"labels": {"app": "web"}}))
    api.resource(kind).create(manifest(kind, "web"))
    api.pods.wait("stray", lambda found: owners(found) == ["web"])
    assert api.pods.names() == ["stray"]
    api.pods.patch("stray", {"metadata": {"labels": {"app": "other"}}})
    api.pods.wait("stray", lambda found: not owners(found))
    wait_pods(api, "web", 1)


@pytest.mark.parametrize(
    "kind",
    [case(kind, f"{kind} should serve a basic image") for kind in ("ReplicaSet", "ReplicationController")],
)
def test_each_replica_serves(real, kind):
    app = kind.lower()
    server = {"name": "main", "image": "web:1", "ports": [{"containerPort": 80}]}
    real.resource(kind).create(manifest(kind, app, 2, {"containers": [server]}))
    for name in map(name_of, wait_pods(real, app, 2)):
        assert eventually(lambda: real.request("GET", real.pods.path(f"{name}/proxy/"))).text.strip() == name


@conformance("should surface a failure condition on a common issue like exceeded quota")
def test_exceeded_quota_is_a_condition(api):
    controllers = api.replicationcontrollers
    api.resourcequotas.create({"metadata": {"name": "two"}, "spec": {"hard": {"pods": "2"}}})
    api.resourcequotas.wait("two", lambda quota: quota["status"]["used"])
    controllers.create(manifest("ReplicationController", "web", 3))
    failure = condition(controllers.wait_condition("web", "ReplicaFailure"), "ReplicaFailure")
    assert failure["reason"] == "FailedCreate" and "exceeded quota: two" in failure["message"]
    scale(controllers, "web", 2)
    wait_status(controllers, "web", replicas=2, conditions=0)
