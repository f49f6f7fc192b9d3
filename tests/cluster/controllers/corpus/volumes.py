"""Binding, protection and attachment of volumes."""

from typing import Any

from ..objects import User, scenarios
from ..view import Json

CLAIM, VOLUME = "PersistentVolumeClaim/data", "PersistentVolume/NS.a"
COMMON: Json = {"storageClassName": "NS", "accessModes": ["ReadWriteOnce"]}
REQUEST = COMMON | {"resources": {"requests": {"storage": "2Gi"}}}
MOUNT = [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]


def volume(user: User, name: str = "NS.a", size: str = "2Gi", **spec: Any) -> None:
    own = {"capacity": {"storage": size}, "csi": {"driver": "NS", "volumeHandle": name}}
    user.create(f"PersistentVolume/{name}", {"labels": {"size": size}}, spec=COMMON | own | spec)


def bound(user: User, **spec: Any) -> None:
    volume(user, **spec)
    user.create(CLAIM, spec=REQUEST | spec)


@scenarios(
    smallest={},
    by_selector={"selector": {"matchLabels": {"size": "5Gi"}}},
    by_name={"volumeName": "NS.c"},
    too_small={"volumeName": "NS.a"},
    missing={"volumeName": "NS.d"},
    other_mode={"accessModes": ["ReadWriteMany"]},
    block={"volumeMode": "Block"},
)
def volume_chosen(user: User, **spec: Any) -> None:
    with user.together():
        for name, size in ("NS.a", "1Gi"), ("NS.b", "3Gi"), ("NS.c", "5Gi"):
            volume(user, name, size)
    # After a conflict, kube-controller-manager binds only at its next resync.
    with user.together(17):
        user.create(CLAIM, spec=REQUEST | spec)


@scenarios(
    for_it={"name": "data"}, for_another={"name": "other"}, for_an_old_one={"name": "data", "uid": "old"}
)
def volume_reserved(user: User, **claim: str) -> None:
    volume(user, claimRef={"namespace": "NS"} | claim)
    user.create(CLAIM, spec=REQUEST)


@scenarios(retain={"policy": "Retain"}, delete={"policy": "Delete"}, recycle={"policy": "Recycle"})
def volume_released(user: User, policy: str) -> None:
    volume(user, persistentVolumeReclaimPolicy=policy)
    user.create(CLAIM, spec=REQUEST)
    user.delete(CLAIM)
    user.patch(VOLUME, spec={"claimRef": None})


@scenarios()
def volume_protected(user: User) -> None:
    bound(user)
    user.create("CSIDriver/NS", spec={"attachRequired": False})
    user.pod("a", volumes=MOUNT)
    user.delete(VOLUME)
    user.delete(CLAIM)
    user.run("a", phase="Succeeded")
    user.delete("Pod/a")


@scenarios()
def volume_lost(user: User) -> None:
    bound(user)
    user.delete(VOLUME)
    user.patch(VOLUME, metadata={"finalizers": None})


@scenarios(at_once={"mode": "Immediate"}, for_a_pod={"mode": "WaitForFirstConsumer"})
def volume_provisioned(user: User, mode: str) -> None:
    user.create("StorageClass/NS", provisioner="example.com/disks", volumeBindingMode=mode)
    user.create(CLAIM, spec=REQUEST)
    user.patch(CLAIM, metadata={"annotations": {"volume.kubernetes.io/selected-node": "shared"}})
    volume(user, claimRef=user.reference(CLAIM, namespace="NS"))


@scenarios(background={"policy": "Background"}, foreground={"policy": "Foreground"})
def volume_ephemeral(user: User, policy: str) -> None:
    user.pod("a", volumes=[{"name": "data", "ephemeral": {"volumeClaimTemplate": {"spec": REQUEST}}}])
    user.delete("Pod/a", policy)


def confirm(user: User) -> None:
    """Plays the driver's attacher."""
    for it in user.api.volumeattachments.list():
        if it["spec"]["attacher"] == user.api.namespace:
            user.api.volumeattachments.patch(
                it["metadata"]["name"] + "/status", {"status": {"attached": True}}
            )
    user.look("confirm the attachments")


def mounted(user: User, **spec: Any) -> None:
    bound(user, **spec)
    with user.together():
        user.node("NS.a")
        user.node("NS.b")
    user.pod("a", nodeName="NS.a", volumes=MOUNT)
    confirm(user)
    user.patch("Node/NS.a/status", status={"volumesInUse": ["kubernetes.io/csi/NS^NS.a"]})


@scenarios(exclusive={}, shared={"accessModes": ["ReadWriteMany"]})
def attachment_moves(user: User, **spec: Any) -> None:
    mounted(user, **spec)
    user.pod("b", nodeName="NS.b", volumes=MOUNT)
    confirm(user)
    user.delete("Pod/a")
    user.patch("Node/NS.a/status", status={"volumesInUse": None})
    confirm(user)


@scenarios()
def attachment_of_two_pods(user: User) -> None:
    mounted(user)
    user.pod("b", nodeName="NS.a", volumes=MOUNT)
    user.patch("Node/NS.a/status", status={"volumesInUse": None})
    user.delete("Pod/a")
    user.run("b", phase="Succeeded")


@scenarios()
def attachment_out_of_service(user: User) -> None:
    mounted(user)
    user.delete("Pod/a")
    user.patch(
        "Node/NS.a", spec={"taints": [{"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}]}
    )


@scenarios()
def attachment_on_a_deleted_node(user: User) -> None:
    mounted(user)
    user.pod("b", nodeName="NS.b", volumes=MOUNT)
    user.delete("Node/NS.a")
