"""How pods share a node's memory and CPU.

The node reserves all but a little of the machine's memory. Its pods run short within their own cgroup,
whatever else runs on the machine.
"""

import re
from pathlib import Path

from harness import condition, container, eventually, pod
from harness.pods import container_status
from harness.private_node import NAME

CGROUPS = Path("/sys/fs/cgroup")
IS_V2 = (CGROUPS / "cgroup.controllers").exists()
KIB = {key: int(value) for key, value in re.findall(r"(\w+): +(\d+)", Path("/proc/meminfo").read_text())}
# Pods are evicted above 150 MiB and killed by the kernel at 400 MiB.
SETTINGS = {
    "systemReserved": {"memory": f"{KIB['MemTotal'] - KIB.get('Hugetlb', 0) - (400 << 10)}Ki"},
    "evictionHard": {"memory.available": "250Mi"},
    "evictionPressureTransitionPeriod": "1s",
}


def holding(mebibytes, **fields):
    """A container whose process keeps this much memory, blocked on a pipe."""
    return container(f"dd if=/dev/zero bs={mebibytes}M count=1 | sleep 3600", **fields)


def test_memory_pressure_evicts_the_hog_and_ends(solo):
    solo.start(pod("modest", holding(10)))
    # Usage above the request decides, not the QoS class.
    solo.pods.create(pod("hog", holding(200, resources={"requests": {"memory": "20Mi"}})))
    solo.nodes.wait_condition(NAME, "MemoryPressure")
    evicted = solo.pods.wait("hog", lambda p: p["status"]["reason"] == "Evicted")["status"]
    assert "low on resource: memory. Threshold quantity: 250Mi" in evicted["message"]
    assert "request is 20Mi" in evicted["message"]
    solo.nodes.wait(NAME, lambda it: condition(it, "MemoryPressure")["status"] == "False")
    assert solo.run(pod("newcomer", container("echo alive"))) == "alive\n"
    modest = container_status(solo.pods.get("modest"))
    assert modest["ready"] and modest["restartCount"] == 0
    assert condition(solo.nodes.get(NAME), "Ready")["status"] == "True"


def test_qos_classes_are_weighted_by_their_requests(solo):
    def has_weight(group, millicores):
        shares = max(millicores * 1024 // 1000, 2)
        wanted = 1 + (shares - 2) * 9999 // 262142 if IS_V2 else shares
        assert int((parent / group / ("cpu.weight" if IS_V2 else "cpu.shares")).read_text()) == wanted
        return True

    for name, cpu in [("a", "100m"), ("b", "250m")]:
        solo.pods.create(pod(name, container(resources={"requests": {"cpu": cpu}})))
    guaranteed = solo.start(pod("c", container(resources={"limits": {"cpu": "500m", "memory": "30Mi"}})))
    own = f"pod{guaranteed['metadata']['uid']}"
    [parent] = [it.parent for it in (CGROUPS if IS_V2 else CGROUPS / "cpu").glob(f"kijabi-*/{own}")]
    eventually(lambda: has_weight("burstable", 350))
    assert has_weight(own, 500) and has_weight("besteffort", 0)
    solo.pods.delete("b")
    eventually(lambda: has_weight("burstable", 100))
