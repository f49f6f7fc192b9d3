"""Arguments of `init` and `join` for the node agent, the controllers and the scheduler."""

import re
import subprocess
from pathlib import Path

import pytest

from harness import container, eventually, images, pod
from harness.own_lab import FIRST, MASTERS, WORKER, private_lab
from harness.pods import IMAGE
from harness.private_node import init_refusal

PROFILES = """apiVersion: kubescheduler.config.k8s.io/v1
kind: KubeSchedulerConfiguration
profiles: [{schedulerName: default-scheduler}, {schedulerName: own}]
"""


def test_arguments_take_effect_and_joining_machines_get_the_clusters(tmp_path):
    (tmp_path / "resolv").write_text("nameserver 192.168.1.1\nsearch corp.example\n")
    (tmp_path / "scheduler").write_text(PROFILES)
    flags = f"""--pod-network-cidr=172.16.0.0/16,2001:db8::/112 --ipv6-masquerade --resolv-conf={tmp_path}/resolv
        --kubelet-arg=max-pods=200 --kubelet-arg=container-log-max-size=1Ki --scheduler-arg=config={tmp_path}/scheduler
        --controller-manager-arg=node-cidr-mask-size-ipv4=22 --controller-manager-arg=node-cidr-mask-size-ipv6=120"""
    with private_lab("k", 1, *flags.split(), families="4,6") as lab:
        api = lab.admin().new_namespace()
        assert (
            "node-role.kubernetes.io/control-plane:NoSchedule"
            in (lab.folder / FIRST / "init.log").read_text()
        )
        assert api.nodes.get(FIRST)["status"]["capacity"]["pods"] == "200"
        assert api.nodes.get(WORKER)["spec"]["podCIDRs"] == ["172.16.4.0/22", "2001:db8::100/120"]
        assert re.search("saddr 2001:db8::100/120 .*ff00::/8 masquerade", lab.on(WORKER, "nft list ruleset"))

        images.load(lab.data(FIRST) / "agent", f"docker.io/library/{IMAGE}")
        place = {"schedulerName": "own", "nodeSelector": {"kubernetes.io/hostname": FIRST}}
        api.start(
            pod("talker", container(command=["sh", "-c", "seq 100; sleep 999"]), dnsPolicy="Default", **place)
        )
        assert "corp.example" in api.exec("talker", "cat /etc/resolv.conf")
        eventually(lambda: [*Path("/var/log/pods").glob(f"{api.namespace}_talker_*/*/0.log.*")])

        (lab.data(FIRST) / "manifests").mkdir()
        (lab.data(FIRST) / "manifests/torn.yaml").write_text("a: [\n")
        eventually(lambda: "torn.yaml" in lab.kijabi(FIRST, "status", check=None))


@pytest.mark.long
def test_masters_share_them_and_a_backup_brings_them_back(tmp_path):
    (tmp_path / "scheduler").write_text(PROFILES)
    flags = f"""--kubelet-arg=max-pods=200 --kubelet-arg=pod-max-pids=900 --scheduler-arg=config={tmp_path}/scheduler
        --controller-manager-arg=node-cidr-mask-size=22"""
    with private_lab("q", 2, *flags.split(), workers=0) as lab:
        second = MASTERS[1]
        lab.healthy(FIRST)
        assert (lab.data(second) / "scheduler.yaml").read_text() == PROFILES
        lab.kijabi(FIRST, f"backup cluster {tmp_path}/backup.tar")

        (lab.data(second) / "components.yaml").unlink()
        lab.control("halt", second)
        lab.control("start", second)
        eventually(lambda: "node-cidr-mask-size" in lab.kijabi(FIRST, "status", check=None))

        for machine in (second, FIRST):
            lab.kijabi(machine, "reset --force")
        (lab.data(FIRST) / "scheduler.yaml").unlink()
        own = f"--node-name new --detached --admin-kubeconfig {tmp_path}/admin.conf --kubelet-arg=pod-max-pids=800"
        lab.kijabi(FIRST, f"init --from-backup {tmp_path}/backup.tar {own}")
        node = lab.admin().nodes.get("new")
        assert node["status"]["capacity"]["pods"] == "200" and node["spec"]["podCIDR"].endswith("/22")
        assert "podPidsLimit: 800" in (lab.data(FIRST) / "components.yaml").read_text()
        assert (lab.data(FIRST) / "scheduler.yaml").read_text() == PROFILES


