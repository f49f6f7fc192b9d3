"""A node's disks, its containerd's configuration, its upgrade, and what many pods leave behind."""

import os
import re
import shutil
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness import container, eventually, lab, pod
from harness.pages import example
from harness.pods import IDLE, condition, container_status
from harness.private_node import NAME
from kubelet import hosts, session
from kubelet.case import SCRATCH
from kubelet.disturbances import disturbed

CRI = "io.containerd.grpc.v1.cri"


@pytest.fixture
def host():
    with hosts.disposable() as host:
        yield host


@pytest.fixture
def api(host):
    return session.furnish(host.api, "test")


def bound(name, script=IDLE, main=None, **spec):
    """A pod on the node, with an emptyDir at /v."""
    main = container(script, volumeMounts=SCRATCH["volumeMounts"], **main or {})
    return pod(name, main, volumes=SCRATCH["volumes"], nodeName=NAME, **spec)


def handler(name):
    return f'[plugins."{CRI}".containerd.runtimes.{name}]\nruntime_type = "io.containerd.runc.v2"\n'


def config_file(host):
    return Path(f"{host.root}{host.agent}/containerd/config.toml")


def handlers(host):
    return tomllib.loads(config_file(host).read_text())["plugins"][CRI]["containerd"]["runtimes"]


def check_runs_with(api, name):
    api.runtimeclasses.create({"metadata": {"name": name}, "handler": name})
    api.start(bound(name, runtimeClassName=name, hostNetwork=True))


@pytest.mark.long
def test_others_handlers_survive_and_installed_ones_are_found(host, api, tmp_path, monkeypatch):
    # As NVIDIA's GPU Operator does: earlier versions edit the file, later ones import theirs.
    (tmp_path / "99.toml").write_text("version = 2\n" + handler("imported"))
    file = config_file(host)
    file.write_text(f'imports = ["{tmp_path}/*.toml"]\n{file.read_text()}\n{handler("added")}')
    host.signal_containerd("HUP")
    eventually(lambda: handlers(host)["imported"])
    check_runs_with(api, "added")
    (tmp_path / "second").write_text(handler("second"))
    for edit in (f'imports = ["{tmp_path}/second"]', 'oom_score = "refused"'):
        file.write_text(f"{edit}\n{file.read_text()}")
        host.signal_containerd("HUP")
        eventually(lambda: edit not in file.read_text())
        eventually(lambda: host.run(f"ctr -a {host.agent}/containerd/c.sock version"), pause=0.5)
        api.start(bound(f"after-{edit[:3]}", hostNetwork=True))

    (tmp_path / "nvidia-container-runtime").symlink_to(shutil.which("runc"))
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    host.stop_agent()
    host.start_agent()
    check_runs_with(api, "nvidia")
    assert {"added", "imported", "second"} < handlers(host).keys()
    assert container_status(api.pods.get("added"))["restartCount"] == 0


@pytest.mark.long
def test_a_slow_containerd_keeps_its_settings_and_a_refused_addition_goes(host, api, tmp_path, monkeypatch):
    script = f'''#!/bin/sh
    [ "$1" != --config ] || grep -q nonsense "$2" || sleep 35
    exec {shutil.which("containerd")} "$@"'''
    (tmp_path / "containerd").write_text(script)
    (tmp_path / "containerd").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    host.stop_agent()
    (config_file(host).parents[1] / "containerd.toml").write_text(handler("own"))
    config_file(host).write_text('oom_score = "nonsense"\n' + config_file(host).read_text())
    host.start_agent()
    check_runs_with(api, "own")


def test_a_pruned_init_container_does_not_run_beside_the_next(host, api):
    api.pods.create(
        bound("p", initContainers=[container("true", "one"), container(name="two")], hostNetwork=True)
    )
    before = api.pods.wait("p", lambda it: container_status(it, "two")["state"]["running"])
    with disturbed("pruned-containers", host, api):
        api.start(bound("later", initContainers=[container("true", "one")], hostNetwork=True))
    assert container_status(api.pods.get("p"), "one") == container_status(before, "one")


