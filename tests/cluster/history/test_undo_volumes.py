"""`kijabi undo` keeps the data of claims: with real containers, and with static volumes on simulated nodes."""

import pytest

from harness import container, crds, eventually
from harness.commands import has, pki_of
from harness.objects import named
from harness.storage import claim, persistent_volume
from harness.workloads import owners, wait_pods, workload

POLICY = "persistentVolumeReclaimPolicy"
CLAIM = "data-db-0"


def database(api, retention, **spec):
    main = container(volumeMounts=[{"name": "data", "mountPath": "/data"}])
    storage = {
        "volumeClaimTemplates": [claim("data", **spec)],
        "persistentVolumeClaimRetentionPolicy": retention,
    }
    api.statefulsets.create(workload("db", {"containers": [main]}, replicas=1, **storage))
    wait_pods(api, "db", 1)


def static_volume(api, policy="Retain", suffix=""):
    """A volume of a class that is named after the namespace."""
    spec = {"hostPath": {"path": "/nowhere"}, "storageClassName": api.namespace, POLICY: policy}
    api.persistentvolumes.create(persistent_volume(api.namespace + suffix, **spec))
    return api.namespace + suffix


def volume_of(api, name=CLAIM):
    return api.persistentvolumeclaims.wait(name, lambda it: it["status"]["phase"] == "Bound")["spec"][
        "volumeName"
    ]


def test_a_database_outlives_the_deletion_of_its_claim_and_of_its_namespace(api, sh):
    database(api, {"whenDeleted": "Delete"})
    volume = volume_of(api)
    api.exec("db-0", "echo orders >/data/table")
    try:
        api.persistentvolumeclaims.delete(CLAIM)
        has(sh(f"kijabi why pvc/{CLAIM}"), "before you delete pods", "kijabi undo")
        assert "Delete the pods" not in has(sh.fails(f"kijabi undo pvc/{CLAIM} --dry-run"), "not safe yet")
        assert api.persistentvolumes.get(volume)["spec"][POLICY] == "Delete"
        has(sh.fails(f"kijabi undo pvc/{CLAIM} -y"), f"{volume} set to Retain", "Delete the pods")
        api.persistentvolumeclaims.wait(CLAIM, lambda it: it["status"]["phase"] == "Lost")
        api.exec("db-0", "echo more >>/data/table")
        api.pods.delete("db-0")
        wait_pods(api, "db", 1)
        assert api.exec("db-0", "cat /data/table").split() == ["orders", "more"]
        has(sh(f"kijabi undo pvc/{CLAIM} -y"), "nothing differs")

        api.namespaces.delete(api.namespace)
        api.namespaces.wait_gone(api.namespace)
        has(sh(f"kijabi undo ns/{api.namespace} -y"), f"{CLAIM} gets its old volume")
        wait_pods(api, "db", 1)
        assert api.exec("db-0", "cat /data/table").split() == ["orders", "more"]
    finally:
        api.persistentvolumes.patch(volume, {"spec": {POLICY: "Delete"}})


@pytest.mark.parametrize("accident", ["delete sts/db", "scale sts/db --replicas=0"])
def test_a_stateful_set_comes_back_on_its_retained_volume(hollow, sh, accident):
    volume = static_volume(hollow)
    database(hollow, {"whenDeleted": "Delete", "whenScaled": "Delete"}, storageClassName=hollow.namespace)
    hollow.persistentvolumeclaims.wait(CLAIM, owners)
    static_volume(hollow, suffix="-empty")
    sh(f"kubectl {accident}")
    hollow.persistentvolumeclaims.wait_gone(CLAIM)
    sh("kijabi undo sts/db -y")
    assert volume_of(hollow) == volume
    if "scale" in accident:
        has(sh("kijabi undo sts/db -y"), "could delete volume data: spec.replicas")
        assert hollow.statefulsets.get("db")["spec"]["replicas"] == 1


