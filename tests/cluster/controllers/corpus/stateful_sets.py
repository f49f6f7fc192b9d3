"""StatefulSets: order, updates, partitions, ordinals, claims and ownership."""

from ..play import HOUR, SLOW, each, scenario, template

PARALLEL = {"podManagementPolicy": "Parallel"}
POLICIES = {"ordered": {}, "parallel": PARALLEL}
ON_DELETE = {"updateStrategy": {"type": "OnDelete"}}
CLAIM = "PersistentVolumeClaim"


def partition(number):
    return {"updateStrategy": {"rollingUpdate": {"partition": number}}}


def claim(name="data", **metadata):
    size = {"requests": {"storage": "1Mi"}}
    spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": "", "resources": size}
    return {"metadata": {"name": name, **metadata}, "spec": spec}


def retention(deleted, scaled):
    return {"persistentVolumeClaimRetentionPolicy": {"whenDeleted": deleted, "whenScaled": scaled}}


def running(play, replicas=3, **spec):
    play.create("StatefulSet", replicas=replicas, **spec)
    play.roll("v1")


@each(service={"serviceName": "db"}, no_service={})
def statefulset_pods(play, **spec):
    play.seen.whole_pods = True
    volumes = [{"name": "data", "emptyDir": {}}, {"name": "other", "emptyDir": {}}]
    pods = template(hostname="mine", subdomain="mine", volumes=volumes)
    claims = [claim(labels={"own": "1", "app": "mine"}, annotations={"a": "b"})]
    metadata = {"annotations": {"kubernetes.io/change-cause": "first"}}
    play.create("StatefulSet", metadata=metadata, template=pods, volumeClaimTemplates=claims, **spec)


@each(**POLICIES)
def statefulset_scale(play, **spec):
    running(play, template=template(**SLOW), **spec)
    play.edit(replicas=1)
    play.stop(count=1)
    play.edit(replicas=3)
    play.stop()


@each(**POLICIES)
def statefulset_update(play, **spec):
    running(play, **spec)
    play.image("v2")
    play.roll()


@each(**POLICIES)
def statefulset_slow_update(play, **spec):
    running(play, 2, template=template(**SLOW), **spec)
    play.image("v2")
    play.stop()
    play.roll()


@each(
    **{
        f"{policy}_{ordinal}": {"ordinal": ordinal, **spec}
        for policy, spec in POLICIES.items()
        for ordinal in range(3)
    }
)
def statefulset_unready_pod(play, ordinal, **spec):
    running(play, **spec)
    play.unready(f"app-{ordinal}")
    play.image("v2")
    play.roll()


@each(low={"ordinals": [0]}, middle={"ordinals": [1]}, top={"ordinals": [2]}, both={"ordinals": [1, 2]})
def statefulset_shrinks_with_unready(play, ordinals):
    running(play)
    for ordinal in ordinals:
        play.unready(f"app-{ordinal}")
    play.edit(replicas=1)


@each(**POLICIES)
def statefulset_broken_template(play, **spec):
    running(play, 2, **spec)
    play.image("v2")
    play.image("v1")
    play.kill("app-1")
    play.roll("v1")


@each(**POLICIES)
def statefulset_never_ready(play, **spec):
    play.create("StatefulSet", replicas=3, **spec)
    play.image("v2")
    play.roll()


@each(**POLICIES)
def statefulset_old_pod_lost_in_an_update(play, **spec):
    running(play, **spec)
    play.image("v2")
    play.kill("app-0")
    play.roll()


@each(**POLICIES)
def statefulset_partition(play, **spec):
    running(play, **partition(2), **spec)
    play.image("v2")
    play.roll()
    play.kill("app-0")
    play.edit(**partition(1))
    play.ready("app-0")
    play.roll()
    play.edit(**partition(0))
    play.roll()


@scenario
def statefulset_partition_beyond_replicas(play):
    running(play, 1, **partition(2), **PARALLEL)
    play.image("v2")
    play.edit(replicas=3)


@scenario
def statefulset_rolling_without_settings(play):
    running(play, updateStrategy={"type": "RollingUpdate"}, template=template(**SLOW))
    play.image("v2")
    play.stop()
    play.kill("app-0")
    play.stop()


@scenario
def statefulset_on_delete(play):
    running(play, 2, **ON_DELETE)
    play.image("v2")
    for name in ("app-0", "app-1"):
        play.kill(name)
        play.roll()


@scenario
def statefulset_on_delete_to_rolling(play):
    running(play, 2, **ON_DELETE)
    play.image("v2")
    play.edit(updateStrategy={"type": "RollingUpdate"})


@each(**POLICIES)
def statefulset_scaled_with_new_template(play, **spec):
    running(play, 2, **spec)
    play.image("v2", replicas=3)
    play.roll()


@each(**POLICIES)
def statefulset_shrunk_with_new_template(play, **spec):
    running(play, template=template(**SLOW), **spec)
    play.image("v2", replicas=2)


@each(**POLICIES)
def statefulset_ordinals(play, **spec):
    running(play, 2, ordinals={"start": 9}, **spec)
    play.edit(ordinals={"start": 10})
    play.roll("v1")
    play.edit(ordinals=None)
    play.roll("v1")


@each(of_1={"number": 1}, of_6={"number": 6})
def statefulset_ordinals_with_partition(play, number):
    running(play, 2, ordinals={"start": 5}, **partition(number))
    play.image("v2")
    play.roll()
    play.kill("app-5")


