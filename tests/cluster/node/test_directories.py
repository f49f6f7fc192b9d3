"""The flags that locate a node's plugins: --cni-conf-dir, --cni-bin-dir and --root-dir."""

import json
from pathlib import Path

from harness import Api, eventually, lab, pod
from harness.private_node import NAME, empty_machine


def test_init_with_other_plugin_directories():
    with empty_machine() as node:
        conf, programs, root = (node.directory / name for name in ("conf", "bin", "root"))
        conf.mkdir(), programs.mkdir(), (root / "seccomp").mkdir(parents=True)
        for name, plugin in {"renamed": "ptp", "host-local": "host-local", "loopback": "loopback"}.items():
            (programs / name).symlink_to(Path("/usr/lib/cni", plugin))
        (root / "seccomp/all.json").write_text('{"defaultAction": "SCMP_ACT_ALLOW"}')
        lab.run("ip", "address", "add", "192.168.1.10/32", "dev", "lo")
        flags = {
            "cni-conf-dir": conf,
            "cni-bin-dir": programs,
            "root-dir": root,
            "data-dir": node.agent.parent,
            "node-name": NAME,
            "node-external-ip": "203.0.113.7",
            "apiserver-advertise-address": "192.168.1.10",
            "admin-kubeconfig": node.directory / "admin.conf",
        }
        # It must not wait for the network: a plugin is installed with the cluster's help.
        assert node.spawn("init", "--detached", *(f"--{k}={v}" for k, v in flags.items())).wait() == 0
        api = Api(flags["admin-kubeconfig"]).new_namespace()
        api.nodes.wait_condition(NAME, "Ready", "False")

        ipam = {"type": "host-local", "subnet": "172.16.200.0/24", "dataDir": str(node.directory / "ipam")}
        network = {"cniVersion": "0.4.0", "name": "other", "plugins": [{"type": "renamed", "ipam": ipam}]}
        (conf / "other.conflist").write_text(json.dumps(network))
        addresses = api.nodes.wait_condition(NAME, "Ready")["status"]["addresses"]
        assert {"type": "ExternalIP", "address": "203.0.113.7"} in addresses
        node.import_image()
        context = {"seccompProfile": {"type": "Localhost", "localhostProfile": "all.json"}}
        found = api.start(pod("p", nodeName=NAME, securityContext=context))
        assert found["status"]["podIP"].startswith("172.16.200.")
        eventually(lambda: (root / "plugins_registry").is_dir())
        assert not (node.directory / "kubelet/plugins_registry").exists()