def test_a_hanging_namespace_and_an_operators_claim(hollow, sh):
    volume = static_volume(hollow, "Delete")
    (boats,) = crds.install(hollow, crds.definition(hollow))
    uid = boats.create(named("ark"))["metadata"]["uid"]
    owner = {"apiVersion": boats.api_version, "kind": "Boat", "name": "ark", "uid": uid, "controller": True}
    held = claim(CLAIM, storageClassName=hollow.namespace)
    held["metadata"] |= {"ownerReferences": [owner], "finalizers": ["example.com/hold"]}
    hollow.persistentvolumeclaims.create(held)
    assert volume_of(hollow) == volume
    hollow.namespaces.delete(hollow.namespace)
    hollow.persistentvolumeclaims.wait(CLAIM, lambda it: it["metadata"]["deletionTimestamp"])
    has(
        sh.fails(f"kijabi undo ns/{hollow.namespace} --dry-run"),
        "lose finalizer example.com/hold",
        "not safe yet",
    )
    text = sh(f"kijabi undo ns/{hollow.namespace} -y")
    has(text, f"{volume} set to Retain", f"{CLAIM} released", f"{CLAIM} created", "boat/ark created")
    assert "example.com/hold" in hollow.persistentvolumeclaims.get(CLAIM)["metadata"]["finalizers"]
    has(sh(f"kijabi undo pv/{volume} -y"), "could delete volume data")
    assert hollow.persistentvolumes.get(volume)["spec"][POLICY] == "Retain"
    assert volume_of(hollow) == volume
    (owner,) = hollow.persistentvolumeclaims.get(CLAIM)["metadata"]["ownerReferences"]
    assert owner["uid"] == boats.get("ark")["metadata"]["uid"]


def test_a_user_who_may_not_touch_volumes_loses_none(hollow, sh):
    volume = static_volume(hollow)
    database(hollow, {}, storageClassName=hollow.namespace)
    static_volume(hollow, suffix="-empty")
    sh("kubectl create rolebinding alice --clusterrole=edit --user=alice")
    alice = sh.as_user("alice", pki_of(hollow))
    eventually(lambda: alice(f"kubectl delete pvc {CLAIM} --wait=false"))
    has(alice.fails(f"kijabi undo pvc/{CLAIM} -y"), "Keep its pods", "Retain")
    hollow.statefulsets.delete("db")
    hollow.persistentvolumeclaims.wait_gone(CLAIM)
    has(alice.incomplete("kijabi undo sts/db -y"), "stays pending until an administrator")
    sh("kijabi undo sts/db -y")
    assert volume_of(hollow) == volume


def test_a_claim_on_another_volume_and_a_volume_of_another_claim(hollow, sh):
    claims, volume = hollow.persistentvolumeclaims, static_volume(hollow)

    def delete():
        claims.delete(CLAIM)
        claims.wait_gone(CLAIM)

    claims.create(claim(CLAIM, storageClassName=hollow.namespace))
    assert volume_of(hollow) == volume
    delete()
    claims.create(claim(CLAIM, storageClassName=hollow.namespace))
    assert static_volume(hollow, suffix="-empty") == volume_of(hollow)
    text = has(sh.incomplete(f"kijabi undo pvc/{CLAIM} -y"), "nothing to write", "is on another volume now")
    delete()
    sh(text.split("and run: ")[1].splitlines()[0], "y\n")
    assert volume_of(hollow) == volume

    delete()
    sh(f"kubectl delete pv {volume}")
    has(sh.incomplete(f"kijabi undo pvc/{CLAIM} -y"), f"kijabi undo pv/{volume}")
    sh(f"kijabi undo pv/{volume} -y")
    assert volume_of(hollow) == volume

    delete()
    hollow.persistentvolumes.patch(volume, {"spec": {"claimRef": {"name": "other", "uid": None}}})
    has(sh.fails(f"kijabi undo pvc/{CLAIM} -y"), "gets a new, empty volume", "belongs to another claim")
    has(sh(f"kijabi undo pvc/{CLAIM} -y --allow-empty-volumes"), f"{CLAIM} created")
    assert hollow.persistentvolumes.get(volume)["spec"]["claimRef"]["name"] == "other"
