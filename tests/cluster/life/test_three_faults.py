"""Three masters roll out a Deployment with slow disks, a dead leader and a damaged table."""

import contextlib
import subprocess

import pytest

from harness import container, eventually
from harness.objects import replicated
from life import checks, long, steps

pytestmark = [long, pytest.mark.timeout(900)]
SYNC_MICROSECONDS = 350_000
CONTROL_PLANE = {"key": "node-role.kubernetes.io/control-plane", "operator": "Exists"}


@contextlib.contextmanager
def slow_syncs(machine):
    calls = "fsync,fdatasync"
    options = [f"--trace={calls}", f"--inject={calls}:delay_exit={SYNC_MICROSECONDS}", "--detach-on=execve"]
    output = machine.log.with_name(f"{machine}.syncs")
    with subprocess.Popen(["strace", "-fqq", "-o", output, *options, f"--attach={machine.pid()}"]) as tracer:
        try:
            eventually(lambda: output.exists() and "DELAYED" in output.read_text(), "a slow sync")
            yield
        finally:
            tracer.terminate()


def test_a_rollout_under_three_faults(cluster):
    cluster.found()
    steps.need(cluster, masters=3)
    leader = cluster.leader()
    damaged, sound = (it for it in cluster.masters if it is not leader)
    api = cluster.client(sound)
    api.nodes.patch(leader.name, {"spec": {"unschedulable": True}})
    damaged.stop()
    table = max(damaged.file("store/member/snap").glob("state-*/*.sst"), key=lambda it: it.stat().st_size)
    content = bytearray(table.read_bytes())
    content[100] ^= 1
    table.write_bytes(content)
    # The repair needs a member that has all of the damaged one's log.
    api.configmaps.create({"metadata": {"name": "later"}})
    with slow_syncs(sound):
        steps.power_off(cluster, leader)
        damaged.start()
        with slow_syncs(damaged):
            eventually(lambda: "the repair is complete" in damaged.log.read_text(), timeout=300)
            checks.until(cluster, checks.writes_succeed)
            main = container(checks.SERVE, args=["web"])
            api.deployments.create(replicated("Deployment", "web", 2, main, tolerations=[CONTROL_PLANE]))
            eventually(lambda: api.deployments.get("web")["status"].get("readyReplicas") == 2, timeout=300)
    leader.power_on()
    checks.check(cluster)