def new_disk(host, place, size):
    """Mounts it for the next boot."""
    script = f'mkdir -p {place}; mkfs.ext4 -q "$0" {size}; mount -o loop,nobarrier "$0" {place}; rm "$0"'
    lab.run(*host.outside, "sh", "-ec", script, host.servers.directory / "new.img")


@pytest.mark.long
@pytest.mark.parametrize(
    ("place", "size", "fill"),
    [
        ("agent/containerd/root", "300M", "fallocate -l 220M /file"),
        ("log", "12M", "yes $(seq 999) | head -c 8000000"),
    ],
)
def test_only_the_pod_that_fills_a_separate_disk_is_evicted(host, api, place, size, fill):
    host.power_off()
    new_disk(host, host.disk / place, size)
    host.power_on()
    eventually(lambda: host.load_image() is None, pause=1)
    api.start(bound("larger", f"fallocate -l 400M /v/file; {IDLE}"))
    api.pods.create(bound("hog", f"{fill}; sleep 3600"))
    api.pods.wait("hog", lambda it: it["status"]["reason"] == "Evicted")
    assert container_status(api.pods.get("larger"))["ready"]


@pytest.mark.long
def test_an_agent_starts_on_a_disk_without_a_free_byte(host, api):
    api.start(bound("hog"))
    host.stop_agent()
    host.signal_containerd("KILL")
    host.run(
        "cd /var/lib/kubelet/pods/*/volumes/*/v; fallocate -l 850M a; cat /dev/zero >b || sync -f b; yes >c || true"
    )
    host.start_agent()
    api.pods.wait("hog", lambda it: it["status"]["reason"] == "Evicted")


@pytest.mark.long
def test_the_hosts_own_logs_evict_nobody(host, api):
    host.run("mount -t tmpfs -o size=40M none /var/log; fallocate -l 34M /var/log/syslog")
    api.start(bound("talker", f"yes $(seq 999) | head -c 1500000; {IDLE}"))
    # Its eviction shows that the agent has looked.
    limits = {"resources": {"limits": {"ephemeral-storage": "1Mi"}}}
    api.pods.create(bound("over", f"sleep 20; fallocate -l 2M /v/file; {IDLE}", limits))
    api.pods.wait("over", lambda it: it["status"]["reason"] == "Evicted")
    assert container_status(api.pods.get("talker"))["ready"]
    assert condition(api.nodes.get(NAME), "DiskPressure")["status"] == "False"


@pytest.mark.long
def test_the_data_moves_to_another_disk(host, api):
    api.start(bound("talker", f"yes $(seq 999) | head -c 1500000; {IDLE}"))
    hog = api.start(bound("hog"))["metadata"]["uid"]
    api.start(
        bound(
            "p", f"echo run >>/v/runs; [ $(wc -l </v/runs) = 2 ] && exit; {IDLE}", restartPolicy="OnFailure"
        )
    )
    eventually(lambda: host.run("cat /var/lib/kubelet/pods/*/volumes/*/v/runs"))
    host.power_off()
    new_disk(host, host.disk / "ssd", "2G")
    # The machine has no systemd, and is off.
    steps = re.sub("systemctl .*", "", example("node.md", "sh", "fstab"))
    places = {"/var/lib/kijabi": host.agent, "/mnt/ssd": host.disk / "ssd", "/etc/fstab": host.disk / "fstab"}
    for name, place in (places | {"\nmount ": f"\nmount -T {host.disk}/fstab "}).items():
        steps = steps.replace(name, str(place))
    lab.run(*host.outside, "sh", "-ec", f"{steps}\nrm -rf {host.agent}.old")
    host.power_on()
    api.pods.wait("p", lambda it: it["status"]["phase"] == "Succeeded")
    api.start(bound("new"))
    api.nodes.wait(NAME, lambda it: int(it["status"]["allocatable"]["ephemeral-storage"]) > 1 << 30)
    # The volumes of older pods are still on the first disk, with the logs.
    host.run(f"cd /var/lib/kubelet/pods/{hog}/volumes/*/v; fallocate -l 750M file")
    api.pods.wait("hog", lambda it: it["status"]["reason"] == "Evicted")
    api.pods.wait("talker", lambda it: container_status(it)["ready"])


