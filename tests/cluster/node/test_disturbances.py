"""Pods keep running, and their users' files stay, while things around the node hang or go away."""

import contextlib
import os
import signal
import socket
import subprocess
import tempfile
from pathlib import Path

import pytest

from harness import container, eventually, lab, pod
from harness.own_lab import FIRST, ROUTER, WORKER, private_lab
from harness.pods import IDLE, container_status
from harness.private_node import NAME, private_node
from harness.workloads import wait_event


def host_path(path, name="v"):
    return {"name": name, "hostPath": {"path": str(path)}}


def mounting(script=IDLE, name="main", sub_path="", **fields):
    """A container with the volume `v` at /v."""
    mounts = [{"name": "v", "mountPath": "/v", "subPath": sub_path}]
    return container(script, name, volumeMounts=mounts, **fields)


def probe(path):
    return {"httpGet": {"port": 80, "path": path}, "periodSeconds": 1, "timeoutSeconds": 30}


def web(**fields):
    """A server that ignores SIGTERM, and is ready while /v/ready exists."""
    return mounting("trap '' TERM; exec httpd -f -h /v", readinessProbe=probe("/ready"), **fields)


def check_readiness_follows(api, directory):
    (directory / "ready").touch()
    api.pods.wait("p", lambda it: container_status(it)["ready"])
    (directory / "ready").unlink()
    api.pods.wait("p", lambda it: not container_status(it)["ready"], timeout=60)


def on(node, script, *arguments):
    """Runs a script among the node's mounts."""
    return lab.run(*node.enter, "sh", "-ec", script, "sh", *arguments)


def ctr(node, *arguments):
    return lab.run("ctr", "-a", node.agent / "containerd/c.sock", "-n", "k8s.io", *arguments)


@contextlib.contextmanager
def frozen(pid_file):
    pid = int(pid_file.read_text())
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def test_removing_a_pod_leaves_the_hosts_files_and_disks(node, solo, tmp_path):
    on(node, 'mount -t tmpfs --make-shared none "$1"; cd "$1"; mkdir -p sub/disk; echo 1 >sub/file', tmp_path)
    volumes = [host_path(tmp_path), {"name": "scratch", "emptyDir": {}}]
    spec = {"volumes": volumes, "automountServiceAccountToken": False}
    uid = solo.start(pod("p", mounting(sub_path="sub"), **spec))["metadata"]["uid"]
    on(node, 'mount -t tmpfs none "$1"; echo 2 >"$1/file"', tmp_path / "sub/disk")
    # From here on the mount table spells the pod's directory differently, and is not UTF-8.
    on(node, 'mkdir "$1"; mount -t tmpfs none "$1"', bytes(tmp_path) + b"/\xff")
    on(node, "cd /var/lib/kubelet; mv pods moved; ln -s moved pods")
    solo.pods.delete("p")
    solo.pods.wait_gone("p")
    assert on(node, 'cd "$1"; cat sub/file sub/disk/file', tmp_path) == "1\n2\n"
    assert not (node.directory / "kubelet/moved" / uid).exists()
    on(node, 'umount -l "$1"', tmp_path)


def test_a_removed_pause_image_comes_back(node, solo):
    listed = [line.split() for line in ctr(node, "images", "list").splitlines()]
    [digest] = [it[2] for it in listed if "/pause:" in it[0]]
    ctr(node, "images", "remove", "--sync", *(it[0] for it in listed if it[2] == digest))
    assert solo.run(pod("p", container("echo alive"))) == "alive\n"


def test_readiness_is_reported_while_a_container_is_stopped(solo, tmp_path):
    server = web(livenessProbe=probe("/none") | {"failureThreshold": 1, "terminationGracePeriodSeconds": 600})
    solo.pods.create(pod("p", server, volumes=[host_path(tmp_path)]))
    wait_event(solo, "p", "Killing")
    check_readiness_follows(solo, tmp_path)
    assert container_status(solo.pods.get("p"))["restartCount"] == 0


def test_readiness_is_reported_during_a_neighbours_hook(solo, tmp_path):
    hook = {"postStart": {"exec": {"command": ["sleep", "600"]}}}
    solo.pods.create(pod("p", web(), container(name="slow", lifecycle=hook), volumes=[host_path(tmp_path)]))
    check_readiness_follows(solo, tmp_path)
    assert "waiting" in container_status(solo.pods.get("p"), "slow")["state"]


def crashing(name="main", **fields):
    """A container that exits with 1 when /v/crash appears."""
    return mounting("until rm /v/crash; do sleep 0.5; done 2>&-; exit 1", name, **fields)