@each(**POLICIES)
def statefulset_min_ready(play, **spec):
    play.create("StatefulSet", replicas=2, minReadySeconds=HOUR, **spec)
    play.ready("app-0", ago=0)
    play.ready("app-0")
    play.ready("app-1")
    play.image("v2")
    play.ready(ago=0)
    play.edit(minReadySeconds=0)


@scenario
def statefulset_min_ready_passes(play):
    play.create("StatefulSet", replicas=2, minReadySeconds=5)
    with play.together(wait=7):
        play.ready(ago=0)


@each(failed={"code": 1}, succeeded={"code": 0})
def statefulset_pod_ends(play, code):
    running(play, 2)
    play.exit(code, "app-0")


@scenario
def statefulset_history(play):
    play.create("StatefulSet", replicas=0, revisionHistoryLimit=2)
    for image in ("v2", "v3", "v1", "v4"):
        play.image(image)
    play.edit(revisionHistoryLimit=0)


@scenario
def statefulset_history_in_use(play):
    running(play, 2, revisionHistoryLimit=0, **ON_DELETE)
    play.image("v2")
    play.kill("app-1")
    play.image("v3")
    play.image("v4")


@scenario
def statefulset_revision_deleted(play):
    running(play, 2, **partition(1))
    play.image("v2")
    play.roll()
    play.remove("ControllerRevision", "app-v1")
    play.kill("app-0")


@each(
    **{
        f"{deleted}_{scaled}".lower(): retention(deleted, scaled)
        for deleted in ("Retain", "Delete")
        for scaled in ("Retain", "Delete")
    }
)
def statefulset_claims(play, **spec):
    running(play, 2, volumeClaimTemplates=[claim()], template=template(**SLOW), **spec)
    play.edit(replicas=1)
    play.stop()
    play.kill("app-0")
    play.stop()
    play.delete()


@scenario
def statefulset_claims_policy_changed(play):
    running(play, 1, volumeClaimTemplates=[claim("a"), claim("b")])
    play.edit(**retention("Delete", "Retain"))
    play.edit(**retention("Retain", "Retain"))


@scenario
def statefulset_claims_scaled_back_in_time(play):
    spec = retention("Retain", "Delete") | {"template": template(**SLOW)}
    running(play, 2, volumeClaimTemplates=[claim()], **spec)
    play.edit(replicas=1)
    play.edit(replicas=2)


@scenario
def statefulset_claims_wait_for_a_blocked_shrink(play):
    running(play, 2, volumeClaimTemplates=[claim()], **retention("Retain", "Delete"))
    play.unready("app-0")
    play.edit(replicas=1)
    play.kill("app-1")


@each(controller={"controller": True}, owner={"controller": False})
def statefulset_claims_of_another(play, controller):
    uid = play.api.configmaps.create({"metadata": {"name": "other"}})["metadata"]["uid"]
    owner = {"apiVersion": "v1", "kind": "ConfigMap", "name": "other", "uid": uid, "controller": controller}
    play.api.resource(CLAIM).create(claim("data-app-0", ownerReferences=[owner]))
    play.look("create the claim")
    running(play, 1, volumeClaimTemplates=[claim()], **retention("Delete", "Delete"))


@scenario
def statefulset_claim_deleted_while_pending(play):
    play.create("StatefulSet", volumeClaimTemplates=[claim()])
    play.remove(CLAIM, "data-app-0")
    play.change("app-0", "touched")


@scenario
def statefulset_claim_terminating(play):
    running(play, 1, volumeClaimTemplates=[claim(finalizers=["example.com/keep"])])
    play.remove(CLAIM, "data-app-0")
    play.kill("app-0")


@scenario
def statefulset_claim_refused(play):
    play.api.resourcequotas.create(
        {"metadata": {"name": "q"}, "spec": {"hard": {"persistentvolumeclaims": 0}}}
    )
    play.api.resourcequotas.wait("q", lambda quota: quota["status"]["used"])
    play.create("StatefulSet", volumeClaimTemplates=[claim()])


@scenario
def statefulset_pods_refused(play):
    play.create("StatefulSet", template=template(serviceAccountName="absent"))
    play.add_account()


@scenario
def statefulset_name_taken(play):
    play.pod("app-0", "v0", labels={"app": "other"})
    play.create("StatefulSet")


@scenario
def statefulset_adopts(play):
    with play.together():
        for name in ("app-0", "app-7", "app-x", "other-0"):
            play.pod(name, "v0")
    play.create("StatefulSet", **ON_DELETE)


@scenario
def statefulset_labels_edited(play):
    running(play, 1)
    play.seen.whole_pods = True
    play.change("app-0", labels={"statefulset.kubernetes.io/pod-name": None})
    play.change(
        "app-0", labels={"statefulset.kubernetes.io/pod-name": "x", "apps.kubernetes.io/pod-index": "7"}
    )
    play.change("app-0", labels={"controller-revision-hash": None})


@scenario
def statefulset_releases(play):
    running(play, 1)
    play.change("app-0", labels={"app": "other"})


@scenario
def statefulset_orphans_and_adopts(play):
    running(play, 2)
    play.delete("Orphan")
    play.create("StatefulSet", replicas=2)


@scenario
def statefulset_terminating(play):
    running(play, 2, metadata={"finalizers": ["example.com/keep"]})
    play.delete()
    play.kill("app-1")


@scenario
def statefulset_deleted_in_the_foreground(play):
    running(play, 2, template=template(**SLOW))
    play.delete("Foreground")
    play.stop()