@pytest.mark.long("KIJABI_OLDER_BINARY")
def test_an_upgrade_and_its_way_back_restart_no_container():
    older = os.environ.get("KIJABI_OLDER_BINARY") or pytest.skip("KIJABI_OLDER_BINARY names no release")
    with hosts.disposable(program=older) as host:
        api = session.furnish(host.api, "test")
        probe = {"exec": {"command": ["true"]}, "periodSeconds": 2}
        main = {
            "livenessProbe": probe,
            "readinessProbe": probe,
            "envFrom": [{"secretRef": {"name": "login"}}],
        }
        init = [container("true", "init"), container(name="side", restartPolicy="Always")]
        before = api.start(bound("p", main=main, initContainers=init))
        for generation, host.program in enumerate(["kijabi", older, "kijabi"], 2):
            host.stop_agent()
            api.pods.patch("p", {"spec": {"activeDeadlineSeconds": 9000 - generation}})
            host.start_agent()
            api.start(bound(f"new-{generation}"))
            after = api.pods.wait("p", lambda it: it["status"]["observedGeneration"] == generation)
            for name in ("main", "init", "side"):
                assert container_status(after, name) == container_status(before, name)
            assert (
                condition(after, "Ready")["lastTransitionTime"]
                == condition(before, "Ready")["lastTransitionTime"]
            )
        assert "containerd-additions.toml" not in host.run(f"ls {host.agent}")


@pytest.mark.long
def test_host_ports_that_are_restored_during_a_slow_teardown_go(host, api):
    for port in (4001, 4002):
        api.start(bound(f"p{port}", main={"ports": [{"containerPort": 80, "hostPort": port}]}))
    # A teardown begins with the rules and ends with the record. The second pod's restoration comes between.
    for port in (4001, 4002):
        host.run(
            f"iptables -t nat -S CNI-HOSTPORT-DNAT | sed -n '/dports {port}/s/^-A/iptables -t nat -D/p' | sh"
        )
        eventually(lambda: f"dports {port}" in host.run("iptables-save"), pause=0.5)
    host.run("rm $(grep -l ':4001' /var/lib/cni/results/*)")
    eventually(lambda: "dports 4001" not in host.run("iptables-save"), pause=0.5)
    assert "dports 4002" in host.run("iptables-save")


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_a_thousand_short_pods_leave_nothing(host, api):
    agent = "/proc/$(cat /run/agent.pid)"
    listings = {
        "snapshots": f"ls {host.agent}/containerd/root/*/snapshots",
        "rules": "nft list ruleset; iptables-save",
        "mounts": "cat /proc/self/mounts",
        "devices": "ip -o link",
        "cgroups": f"find /sys/fs/cgroup{host.cgroup} /sys/fs/cgroup/*{host.cgroup} -type d || true",
        "files": f"find {host.agent}/pods {host.agent}/log/pods {host.agent}/cni /var/lib/kubelet /var/log",
        "descriptors": f"ls {agent}/fd",
    }

    def counts():
        return {name: host.run(script).count("\n") for name, script in listings.items()}

    def memory():
        return int(host.run(f"grep RssAnon {agent}/status").split()[1]) >> 10

    def run(numbers):
        def one(number):
            # A network costs as much as the rest of a pod.
            ports = [{"containerPort": 80, "hostPort": 40000 + number}] * (number % 10 == 0)
            name, main = f"p{number}", {"ports": ports, "envFrom": [{"secretRef": {"name": "login"}}]}
            api.pods.create(bound(name, "true", main, restartPolicy="Never", hostNetwork=not ports))
            eventually(lambda: api.pods.get(name)["status"]["phase"] == "Succeeded", pause=1.5)
            api.pods.delete(name)

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(one, numbers))
        eventually(lambda: not api.pods.list() and not host.run("ls /var/log/pods"))

    api.networkpolicies.create({"metadata": {"name": "deny"}, "spec": {"podSelector": {}}})
    run(range(20))
    before, used = counts(), memory()
    run(range(20, 20 + int(os.environ.get("KIJABI_SHORT_PODS", 1000))))

    def is_back():
        now = counts()
        print(before, now, f"{used} MiB, then {memory()}")
        return all(now[it] <= before[it] + 2 for it in now) and memory() <= used + 10

    eventually(is_back, pause=5)
