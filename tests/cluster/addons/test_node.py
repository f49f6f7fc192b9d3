"""What add-ons expect of a node, because a kubelet has it."""

import os
from pathlib import Path

import pytest

from harness import Api, container, eventually, lab, pod
from harness.network import image
from harness.own_lab import third_party
from harness.pods import container_status
from harness.private_node import NAME, empty_machine
from harness.storage import claim, mounting, sized_claim
from harness.workloads import wait_event

NODE = lab.WORKERS[0]
PODS = "/var/lib/kubelet/pods"


def start_agent(api, node):
    """A pod that mounts the node's directories as Velero's and Istio's agents do."""
    places = {"pods": PODS, "netns": "/run/netns"}
    agent = mounting("agent", {key: {"hostPath": {"path": it}} for key, it in places.items()}, nodeName=node)
    for mount in agent["spec"]["containers"][0]["volumeMounts"]:
        mount["mountPropagation"] = "HostToContainer"
    api.start(agent)


def start_user(api, node):
    """A pod that has written each volume's name to its `file`. Returns its UID."""
    api.persistentvolumeclaims.create(claim("plain"))
    sized_claim(api, "sized", "16Mi")
    api.secrets.create({"metadata": {"name": "secret"}, "stringData": {"file": "secret\n"}})
    volumes = {"plain": "plain", "sized": "sized", "secret": {"secret": {"secretName": "secret"}}}
    volumes |= {"disk": {"emptyDir": {}}, "memory": {"emptyDir": {"medium": "Memory"}}}
    found = api.start(mounting("user", volumes, nodeSelector={"kubernetes.io/hostname": node}))
    api.exec("user", "for it in plain sized disk memory; do echo $it >/$it/file; done")
    return found["metadata"]["uid"]


def check_volumes(api, uid):
    """Velero wants exactly one match of this pattern."""
    claims = {it["metadata"]["name"]: it["spec"]["volumeName"] for it in api.persistentvolumeclaims.list()}
    for name in ("plain", "sized", "secret", "disk", "memory"):
        pattern = f"/pods/{uid}/volumes/*/{claims.get(name, name)}/file"
        eventually(lambda: api.exec("agent", f"cat {pattern}") == f"{name}\n", pattern)
        assert api.exec("user", f"cat /{name}/file") == f"{name}\n"


def check_removal(api, uid):
    """The pod's directory goes, and the claims' data stays."""
    api.pods.delete("user")
    api.pods.wait_gone("user")
    eventually(lambda: uid not in api.exec("agent", "ls /pods; cat /proc/mounts"))
    reader = mounting("reader", {"a": "plain", "b": "sized"}, "cat /a/file /b/file")
    assert api.run(reader) == "plain\nsized\n"


def test_volumes_and_network_namespaces_are_where_a_kubelet_has_them(api):
    start_agent(api, NODE)
    uid = start_user(api, NODE)
    check_volumes(api, uid)
    network = api.exec("user", "stat -Lc %i /proc/1/ns/net").strip()
    assert network in api.exec("agent", "stat -c %i /netns/*", check=False).split()
    [built_in] = api.within("kube-system").pods.list(
        labelSelector="k8s-app=kube-proxy", fieldSelector=f"spec.nodeName={NODE}"
    )
    assert built_in["metadata"]["uid"] in api.exec("agent", "ls /pods")
    check_removal(api, uid)


def test_a_data_directory_on_another_file_system():
    with empty_machine() as node:
        lab.run(*node.enter, "umount", Path(PODS).parent)
        lab.run(*node.enter, "mount", "-t", "tmpfs", "tmpfs", Path(PODS).parent)
        node.restart()
        node.import_image()
        api = node.api.new_namespace()
        start_agent(api, NAME)
        uid = start_user(api, NAME)
        node.restart()
        check_volumes(api, uid)
        assert (node.agent / "pods" / uid / "volumes/kubernetes.io~empty-dir/disk/file").exists()
        check_removal(api, uid)


@pytest.mark.third_party
def test_pods_of_an_earlier_release_keep_their_volumes(monkeypatch):
    earlier = third_party("earlier", "kijabi").parent
    with empty_machine() as node:
        with monkeypatch.context() as patch:
            patch.setenv("PATH", str(earlier), prepend=os.pathsep)
            node.restart()
        node.import_image()
        api = node.api.new_namespace()
        uid = start_user(api, NAME)
        node.restart()
        start_agent(api, NAME)
        check_volumes(api, uid)
        assert container_status(api.pods.get("user"))["restartCount"] == 0

        api.exec("user", "kill 1", check=False)
        api.pods.wait(
            "user", lambda it: container_status(it)["restartCount"] and container_status(it)["ready"]
        )
        api.secrets.patch("secret", {"stringData": {"more": "new"}})
        eventually(lambda: api.exec("user", "cat /secret/more"))
        check_volumes(api, uid)
        check_removal(api, uid)


def test_a_sloppy_answer_to_a_probe_counts_and_selinux_options_get_a_warning(api):
    answer = r"HTTP/1.1 200 OK\r\nApp Version: 1\r\nA: x\r\n y\r\nContent-Length: 0\r\n\r\n"
    script = f"printf '{answer}' >/tmp/a; exec socat TCP4-LISTEN:80,fork SYSTEM:'read line; cat /tmp/a'"
    main = container(
        script, image=image("socat"), readinessProbe={"httpGet": {"port": 80}, "periodSeconds": 1}
    )
    api.start(pod("sloppy", main, securityContext={"seLinuxOptions": {"level": "s0:c1,c2"}}))
    wait_event(api, "sloppy", "SELinuxDisabled")


def test_a_node_is_left_to_a_cloud_controller():
    with empty_machine() as node:
        lab.run("ip", "address", "add", "192.168.1.10/32", "dev", "lo")
        config = node.directory / "admin.conf"
        flags = f"--data-dir={node.agent.parent} --node-name={NAME} --admin-kubeconfig={config} --detached"
        flags += " --apiserver-advertise-address=192.168.1.10"
        assert (
            node.spawn("init", *flags.split(), "--cloud-provider=external", "--provider-id=x://7").wait() == 0
        )
        nodes = Api(config).nodes
        found = nodes.wait_condition(NAME, "Ready")
        assert found["spec"]["providerID"] == "x://7"
        assert "node.cloudprovider.kubernetes.io/uninitialized" in [
            it["key"] for it in found["spec"]["taints"]
        ]
        assert found["metadata"]["annotations"]["alpha.kubernetes.io/provided-node-ip"] == "192.168.1.10"

        theirs = [{"type": "InternalIP", "address": "192.168.1.10"}, {"type": "Hostname", "address": "vm-7"}]
        # The node's report after a restart mends the version.
        nodes.patch(f"{NAME}/status", {"status": {"addresses": theirs, "nodeInfo": {"kubeletVersion": "x"}}})
        pid = node.agent.with_name("kijabi.pid").read_text().strip()
        lab.run("kill", pid)
        eventually(lambda: not Path(f"/proc/{pid}/exe").exists())
        node.spawn("run", f"--data-dir={node.agent.parent}")
        found = nodes.wait(NAME, lambda it: it["status"]["nodeInfo"]["kubeletVersion"] != "x")
        assert found["status"]["addresses"] == theirs
