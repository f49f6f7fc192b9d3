"""CSI from registration to detach. The tests play the external provisioner and resizer."""

import contextlib
import json
import signal

import pytest

from harness import condition, eventually, lab, serial
from harness.csi import Driver, Message, NodePlugin
from harness.objects import rejected
from harness.storage import claim, loop_device, mounting, persistent_volume, resync, wait_event, with_device

W1, W2 = lab.WORKERS


@pytest.fixture
def driver(api, tmp_path):
    with contextlib.closing(Driver(api, tmp_path)) as driver:
        for node in lab.WORKERS:
            entry = {"name": driver.name, "nodeID": f"id-{node}", "allocatable": {"count": 16}}
            api.csinodes.wait(
                node, lambda it: any(entry.items() <= one.items() for one in it["spec"]["drivers"] or [])
            )
        yield driver
        for plugin in driver.nodes.values():
            plugin.failing.clear()
        api.pods.delete_collection()
        eventually(lambda: not api.pods.list() and not driver.attachments())
        eventually(lambda: not any(plugin.staged or plugin.published for plugin in driver.nodes.values()))
        assert not driver.violations


def provision(api, mode="Filesystem", **csi):
    """Binds the claim `data` to a new volume. Driver, class and volume are named like the namespace."""
    name, claims = api.namespace, api.persistentvolumeclaims
    api.storageclasses.create({"metadata": {"name": name}, "provisioner": name, "allowVolumeExpansion": True})
    claims.create(claim("data", storageClassName=name, volumeMode=mode))
    asked = claims.wait(
        "data", lambda it: it["metadata"]["annotations"]["volume.kubernetes.io/storage-provisioner"] == name
    )
    reference = {key: asked["metadata"][key] for key in ("namespace", "name", "uid")}
    api.persistentvolumes.create(
        persistent_volume(
            name,
            storageClassName=name,
            volumeMode=mode,
            claimRef=reference,
            csi={"driver": name, "volumeHandle": name, **csi},
        )
    )
    claims.wait("data", lambda it: it["status"]["phase"] == "Bound")


def test_a_volume_moves_only_after_it_is_unmounted(api, driver):
    api.secrets.create({"metadata": {"name": "key"}, "stringData": {"password": "x"}})
    provision(api, nodeStageSecretRef={"namespace": api.namespace, "name": "key"})
    api.start(
        mounting("first", {"data": "data"}, nodeName=W1, securityContext={"runAsUser": 1000, "fsGroup": 2000})
    )
    api.exec("first", "echo kept >data/file")
    plugin, unique = driver.nodes[W1], f"kubernetes.io/csi/{driver.name}^{driver.name}"
    assert plugin.calls["NodeStageVolume"].map(5) == {"password": "x"}
    assert unique in api.nodes.get(W1)["status"]["volumesInUse"]
    api.nodes.wait(W1, lambda it: {"name": unique, "devicePath": ""} in it["status"]["volumesAttached"])

    plugin.failing.add("NodeUnstageVolume")
    api.pods.delete("first", gracePeriodSeconds=0)
    api.pods.create(mounting("second", {"data": "data"}, nodeName=W2))
    wait_event(api, "Multi-Attach error")
    eventually(lambda: "NodeUnstageVolume" in plugin.calls)
    assert [it["spec"]["nodeName"] for it in driver.attachments()] == [W1]

    plugin.failing.clear()
    api.pods.wait_condition("second", "Ready")
    assert api.exec("second", "cat data/file") == "kept\n"
    assert unique not in json.dumps(api.nodes.get(W1)["status"])


def test_online_expansion(api, driver):
    claims, plugin = api.persistentvolumeclaims, driver.nodes[W1]
    provision(api)
    api.start(mounting("user", {"data": "data"}, nodeName=W1))
    plugin.failing.add("NodeExpandVolume")
    claims.patch("data", claim("data", "16Mi"))
    api.persistentvolumes.patch(driver.name, {"spec": {"capacity": {"storage": "16Mi"}}})
    pending = {
        "allocatedResourceStatuses": {"storage": "NodeResizePending"},
        "conditions": [{"type": "FileSystemResizePending", "status": "True"}],
    }
    claims.patch("data/status", {"status": pending})
    resync(api, "user")
    failed = claims.wait("data", lambda it: "injected" in condition(it, "NodeResizeError")["message"])
    assert failed["status"]["capacity"] == {"storage": "8Mi"}

    plugin.failing.clear()
    resync(api, "user")
    done = claims.wait("data", lambda it: it["status"]["capacity"] == {"storage": "16Mi"})
    assert "allocatedResourceStatuses" not in done["status"]
    assert {it["type"] for it in done["status"].get("conditions", [])} <= {"Unused"}
    assert Message(plugin.calls["NodeExpandVolume"][3][0])[1] == [16 << 20]

    # Not by kubectl, which first reads the subresource: no node may do that.
    as_node = {"Impersonate-User": f"system:node:{W1}", "Impersonate-Group": "system:nodes"}
    node = api.as_user(cert=api.session.cert)
    node.session.headers.update(as_node)
    with rejected(403, "is not allowed to update fields"):
        node.persistentvolumeclaims.patch("data/status", {"status": {"phase": "Lost"}})