@pytest.mark.parametrize(
    ("flag", "said"),
    [
        ("--kubelet-arg=max-pod=9", "did you mean max-pods?"),
        ("--kubelet-arg=container-log-max-files=1", "2 or more"),
        ("--resolv-conf=/missing", "cannot read /missing"),
        ("--controller-manager-arg=node-cidr-mask-sise=9", "did you mean node-cidr-mask-size?"),
        ("--controller-manager-arg=node-cidr-mask-size=9", "each node gets a /9"),
        ("--controller-manager-arg=node-cidr-mask-size=32", "no room"),
        ("--apiserver-arg=secure-port=1", "use --apiserver-bind-port"),
        ("--apiserver-arg=store-servers=unix:///a", "--etcd-servers is set by the machine"),
        ("--apiserver-arg=tls-min-version=1.3", "--tls-min-version"),
        ("--apiserver-arg=tls-cipher-suites=TLS_NONE", "TLS_NONE not supported"),
        ("--apiserver-arg=authorization-mode=RBAC", "must include Node and RBAC"),
        ("--apiserver-arg=feature-gates=Missing=true", "has no gate Missing"),
        ("--apiserver-arg=token-auth-file=/missing", "--apiserver-arg token-auth-file"),
        ("--apiserver-arg=enable-admission-plugins=Missing", "Missing"),
        ("--tls-san=api.example:6443", "without a port"),
        ("--service-dns-domain=a_b", "expected a DNS name"),
        ("--scheduler-arg=config=/missing", "cannot read /missing"),
    ],
)
def test_a_bad_argument_is_refused(tmp_path, flag, said):
    assert said in init_refusal(tmp_path, "true", flag)


def test_a_wrong_value_in_the_file_is_refused(tmp_path):
    (tmp_path / "components.yaml").write_text("kubelet: {maxPods: many}")
    assert "components.yaml: kubelet: maxPods: invalid type" in init_refusal(tmp_path, "true", "--dry-run")


def test_a_wrong_type_in_the_schedulers_file_is_named_by_its_key(tmp_path):
    (tmp_path / "file").write_text(PROFILES.replace("own}", "own, percentageOfNodesToScore: [1]}"))
    said = init_refusal(tmp_path, "true", f"--scheduler-arg=config={tmp_path}/file")
    assert "percentageOfNodesToScore: invalid type" in said


@pytest.mark.parametrize("file", ["machine.yaml", "flags.yaml"])
def test_a_misspelt_key_is_named_with_the_right_one(tmp_path, file):
    (tmp_path / "flags.yaml").write_text("{}")
    (tmp_path / file).write_text("node-nmae: a\nversion: 1\n")
    assert "did you mean node-name?" in init_refusal(tmp_path, "true", f"--config={tmp_path}/flags.yaml")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("token: 123456.1234567890123456", "put it in quotes"),
        ("provider-id: 0x10", "put it in quotes"),
        ("apiVersion: kubeadm.k8s.io/v1beta4\n---\nkind: A", "kubeadm's configuration is not read"),
        # These get as far as the preflight checks.
        ("# nothing yet", "ERROR Hostname"),
        ("node-ip: 192.0.2.2", "ERROR Hostname"),
    ],
)
def test_a_file_of_flags_is_not_misread(tmp_path, text, said):
    (tmp_path / "flags.yaml").write_text(text)
    assert said in init_refusal(tmp_path, "true", f"--config={tmp_path}/flags.yaml", "--node-name=_")


@pytest.mark.parametrize("capability", ["sys_admin", "net_admin"])
def test_a_missing_capability_is_named(tmp_path, capability):
    without = f"unshare --net setpriv --bounding-set=-{capability} --inh-caps=-all"
    init = f"kijabi init --dry-run --node-ip=192.0.2.1 --data-dir={tmp_path}"
    said = subprocess.run(f"{without} {init}".split(), capture_output=True, text=True, timeout=60).stderr
    assert f"CAP_{capability.upper()}" in said and "nftables" not in said, said
