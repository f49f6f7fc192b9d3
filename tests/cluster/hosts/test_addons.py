"""A third party's pod network and log collector."""

import re

import pytest

from harness import Kubectl, container, debian, eventually, images, lab, pod
from harness.own_lab import HOSTILE, W1, own_lab, third_party
from harness.pod_network import start_pair
from harness.pods import IDLE

CNI = "--cni-conf-dir=/etc/cni/net.d"
RSYSLOG = b"""
global(workDirectory="/tmp")
module(load="imfile")
template(name="line" type="string" string="%$!metadata!filename% %msg%\\n")
input(type="imfile" File="/var/log/containers/*.log" Tag="pods" addMetadata="on")
action(type="omfile" file="/tmp/collected" template="line")
"""


@pytest.mark.third_party
def test_flannel_from_its_manifest():
    manifest = third_party("kube-flannel.yml")
    plugin, daemon, installer = (
        third_party("bin", it).read_bytes() for it in ("flannel", "flanneld", "install-conf")
    )
    system = "mkdir -p /opt/cni/bin; ln -sf /usr/lib/cni/* /opt/cni/bin"
    flags = ["--join", CNI, "--", CNI, "--pod-network-cidr=10.244.0.0/16"]
    with own_lab(*flags, network=HOSTILE, system=system) as api:
        tools = debian.files("/usr/sbin/iptables /usr/sbin/iptables-restore /usr/lib/*/xtables")
        for name in set(re.findall(r"image: [^/]+/(\S+)", manifest.read_text())):
            files = {"opt/bin/flanneld": daemon, "opt/bin/install-conf": installer} | tools
            images.push(name, {"flannel": plugin} if "plugin" in name else files, Env=["PATH=/usr/sbin:/bin"])
        api.nodes.wait_condition(W1, "Ready", "False")
        kubectl = Kubectl(api.within("kube-flannel"))
        kubectl(f"apply -f {manifest}")
        kubectl("rollout status daemonset kube-flannel-ds")
        for node in (lab.MASTER, W1):
            api.nodes.wait_condition(node, "Ready")
        works = start_pair(api, lab.MASTER, W1)
        assert all(ip.startswith("10.244.") for ip in works.ips.values())
        assert "flannel.1" in lab.on(lab.MASTER, f"ip route get {works.ips['web']}")
        works()


def test_rsyslog_collects_every_line_of_every_run():
    with own_lab(workers=0) as api:
        files = debian.files("/usr/sbin/rsyslogd /usr/lib/*/rsyslog/imfile.so /usr/lib/*/rsyslog/lmnet.so")
        main = container(
            "exec /usr/sbin/rsyslogd -n -i NONE",
            image=images.push("rsyslog:1", files | {"etc/rsyslog.conf": RSYSLOG}),
            volumeMounts=[{"name": "logs", "mountPath": "/var/log", "readOnly": True}],
        )
        # The first run fails, and the second idles.
        script = f"seq 1000; [ -e /state/ran ] || {{ touch /state/ran; exit 1; }}; {IDLE}"
        source = container(script, volumeMounts=[{"name": "state", "mountPath": "/state"}])
        api.start(pod("collector", main, volumes=[{"name": "logs", "hostPath": {"path": "/var/log"}}]))
        api.pods.create(pod("source", source, volumes=[{"name": "state", "emptyDir": {}}]))

        def collected():
            text = api.exec("collector", "cat /tmp/collected")
            numbers = re.findall(
                rf"{api.namespace}_source_\S+ \S+Z stdout F (\d+)|source_{api.namespace}_main-\S+ \S+Z stdout F (\d+)",
                text,
            )
            assert sorted(int(a or b) for a, b in numbers) == sorted(list(range(1, 1001)) * 2), text[-500:]
            return True

        eventually(collected)