def test_the_drivers_figures_of_a_volume_are_served(api, driver):
    provision(api)
    api.start(mounting("user", {"data": "data"}, nodeName=W1))
    series = f'kubelet_volume_stats_used_bytes{{namespace="{api.namespace}",persistentvolumeclaim="data"}} 30'
    eventually(lambda: series in api.request("GET", api.nodes.path(f"{W1}/proxy/metrics")).text)

    def in_summary():
        pods = api.nodes.get(f"{W1}/proxy/stats/summary")["pods"]
        ours = {"name": "data", "namespace": api.namespace}
        return [
            it["capacityBytes"] for pod in pods for it in pod.get("volume", []) if it.get("pvcRef") == ours
        ]

    assert eventually(in_summary) == [100]
    assert driver.nodes[W1].calls["NodeGetVolumeStats"].text(2) in driver.nodes[W1].published


def test_a_driver_returns_with_another_node_id(api, driver):
    driver.nodes[W1].server.stop(None).wait()
    driver.nodes[W1] = NodePlugin(driver, W1, "changed")
    api.csinodes.wait(W1, lambda it: "changed" in [one["nodeID"] for one in it["spec"]["drivers"] or []])


def test_raw_block_volume(api, driver, tmp_path):
    with loop_device(tmp_path / "disk") as device:
        provision(api, "Block", volumeAttributes={"device": device})
        api.run(with_device("writer", "data", "echo raw | dd of=/dev/disk conv=fsync", nodeName=W2))
        assert (tmp_path / "disk").read_bytes()[:4] == b"raw\n"


def test_an_inline_volume_is_republished_with_a_token(api, driver):
    api.csidrivers.patch(
        driver.name, {"spec": {"requiresRepublish": True, "tokenRequests": [{"audience": "vault"}]}}
    )
    api.start(mounting("user", {"data": {"csi": {"driver": driver.name}}}, nodeName=W1))
    calls = driver.nodes[W1].calls
    request = calls.pop("NodePublishVolume")
    api.exec("user", "touch data/file")
    assert (driver.directory / request.text(1) / "file").exists()
    assert request.map(8)["csi.storage.k8s.io/pod.name"] == "user"
    token = json.loads(request.map(8)["csi.storage.k8s.io/serviceAccount.tokens"])["vault"]["token"]
    assert api.tokenreviews.create({"spec": {"token": token, "audiences": ["vault"]}})["status"][
        "authenticated"
    ]
    resync(api, "user")
    eventually(lambda: "NodePublishVolume" in calls)


def test_a_mount_made_in_a_drivers_container_reaches_other_pods(api):
    place = {"hostPath": {"path": f"/var/lib/kubelet/plugins/{api.namespace}", "type": "DirectoryOrCreate"}}
    plugin = mounting("plugin", {"data": place}, nodeName=W1)
    [main] = plugin["spec"]["containers"]
    main["securityContext"] = {"privileged": True}
    main["volumeMounts"][0]["mountPropagation"] = "Bidirectional"
    api.start(plugin)
    api.exec("plugin", "mkdir data/volume && mount -t tmpfs none data/volume")
    try:
        api.exec("plugin", "echo mounted >data/volume/file")
        assert api.run(mounting("user", {"data": place}, "cat data/volume/file", nodeName=W1)) == "mounted\n"
    finally:
        api.exec("plugin", "umount data/volume")


@serial
def test_a_volume_leaves_a_node_that_is_out_of_service(api, driver, kubectl):
    provision(api)
    api.start(mounting("first", {"data": "data"}, nodeName=W1))
    api.exec("first", "echo kept >data/file")
    lab.control("halt", W1)
    try:
        driver.nodes[W1].staged.clear()
        # Saves the wait for the node's lease to expire.
        api.nodes.patch(
            f"{W1}/status",
            {"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}},
            type="strategic",
        )
        kubectl(f"taint node {W1} node.kubernetes.io/out-of-service:NoExecute")
        assert api.run(mounting("second", {"data": "data"}, "cat data/file", nodeName=W2)) == "kept\n"
    finally:
        lab.control("start", W1)
        kubectl(f"taint node {W1} node.kubernetes.io/out-of-service-")
    api.nodes.wait(W1, lambda it: not it["status"].get("volumesInUse") and not it["spec"].get("taints"))


@serial
def test_a_restarted_agent_leaves_modes_alone_and_unmounts_its_predecessors_volumes(api, driver):
    provision(api)
    volumes = {"data": "data", "inline": {"csi": {"driver": driver.name}}}
    user = mounting("p", volumes, nodeName=W1, securityContext={"fsGroup": 2000})
    # Volumes are set up in order, so this one shows when the claim's turn is over.
    labels = {"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]}
    user["spec"]["volumes"].append({"name": "own", "downwardAPI": labels})
    user["spec"]["containers"][0]["volumeMounts"].append({"name": "own", "mountPath": "/own"})
    uid = api.start(user)["metadata"]["uid"]
    api.exec("p", "touch data/key; chmod 600 data/key")
    calls = driver.nodes[W1].calls
    with lab.agent_down(W1, signal.SIGTERM):
        del calls["NodePublishVolume"]
    eventually(lambda: "NodePublishVolume" in calls)
    api.pods.patch("p", {"metadata": {"labels": {"agent": "back"}}})
    eventually(lambda: api.exec("p", "grep back /own/labels"))
    assert api.exec("p", "stat -c %g:%a data/key") == "2000:600\n"
    kubelet = lab.kubelet_directory(W1)
    [staged] = kubelet.glob(f"plugins/kubernetes.io/csi/{driver.name}/*")
    api.pods.delete("p")
    eventually(lambda: not staged.exists() and not (kubelet / "pods" / uid).exists())
    assert api.run(mounting("next", {"data": "data"}, "ls data", nodeName=W1)) == "key\n"
    assert calls["NodePublishVolume"].map(8)["csi.storage.k8s.io/pod.name"] == "next"
