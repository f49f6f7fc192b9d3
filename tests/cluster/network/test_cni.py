"""A node whose pod network comes from a third-party CNI configuration."""

import contextlib
import json

import yaml

from harness import eventually, lab, serial
from harness.network import expect, expose, server, start

NODE, PODS = lab.WORKERS[1], "172.16.200.0/24"


@contextlib.contextmanager
def restarted_with(api, **settings):
    file = lab.data(NODE) / "machine.yaml"
    original = file.read_text()

    def restart(text):
        lab.control("halt", NODE)
        file.write_text(text)
        lab.on(NODE, "sysctl -w net.ipv4.ip_forward=0")
        lab.control("start", NODE)
        eventually(lambda: lab.on(NODE, "curl -sSfm3 127.0.0.1:10256/livez"))

    try:
        restart(yaml.safe_dump(yaml.safe_load(original) | settings))
        yield
        api.pods.delete_collection()
        eventually(lambda: not api.pods.list())
    finally:
        restart(original)
        api.nodes.wait_condition(NODE, "Ready")
        api.nodes.wait(NODE, lambda node: not node["spec"].get("taints"))


def place_dns_pod(api):
    """Has the node hold a `coredns` pod, whose address is one of the built-in network."""
    pods = api.within("kube-system").pods

    def placed():
        return {it["spec"].get("nodeName"): it for it in pods.list(labelSelector="k8s-app=kube-dns")}

    others = [lab.MASTER, lab.WORKERS[0]]
    try:
        for name in others:
            api.nodes.patch(name, {"spec": {"unschedulable": True}})
        if NODE not in (found := placed()):
            pods.delete(found.popitem()[1]["metadata"]["name"])
        eventually(lambda: NODE in (now := placed()) and now[NODE]["status"].get("podIP"))
    finally:
        for name in others:
            api.nodes.patch(name, {"spec": {"unschedulable": None}})


@serial
def test_services_and_dns_work_with_another_plugin(api, tmp_path):
    ipam = {
        "type": "host-local",
        "subnet": PODS,
        "dataDir": str(tmp_path / "ipam"),
        "routes": [{"dst": "0.0.0.0/0"}],
    }
    network = {"cniVersion": "0.4.0", "name": "other", "plugins": [{"type": "ptp", "ipam": ipam}]}
    place_dns_pod(api)
    with restarted_with(api, cni={"conf-dir": str(tmp_path), "bin-dir": "/usr/lib/cni"}):
        api.nodes.wait_condition(NODE, "Ready", "False")
        # Node ports are forwarded before the node has ever had a pod.
        start(api, server("remote", lab.WORKERS[0], "remote"))
        port = expose(api, "remote", type="NodePort", selector={"app": "remote"})["ports"][0]["nodePort"]
        eventually(lambda: lab.on("lan", f"curl -sSm3 {lab.ADDRESSES[NODE]}:{port}") == "remote\n")

        # A plugin installs itself from a host-network pod, while the node is not ready.
        installer = server(
            "installer",
            NODE,
            "installer",
            f"echo '{json.dumps(network)}' >/cni/10-other.conflist",
            hostNetwork=True,
            tolerations=[{"operator": "Exists"}],
            volumes=[{"name": "cni", "hostPath": {"path": str(tmp_path)}}],
        )
        installer["spec"]["containers"][0]["volumeMounts"] = [{"name": "cni", "mountPath": "/cni"}]
        api.run(installer)
        api.nodes.wait_condition(NODE, "Ready")

        ips = start(api, server("web", NODE), server("client", NODE, "client"))
        assert all(ip.startswith("172.16.200.") for ip in ips.values())
        port = expose(api, "site", type="NodePort", externalTrafficPolicy="Local")["ports"][0]["nodePort"]
        expect(api, "client", "site/cgi-bin/client", ips["client"])
        expect(api, "web", "site", "web")
        assert lab.on("lan", f"curl -sSm10 {lab.ADDRESSES[NODE]}:{port}/cgi-bin/client") == "192.168.1.1\n"