def check_restart_beside(api, directory, slow):
    api.pods.create(pod("p", crashing(), slow, container(name="later"), volumes=[host_path(directory)]))
    api.pods.wait("p", lambda it: container_status(it)["ready"])
    (directory / "crash").touch()
    after = api.pods.wait(
        "p", lambda it: container_status(it)["restartCount"] and container_status(it)["ready"]
    )
    waiting = [container_status(after, name)["state"] for name in ("slow", "later")]
    assert waiting == [{"waiting": {"reason": "ContainerCreating"}}] * 2


def test_a_container_restarts_during_a_neighbours_hook(solo, tmp_path):
    hook = {"postStart": {"exec": {"command": ["sleep", "600"]}}}
    check_restart_beside(solo, tmp_path, container(name="slow", lifecycle=hook))


def test_a_container_restarts_during_a_neighbours_pull(node, solo, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hosts = node.agent / "certs.d/silent.test/hosts.toml"
        hosts.parent.mkdir()
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        hosts.write_text(f'server = "{url}"\n[host."{url}"]\n')
        check_restart_beside(solo, tmp_path, container(name="slow", image="silent.test/app:1"))


@pytest.mark.long
def test_a_stalled_containerd_fails_no_probe(node, solo):
    alive = {"exec": {"command": ["true"]}, "periodSeconds": 1, "timeoutSeconds": 10, "failureThreshold": 1}
    solo.start(pod("p", container(livenessProbe=alive)))
    with frozen(node.agent / "containerd/pid"):
        # As with the kubelet, the runtime has two minutes to answer.
        [event] = eventually(lambda: solo.events.list(fieldSelector="reason=Unhealthy"), timeout=240, pause=1)
        assert "errored" in event["message"]
    solo.start(pod("other"))
    assert "Killing" not in [it["reason"] for it in solo.events.list()]


@pytest.mark.long
def test_restarts_of_the_agent_fail_no_job(node, solo):
    for round in range(3):
        for index in range(8):
            solo.pods.create(pod(f"p{round}{index}", container("true"), restartPolicy="Never", nodeName=NAME))
        wait_event(solo, f"p{round}0", "Created")
        node.restart()
    for name in solo.pods.names():
        ended = solo.pods.wait(name, lambda it: it["status"]["phase"] in ("Succeeded", "Failed"))
        assert container_status(ended)["state"]["terminated"]["reason"] == "Completed"


@pytest.mark.long
def test_readiness_is_reported_while_containerd_hangs(node, solo, tmp_path):
    (tmp_path / "ready").touch()
    solo.start(pod("p", web(), volumes=[host_path(tmp_path)]))
    with frozen(node.agent / "containerd/pid"):
        (tmp_path / "ready").unlink()
        solo.pods.wait("p", lambda it: not container_status(it)["ready"], timeout=60)
    solo.nodes.wait_condition(NAME, "Ready")


def test_pruned_containers_stay_done(node, solo):
    spec = {"initContainers": [container("true", "init")], "restartPolicy": "Never"}
    solo.pods.create(pod("p", container(), container("exit 3", "once"), **spec))
    found = solo.pods.wait("p", lambda it: container_status(it, "once")["state"]["terminated"])
    done = [container_status(found, name) for name in ("init", "once")]
    ctr(node, "containers", "delete", *(it["containerID"].split("//")[1] for it in done))
    # Its CRI service reads the containers only when it starts.
    os.kill(int((node.agent / "containerd/pid").read_text()), signal.SIGKILL)
    solo.pods.patch("p", {"spec": {"activeDeadlineSeconds": 3600}})
    later = solo.pods.wait("p", lambda it: it["status"]["observedGeneration"] == 2)
    assert [container_status(later, it["name"]) for it in done] == done


@pytest.mark.long
def test_a_hung_share_holds_up_only_its_own_pods(node, solo, tmp_path):
    # A FUSE mount whose server never answers.
    with open("/dev/fuse", "r+b", buffering=0) as server:
        mount = ["mount", "-ic", "-t", "fuse", "-o", "fd=0,rootmode=40000,user_id=0,group_id=0", "nas"]
        subprocess.run([*node.enter, *mount, tmp_path], stdin=server, check=True, timeout=60)
        solo.pods.create(pod("user", mounting(), volumes=[host_path(tmp_path)]))
        assert "does not respond" in wait_event(solo, "user", "FailedMount")["message"]
        above = [host_path(tmp_path.parent)]
        solo.pods.create(pod("below", mounting(sub_path=f"{tmp_path.name}/data"), volumes=above))
        assert "does not respond" in wait_event(solo, "below", "Failed")["message"]
        link = node.agent.parent / "link"
        link.symlink_to(tmp_path)
        for index in range(20):
            solo.pods.create(pod(f"linked{index}", mounting(), volumes=[host_path(link / str(index))]))
        for index in range(20):
            wait_event(solo, f"linked{index}", "FailedMount")
        solo.start(pod("other", mounting(sub_path="sound"), volumes=above))
        solo.pods.delete("user")
        solo.pods.wait_gone("user")
    on(node, 'umount -lc "$1"', tmp_path)


@pytest.fixture
def small_disk(monkeypatch, tmp_path):
    """Puts new temporary directories, and so a private node, on a disk of 2 GiB."""
    with tempfile.TemporaryDirectory() as point:
        lab.run("mkfs.ext4", "-q", tmp_path / "disk", "2G")
        lab.run("mount", "-o", "loop", tmp_path / "disk", point)
        (tmp_path / "disk").unlink()
        monkeypatch.setattr(tempfile, "tempdir", point)
        yield Path(point)
        lab.run("umount", "--lazy", point)


@pytest.mark.long
def test_ended_containers_go_before_pods_are_evicted(small_disk):
    with private_node() as node:
        on(node, "mount -t tmpfs none /var/log")
        node.restart(evictionHard={"nodefs.available": "50%"})
        api = node.api.new_namespace()
        api.start(pod("web"))
        api.pods.create(pod("dump", container("fallocate -l 1200M /dump && exit 3"), restartPolicy="Never"))
        ended = api.pods.wait("dump", lambda it: it["status"]["phase"] == "Failed")
        assert container_status(ended)["state"]["terminated"]["exitCode"] == 3
        eventually(lambda: (disk := os.statvfs(small_disk)).f_bavail > disk.f_blocks / 2)
        assert container_status(api.pods.get("dump")) == container_status(ended)
        assert container_status(api.pods.get("web"))["ready"]


def test_containers_restart_while_the_api_hangs(tmp_path):
    with private_lab("away", 1) as cluster:
        api = cluster.admin().new_namespace()
        api.secrets.create({"metadata": {"name": "s"}, "stringData": {"A": "sesame"}})
        api.configmaps.create({"metadata": {"name": "c"}, "data": {"B": "blue"}, "immutable": True})
        sources = [{"secretRef": {"name": "s"}}, {"configMapRef": {"name": "c"}}]
        app = mounting("echo $A $B >>/v/runs; until rm /v/crash; do sleep 0.2; done; exit 1", envFrom=sources)
        api.start(pod("p", app, volumes=[host_path(tmp_path)], nodeName=WORKER))
        with frozen(cluster.data(FIRST) / "kijabi.pid"):
            (tmp_path / "crash").touch()
            eventually(lambda: (tmp_path / "runs").read_text() == "sesame blue\n" * 2)
        after = api.pods.wait("p", lambda it: container_status(it)["restartCount"] == 1)
        assert container_status(after)["lastState"]["terminated"]["exitCode"] == 1


@pytest.mark.long
def test_an_agent_that_starts_without_the_api_resolves_outside_names(tmp_path):
    with private_lab("names", 1) as cluster, contextlib.ExitStack() as stack:
        server = ["dnsmasq", "-kRh", "-C/dev/null", "--pid-file", "--host-record=far.test,192.0.2.7"]
        stack.callback(stack.enter_context(subprocess.Popen(server)).terminate)
        (tmp_path / "resolv.conf").write_text(f"nameserver {ROUTER}\n")
        (cluster.data(WORKER) / "agent/config.yaml").write_text(f"resolvConf: {tmp_path}/resolv.conf")
        eventually(lambda: "172.16.0.0" in cluster.on(WORKER, "nft list maps"), "the master as a standby")
        cluster.control("halt", FIRST)
        pid = int((cluster.data(WORKER) / "kijabi.pid").read_text())
        os.kill(pid, signal.SIGTERM)
        eventually(lambda: not Path(f"/proc/{pid}/exe").exists())
        cluster.control("start", WORKER)
        dig = "dig +time=1 +tries=1 @10.96.0.10"
        eventually(lambda: "192.0.2.7" in cluster.on(WORKER, f"{dig} far.test"), pause=1)
        eventually(lambda: "SERVFAIL" in cluster.on(WORKER, f"{dig} kubernetes.default.svc.cluster.local"))
        cluster.control("start", FIRST)
        eventually(
            lambda: "10.96.0.1\n" in cluster.on(WORKER, f"{dig} kubernetes.default.svc.cluster.local"),
            pause=1,
        )
