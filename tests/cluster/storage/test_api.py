"""The verbs of the storage resources."""

from harness import conformance, lab
from harness.lifecycle import check_lifecycle
from harness.storage import claim, mounting, persistent_volume


@conformance("should run through the lifecycle of a CSIDriver")
def test_csi_drivers(api):
    check_lifecycle(api.csidrivers, {"spec": {"volumeLifecycleModes": ["Ephemeral"]}}, {"spec": {}})


@conformance("should support CSIVolumeSource in Pod API")
def test_pods_with_an_inline_volume_of_a_missing_driver(api):
    check_lifecycle(
        api.pods, *(mounting(name, {"data": {"csi": {"driver": "missing.example.com"}}}) for name in "ab")
    )


@conformance("should run through the lifecycle of a csinode")
def test_csi_nodes(api):
    check_lifecycle(api.csinodes, {"spec": {"drivers": None}})


@conformance("should support CSIStorageCapacities API operations")
def test_storage_capacities(api):
    check_lifecycle(api.csistoragecapacities, {"storageClassName": "missing"})


@conformance("should run through the lifecycle of a StorageClass")
def test_storage_classes(api):
    check_lifecycle(api.storageclasses, {"provisioner": "missing"})


@conformance("should run through the lifecycle of a VolumeAttributesClass")
def test_volume_attributes_classes(api):
    check_lifecycle(api.volumeattributesclasses, {"driverName": "missing", "parameters": {"iops": "1"}})


@conformance(
    "should run through the lifecycle of a VolumeAttachment",
    "should apply changes to a volumeattachment status",
)
def test_volume_attachments(api):
    body = {
        "spec": {
            "attacher": "missing.example.com",
            "nodeName": lab.WORKERS[0],
            "source": {"persistentVolumeName": "missing"},
        }
    }
    attachments, status = api.volumeattachments, f"{api.namespace}/status"
    attachments.create({"metadata": {"name": api.namespace}, **body})
    check_lifecycle(attachments, body, body, body)
    assert attachments.get(status)["status"] == {"attached": False}
    assert attachments.patch(status, {"status": {"attached": True}})["status"] == {"attached": True}
    assert attachments.update(status, lambda it: it["status"].update(attached=False))["status"] == {
        "attached": False
    }


@conformance("should run through the lifecycle of a PV and a PVC", "should apply changes to a pv/pvc status")
def test_volumes_and_claims(api):
    name, volumes, claims = api.namespace, api.persistentvolumes, api.persistentvolumeclaims
    volume = persistent_volume(name, storageClassName=name, csi={"driver": "missing", "volumeHandle": "a"})
    request = claim(name, storageClassName=name)
    check_lifecycle(volumes, {"spec": volume["spec"]}, status={"reason": "Test", "message": "changed"})
    check_lifecycle(
        claims,
        {"spec": request["spec"]},
        status={"conditions": [{"type": "Checked", "status": "True", "reason": "by a test"}]},
    )
    assert claims.create(request)["status"]["phase"] == volumes.create(volume)["status"]["phase"] == "Pending"
    for resource in (claims, volumes):
        resource.wait(f"{name}/status", lambda it: it["status"]["phase"] == "Bound")


def test_json_patch_replaces_absent_annotations(api):
    """The CSI snapshotter marks a new VolumeSnapshotContent this way."""
    api.configmaps.create({"metadata": {"name": "content"}})
    patch = [{"op": "replace", "path": "/metadata/annotations", "value": {"being-created": "yes"}}]
    assert api.configmaps.patch("content", patch, "json")["metadata"]["annotations"] == {
        "being-created": "yes"
    }
