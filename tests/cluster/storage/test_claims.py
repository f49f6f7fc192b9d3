"""Claims of the default class and of local volumes."""

from pathlib import Path

from harness import eventually, lab
from harness.storage import claim, loop_device, mounting, persistent_volume, wait_event, with_device

NODE = lab.WORKERS[1]
AFFINITY = {
    "required": {
        "nodeSelectorTerms": [
            {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE]}]}
        ]
    }
}


def local_claim(api, path, **spec):
    spec["storageClassName"] = api.namespace
    api.persistentvolumes.create(
        persistent_volume(api.namespace, local={"path": str(path)}, nodeAffinity=AFFINITY, **spec)
    )
    api.persistentvolumeclaims.create(claim("data", **spec))


def test_the_default_class_provisions_expands_protects_and_deletes(api, kubectl):
    claims = api.persistentvolumeclaims
    claims.create(claim("data"))
    wait_event(api, "waiting for first consumer")
    api.run(mounting("writer", {"data": "data"}, "echo kept >data/file"))
    api.start(mounting("reader", {"data": "data"}))
    volume = claims.get("data")["spec"]["volumeName"]
    directory = Path(api.persistentvolumes.get(volume)["spec"]["local"]["path"])

    claims.patch("data", claim("data", "16Mi"))
    eventually(lambda: kubectl("get pvc data --no-headers").split()[1:4] == ["Bound", volume, "16Mi"])

    kubectl("delete pvc data --wait=false")
    assert api.exec("reader", "cat data/file") == (directory / "file").read_text() == "kept\n"
    assert "Terminating" in kubectl("get pvc data")
    api.pods.delete_collection()
    api.persistentvolumes.wait_gone(volume)
    assert not directory.exists()


def test_a_retained_volume_keeps_its_data(api, tmp_path):
    local_claim(api, tmp_path)
    api.run(
        mounting(
            "writer",
            {"data": "data"},
            "echo kept >data/file",
            securityContext={"runAsUser": 1000, "fsGroup": 2000},
        )
    )
    assert api.pods.delete("writer")["spec"]["nodeName"] == NODE
    api.persistentvolumeclaims.delete("data")
    api.persistentvolumes.wait(api.namespace, lambda it: it["status"]["phase"] == "Released")
    assert (tmp_path / "file").stat().st_gid == 2000


def test_an_ephemeral_claim_goes_with_its_pod(api):
    volumes = {"scratch": {"ephemeral": {"volumeClaimTemplate": {"spec": claim("")["spec"]}}}}
    api.run(mounting("job", volumes, "touch scratch/file"))
    volume = api.persistentvolumeclaims.get("job-scratch")["spec"]["volumeName"]
    api.pods.delete("job")
    api.persistentvolumes.wait_gone(volume)


def test_a_local_block_device(api, tmp_path):
    with loop_device(tmp_path / "disk") as device:
        local_claim(api, device, volumeMode="Block")
        api.pods.create(mounting("mistaken", {"data": "data"}))
        api.run(with_device("writer", "data", "echo raw | dd of=/dev/disk conv=fsync"))
        assert (tmp_path / "disk").read_bytes()[:4] == b"raw\n"
        reader = with_device("reader", "data", "head -c4 /dev/disk; ! (echo x >/dev/disk) 2>/dev/null")
        reader["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = True
        assert api.run(reader) == "raw\n"
        wait_event(api, "volume data has volumeMode Block, but is specified in volumeMounts")


def test_a_pod_goes_where_the_driver_reports_capacity(api):
    name = api.namespace
    api.csidrivers.create({"metadata": {"name": name}, "spec": {"storageCapacity": True}})
    api.storageclasses.create(
        {"metadata": {"name": name}, "provisioner": name, "volumeBindingMode": "WaitForFirstConsumer"}
    )
    for node in lab.WORKERS:
        api.csistoragecapacities.create(
            {
                "metadata": {"name": node},
                "storageClassName": name,
                "capacity": "1Gi",
                "maximumVolumeSize": "1Mi",
                "nodeTopology": {"matchLabels": {"kubernetes.io/hostname": node}},
            }
        )
    api.persistentvolumeclaims.create(claim("data", storageClassName=name))
    api.pods.create(mounting("user", {"data": "data"}))
    wait_event(api, "node(s) did not have enough free storage")
    api.csistoragecapacities.patch(NODE, {"maximumVolumeSize": None})
    api.persistentvolumeclaims.wait(
        "data", lambda it: it["metadata"]["annotations"]["volume.kubernetes.io/selected-node"] == NODE
    )
