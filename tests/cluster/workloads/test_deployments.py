"""Rollouts of Deployments."""

from harness import condition, conformance, container, eventually
from harness.workloads import (
    NOWHERE,
    images,
    name_of,
    scale,
    set_template,
    wait_status,
    workload,
)

REVISION = "deployment.kubernetes.io/revision"


def sizes(api):
    """The replicas of each ReplicaSet, by its image."""
    return {images([one["spec"]["template"]])[0]: one["spec"]["replicas"] for one in api.replicasets.list()}


def complete(api, replicas):
    return wait_status(
        api.deployments, "web", replicas=replicas, updatedReplicas=replicas, availableReplicas=replicas
    )


def version(image, **spec):
    return {"containers": [container(image=image)], **spec}


def states(watch):
    """Yields all pods after each event."""
    pods = {}
    for type, body in watch:
        pods[name_of(body)] = body
        if type == "DELETED" or body["status"]["phase"] in ("Succeeded", "Failed"):
            del pods[name_of(body)]
        yield list(pods.values())


@conformance("RecreateDeployment should delete old pods")
def test_recreate_never_runs_two_versions(api):
    history = states(api.pods.watch())
    api.deployments.create(workload("web", replicas=2, strategy={"type": "Recreate"}))
    complete(api, 2)
    set_template(api.deployments, "web", "new")
    complete(api, 2)
    while (running := images(next(history))) != ["new", "new"]:
        assert len(set(running)) <= 1


@conformance("RollingUpdateDeployment should delete old pods", "deployment should delete old replica sets")
def test_rolling_update_of_an_adopted_replica_set(api):
    old = workload("web", version("old"), replicas=2)
    old["metadata"]["annotations"] = {REVISION: str(2**61)}
    api.replicasets.create(old)
    wait_status(api.replicasets, "web", availableReplicas=2)
    watch = api.deployments.watch()
    api.deployments.create(workload("web", version("new"), replicas=2))
    done = complete(api, 2)
    assert done["metadata"]["annotations"][REVISION] == str(2**61 + 1)
    assert sizes(api) == {"old": 0, "new": 2}
    while (status := next(watch)[1]["status"]) != done["status"]:
        assert not status or (status["availableReplicas"] >= 2 and status["replicas"] <= 3)
    api.deployments.patch("web", {"spec": {"revisionHistoryLimit": 0}})
    eventually(lambda: sizes(api) == {"new": 2})


@conformance("deployment should support rollover")
def test_rollover_abandons_a_stuck_version(api):
    api.deployments.create(workload("web", version("old"), minReadySeconds=1, progressDeadlineSeconds=2))
    complete(api, 1)
    set_template(api.deployments, "web", "stuck", **NOWHERE)
    stuck = api.deployments.wait_condition("web", "Progressing", "False")
    assert condition(stuck, "Progressing")["reason"] == "ProgressDeadlineExceeded"
    assert sizes(api) == {"old": 1, "stuck": 1}
    set_template(api.deployments, "web", "new", nodeSelector=None)
    assert complete(api, 1)["metadata"]["annotations"][REVISION] == "3"
    assert sizes(api) == {"old": 0, "stuck": 0, "new": 1}


@conformance("deployment should support proportional scaling")
def test_scaling_during_a_rollout_is_proportional(api):
    strategy = {"rollingUpdate": {"maxSurge": 3, "maxUnavailable": 2}}
    api.deployments.create(workload("web", version("old"), replicas=10, strategy=strategy))
    complete(api, 10)
    set_template(api.deployments, "web", "stuck", **NOWHERE)
    wait_status(api.deployments, "web", replicas=13, updatedReplicas=5, availableReplicas=8)
    scale(api.deployments, "web", 30)
    wait_status(api.deployments, "web", replicas=33)
    assert sizes(api) == {"old": 20, "stuck": 13}
