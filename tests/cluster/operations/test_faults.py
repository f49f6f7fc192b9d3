"""Three masters and two workers go on without any one of them. `-rP` shows the longest pauses of writes."""

import contextlib
import itertools
import os
import re
import signal
import subprocess
import threading
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest

from harness import IMAGE, Api, eventually, images, pod, serial
from harness.commands import has
from harness.lab import WORKERS, network_of, run
from harness.machines import shifted
from harness.objects import named
from harness.own_lab import FIRST, MASTERS, TOKEN, TRUSTING, WORKER, private_lab
from harness.pods import container_status
from harness.version import KUBERNETES, MINOR
from harness.workloads import is_ready, name_of, wait_pods, workload
from life.load import revision

# With this short a grace period, a busy host would lose nodes.
pytestmark = [serial, pytest.mark.timeout(900)]
LEASES = ["kube-scheduler", "kube-controller-manager"]
THROTTLES = Path("/sys/fs/cgroup/blkio")


class Client(contextlib.ExitStack):
    """Writes and watches through a worker's local endpoint, which alone has to notice a failed server."""

    def __init__(self, lab, worker):
        super().__init__()
        self.has_expired, self.versions, self.events, self.times = False, set(), [], [time.monotonic()]
        self.stopped, self.namespace = threading.Event(), lab.admin().new_namespace().namespace
        self.callback(self.stopped.set)
        with network_of(f"/run/netns/{lab.name}-{worker}"):
            self.maps = eventually(
                lambda: Api(lab.data(FIRST) / "local.conf").within(self.namespace).configmaps
            )
            self.events.append(revision(self.maps.get("")))
            for step in (self.write, self.watch):
                threading.Thread(target=self.repeat, args=[step], daemon=True).start()

    def repeat(self, step):
        while not self.stopped.wait(0.05):
            with contextlib.suppress(AssertionError, OSError, ValueError):
                step()

    def write(self):
        name = str((number := len(self.times)) // 16)
        body = named(name, apiVersion="v1", kind="ConfigMap", data={str(number): ""})
        self.versions.add(revision(self.maps.patch(name, body, "apply", fieldManager=str(number))))
        self.times.append(time.monotonic())

    def watch(self):
        for type, item in self.maps.watch(resourceVersion=self.events[-1]):
            if type == "ERROR":
                self.has_expired |= item["code"] == 410
                return
            self.events.append(revision(item))

    def check(self, admin):
        """Waits for more writes. All must be stored and watched, in order and without another list."""
        count = len(self.times) + 20
        eventually(lambda: len(self.times) >= count, "writes", timeout=90)
        versions = set(self.versions)
        eventually(lambda: self.has_expired or versions <= set(self.events), "their events", timeout=60)
        assert not self.has_expired and all(a < b for a, b in itertools.pairwise(self.events))
        stored = eventually(lambda: admin.within(self.namespace).configmaps.list())
        assert {key for it in stored for key in it["data"]} >= set(map(str, range(1, count)))


@pytest.fixture(scope="module")
def lab():
    with private_lab("f", 3, "--node-monitor-grace-period=16s", workers=2) as lab:
        images.load(lab.data(WORKERS[1]) / "agent", f"docker.io/library/{IMAGE}")
        lab.admin().serviceaccounts.wait("default")
        # When a process died or was paused, and whose. Others log that they no longer lead.
        lab.ends = []
        yield lab


@pytest.fixture
def clients(lab):
    with Client(lab, WORKERS[0]) as first, Client(lab, WORKERS[1]) as second:
        yield first, second


def holder(lab, lease):
    """The present one by all logs, in which no two terms may overlap."""
    changes, leader = [(time, machine, "no longer") for time, machine in lab.ends], None
    for machine in MASTERS:
        found = re.findall(rf'^(\S+) .*(became|no longer) leader lease="{lease}"', lab.log(machine), re.M)
        changes += [(datetime.fromisoformat(time), machine, change) for time, change in found]
    for _, machine, change in sorted(changes):
        if change == "became":
            assert leader in (None, machine), sorted(changes)
            leader = machine
        elif leader == machine:
            leader = None
    return leader


def stop(lab, machine):
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        os.kill(lab.pid(machine), signal.SIGTERM)
    run("flock", lab.data(machine) / "machine.lock", "true")


def inflict(lab, machine, fault, undo):
    """Begins a fault; `undo` registers the calls that end it."""
    store, pid = lab.data(machine) / "store", lab.pid(machine)
    if fault in ("stop", "kill", "halt", "full disk"):
        undo(lab.control, "start", machine)
    # A successor may lead before a slow `halt` returns.
    if fault in ("kill", "crash", "halt", "pause"):
        lab.ends.append((datetime.now(UTC), machine))
    match fault:
        case "stop":
            stop(lab, machine)
        case "kill" | "crash":
            os.kill(pid, signal.SIGKILL)
        case "halt" | "cut":
            lab.control(fault, machine)
            undo(lab.control, "mend", machine)
        case "pause":
            os.kill(pid, signal.SIGSTOP)
            undo(os.kill, pid, signal.SIGCONT)
        case "full disk":
            assert "No space" in subprocess.getoutput(f"dd if=/dev/zero of={store}/filler bs=64k count=20000")
            undo((store / "filler").unlink)
            undo(stop, lab, machine)
        case "slow disk":
            (group := THROTTLES / lab.name).mkdir()
            undo(group.rmdir)
            undo(
                lambda: [
                    (THROTTLES / "cgroup.procs").write_text(it)
                    for it in (group / "cgroup.procs").read_text().split()
                ]
            )
            device = run("findmnt", "-no", "MAJ:MIN", store).strip()
            (group / "blkio.throttle.write_iops_device").write_text(f"{device} 10")
            (group / "cgroup.procs").write_text(str(pid))
        case offset:
            (store.parent / "../clock").write_text(offset)
            undo((store.parent / "../clock").write_text, "+0")
    if fault == "crash":
        time.sleep(2)  # the unit's RestartSec
        lab.control("start", machine)


@contextlib.contextmanager
def failing(lab, clients, fault, machine):
    """Yields a client of another master during the fault. `machine` may be the store's leader or follower."""
    leader, began = eventually(lab.leader), [len(it.times) - 1 for it in clients]
    victim = {"leader": leader, "follower": min(set(MASTERS) - {leader})}.get(machine, machine)
    other, own = lab.admin(min(set(MASTERS) - {victim})), lab.admin(victim)
    with contextlib.ExitStack() as stack:
        inflict(lab, victim, fault, stack.callback)
        for client in clients:
            client.check(other)
        yield other
        quiet = {"watch": 1, "timeoutSeconds": 1, "resourceVersion": revision(other.secrets.get(""))}
    eventually(lambda: own.request("GET", "/readyz", timeout=5))
    # A watch moves here from another server, with a version from before this one's start.
    assert own.request("GET", other.secrets.path(), params=quiet).text == ""
    other.nodes.wait_condition(victim, "Ready")
    for client in clients:
        client.check(own)
    pauses = [b - a for it, first in zip(clients, began) for a, b in itertools.pairwise(it.times[first:])]
    print(f"{fault} of {machine}: no write for {max(pauses):.2f} s")


def scheduled(name):
    return pod(name, nodeSelector={"kubernetes.io/hostname": WORKER})


def test_the_pods_of_a_lost_worker_move_and_its_containers_go_when_it_returns(lab):
    def containers():
        ctr = ["ctr", "-a", lab.data(node) / "agent/containerd/c.sock", "-n", "k8s.io", "containers"]
        return run(*ctr, "list", "-q", f'labels."io.kubernetes.pod.name"=={name_of(old)}')

    api, at_once = lab.admin(), {"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 0}
    eventually(lambda: list(map(is_ready, api.nodes.list())) == [True] * 5)
    assert api.nodes.names(labelSelector="node-role.kubernetes.io/control-plane") == MASTERS
    for worker in WORKERS:
        api.nodes.patch(worker, named(worker, {"worker": ""}))
    api.deployments.create(workload("moves", {"tolerations": [at_once], "nodeSelector": {"worker": ""}}))
    [old] = wait_pods(api, "moves", 1)
    lab.control("cut", node := old["spec"]["nodeName"])
    eventually(lambda: is_ready(api.pods.list(fieldSelector=f"spec.nodeName!={node}")[0]))
    assert api.pods.get(name_of(old))["metadata"]["deletionTimestamp"] and containers()
    lab.control("mend", node)
    assert wait_pods(api, "moves", 1)[0]["spec"]["nodeName"] != node and not containers()
    api.deployments.delete("moves")
    api.nodes.wait(node, lambda it: is_ready(it) and not it["spec"].get("taints"))


@pytest.mark.parametrize("fault, machine", [("cut", "leader"), ("kill", "leader"), ("halt", "follower")])
def test_clients_and_scheduling_go_on_without_a_master(lab, clients, fault, machine):
    with failing(lab, clients, fault, machine) as api:
        api.start(scheduled(fault))
    eventually(lambda: all(holder(lab, it) for it in LEASES))


def test_masters_get_the_next_version_under_load_and_a_worker_under_its_pods(lab, clients):
    def versions():
        return [it["status"]["nodeInfo"]["kubeletVersion"] for it in lab.admin().nodes.list()]

    before, old, newer = lab.admin().start(scheduled("stays")), versions()[0], lab.folder / "bin/newer"
    new = old.replace(KUBERNETES, f"1.{int(MINOR) + 1}")
    # An optimised build also has the version as the operands of two instructions.
    pattern = f"{re.escape(old[3:])}(?:(?<={old})|(?=.{{1,12}}{old[:4]}))".encode()
    newer.write_bytes(re.sub(pattern, new[3:].encode(), (lab.folder / "bin/kijabi").read_bytes(), flags=re.S))
    newer.chmod(0o755)
    join = (
        f"join {lab.address(FIRST)} --token {TOKEN} {TRUSTING} --detached --data-dir {lab.data(WORKER)}-other"
    )
    refusal = lab.control("exec", WORKER, newer, *join.split(), check=False)
    has(refusal, "[ERROR KubeletVersion]", "upgrade the control plane first")
    for machine in MASTERS:
        with failing(lab, clients, "stop", machine):
            (lab.folder / machine / "kijabi").hardlink_to(newer)
    eventually(lambda: versions() == [new] * 3 + [old] * 2 and all(holder(lab, it) for it in LEASES))

    stop(lab, WORKER)
    (lab.folder / WORKER / "kijabi").hardlink_to(newer)
    # As if the next version configured containerd differently, and so restarted it.
    (lab.data(WORKER) / "agent/containerd/config.toml").write_text("")
    lab.control("start", WORKER)
    # The agent has synchronised the old pods by the time that it has started a new one.
    lab.admin().start(scheduled("new"))
    after = lab.admin().pods.get("stays")
    assert len({(it["status"]["podIP"], container_status(it)["containerID"]) for it in (before, after)}) == 1


@pytest.fixture(scope="module")
def disks(lab):
    """Moves each master's store to a disk of its own."""
    with contextlib.ExitStack() as stack:
        for machine in MASTERS:
            lab.ends.append((datetime.now(UTC), machine))
            lab.control("halt", machine)
            store, image = lab.data(machine) / "store", lab.folder / machine / "disk"
            run("mkfs.ext4", "-q", "-m0", "-d", store, image, "1G")
            run("mount", "-o", "loop", image, store)
            stack.callback(run, "umount", "--lazy", store)
            lab.control("start", machine)
            eventually(lambda: lab.admin(machine).request("GET", "/readyz"))
        yield


@pytest.mark.long
@pytest.mark.parametrize("fault", ["stop", "crash", "kill", "halt", "cut", "pause", "slow disk", "full disk"])
def test_each_fault(lab, disks, clients, fault):
    if fault == "slow disk" and not THROTTLES.exists():
        pytest.skip("needs cgroup v1")
    for machine in ("leader", "follower"):
        with failing(lab, clients, fault, machine) as api:
            api.start(scheduled(f"{fault.split()[0]}-{machine}"))
            time.sleep(8 if "disk" in fault else 0)
            eventually(lambda: all(holder(lab, it) for it in LEASES))


@pytest.mark.long
def test_no_lease_changes_hands_when_a_clock_jumps(lab, clients):
    def terms():
        return [lab.log(it).count(f'became leader lease="{lease}"') for it in MASTERS for lease in LEASES]

    library, _, monotonic = shifted("+0")
    for machine in MASTERS:
        stop(lab, machine)
        (file := lab.folder / machine / "clock").write_text("+0")
        lab.control(
            "start",
            machine,
            library,
            monotonic,
            f"FAKETIME_TIMESTAMP_FILE={file}",
            "FAKETIME_CACHE_DURATION=1",
        )
        eventually(lambda: lab.admin(machine).request("GET", "/readyz"))
    eventually(lambda: all(holder(lab, it) for it in LEASES))
    before = terms()
    for offset, machine in itertools.product(["+600", "-600"], ["leader", "follower"]):
        with failing(lab, clients, offset, machine):
            time.sleep(8)
    assert terms() == before
