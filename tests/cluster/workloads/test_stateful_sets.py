"""Order, partitions and claims of StatefulSets."""

from harness import conformance, container, eventually, pod
from harness.lab import WORKERS
from harness.workloads import (
    GATE,
    GATED,
    images,
    is_ready,
    name_of,
    owners,
    scale,
    set_healthy,
    set_template,
    wait_pods,
    wait_status,
    workload,
)


def order(watch, wanted, count):
    names = (name_of(body) for type, body in watch if type == wanted)
    return [next(names) for _ in range(count)]


def running(api):
    return [name_of(one) for one in api.pods.list() if "deletionTimestamp" not in one["metadata"]]


@conformance("Scaling should happen in predictable order")
def test_ordered_scaling_halts_at_an_unhealthy_pod(api):
    sets, watch = api.statefulsets, api.pods.watch()
    sets.create(workload("db", GATED, replicas=1))
    set_healthy(api, "db-0", False)
    scale(sets, "db", 3)
    wait_status(sets, "db")
    assert running(api) == ["db-0"]
    for ordinal in range(3):
        set_healthy(api, f"db-{ordinal}")
    assert order(watch, "ADDED", 3) == ["db-0", "db-1", "db-2"]
    for ordinal in range(3):
        set_healthy(api, f"db-{ordinal}", False)
    wait_status(sets, "db", readyReplicas=0)
    scale(sets, "db", 0)
    wait_status(sets, "db")
    assert len(running(api)) == 3
    set_healthy(api, "db-0")
    api.pods.patch("db-1/status", {"status": {"conditions": [{"type": GATE, "status": "True"}]}}, "strategic")
    assert order(watch, "DELETED", 3) == ["db-2", "db-1", "db-0"]


@conformance("Burst scaling should run to completion")
def test_parallel_scaling_ignores_unhealthy_pods(api):
    api.statefulsets.create(workload("db", GATED, podManagementPolicy="Parallel"))
    for replicas in (1, 3, 0):
        scale(api.statefulsets, "db", replicas)
        wait_pods(api, "db", replicas, lambda one: not is_ready(one))


@conformance("should perform rolling updates and roll backs")
def test_rolling_update_and_rollback(api):
    sets = api.statefulsets
    sets.create(workload("db", replicas=3))
    history = [wait_status(sets, "db", readyReplicas=3)["status"]["currentRevision"]]
    for image in ("new", "busybox:1"):
        watch = api.pods.watch(resourceVersion=api.pods.get("")["metadata"]["resourceVersion"])
        set_template(sets, "db", image)
        history.append(wait_status(sets, "db")["status"]["updateRevision"])
        steps = ((type, name_of(body)) for type, body in watch if type != "MODIFIED")
        for name in ("db-2", "db-1", "db-0"):
            assert [next(steps), next(steps)] == [("DELETED", name), ("ADDED", name)]
        wait_status(sets, "db", currentRevision=history[-1], readyReplicas=3)
        pods = api.pods.list(labelSelector=f"controller-revision-hash={history[-1]}")
        assert images(pods) == [image] * 3
    assert history[0] == history[2] != history[1]
    assert len(api.controllerrevisions.list()) == 2


@conformance("should perform canary updates and phased rolling updates")
def test_partition(api):
    sets = api.statefulsets
    sets.create(workload("db", replicas=3, updateStrategy={"rollingUpdate": {"partition": 3}}))
    wait_status(sets, "db", readyReplicas=3)
    set_template(sets, "db", "new")
    for partition in (3, 2, 1, 0):
        sets.patch("db", {"spec": {"updateStrategy": {"rollingUpdate": {"partition": partition}}}})
        status = wait_status(sets, "db", updatedReplicas=3 - partition, readyReplicas=3)["status"]
        assert (status["currentRevision"] == status["updateRevision"]) == (partition == 0)
        if partition == 2:
            api.pods.delete_collection()
        assert images(wait_pods(api, "db", 3)) == ["busybox:1"] * partition + ["new"] * (3 - partition)


@conformance("Should recreate evicted statefulset")
def test_a_pod_that_its_node_rejects_is_recreated(real):
    main = container(ports=[{"containerPort": 80, "hostPort": 21919}])
    real.start(pod("holder", main, nodeName=WORKERS[0]))
    watch = real.pods.watch(labelSelector="app=db")
    real.statefulsets.create(workload("db", {"containers": [main], "nodeName": WORKERS[0]}))
    assert next(body for type, body in watch if type == "DELETED")["status"]["phase"] == "Failed"
    real.pods.delete("holder")
    wait_pods(real, "db", 1)


def test_claims_follow_the_retention_policy(api):
    claims = api.persistentvolumeclaims
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "storageClassName": "",
        "resources": {"requests": {"storage": "1Mi"}},
    }
    api.statefulsets.create(
        workload(
            "db",
            replicas=2,
            ordinals={"start": 5},
            podManagementPolicy="Parallel",
            volumeClaimTemplates=[{"metadata": {"name": "data"}, "spec": spec}],
            persistentVolumeClaimRetentionPolicy={"whenScaled": "Delete", "whenDeleted": "Delete"},
        )
    )
    eventually(lambda: [owners(claim) for claim in claims.list()] == [["db"], ["db"]])
    assert api.pods.wait("db-5")["metadata"]["generateName"] == "db-"
    deleted = claims.get("data-db-5")["metadata"]["uid"]
    claims.delete("data-db-5")
    claims.wait("data-db-5", lambda claim: claim["metadata"]["uid"] != deleted and owners(claim))
    scale(api.statefulsets, "db", 1)
    eventually(lambda: claims.names() == ["data-db-5"])
    api.statefulsets.delete("db")
    claims.wait_gone("data-db-5")
