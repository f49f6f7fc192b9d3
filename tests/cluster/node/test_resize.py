"""In-place resize and pod cgroups, checked against what the kernel enforces."""

import glob
from pathlib import Path

import pytest

from harness import ApiError, condition, conformance, container, eventually, pod
from harness.pods import container_status

CGROUPS = Path("/sys/fs/cgroup")
IS_V2 = (CGROUPS / "cgroup.controllers").exists()


def resources(cpu=None, cpu_limit=None, memory=None, memory_limit=None):
    """Millicores and mebibytes."""
    result = {}
    for side, amounts in [("requests", (cpu, memory)), ("limits", (cpu_limit, memory_limit))]:
        for name, amount, unit in zip(("cpu", "memory"), amounts, ("m", "Mi")):
            if amount:
                result.setdefault(side, {})[name] = f"{amount}{unit}"
    return result


def check_cgroup(found, name, cpu=None, cpu_limit=None, _memory=None, memory_limit=None):
    """Checks the cgroup of a container or, without a name, of the pod."""
    qos = {"Guaranteed": "", "Burstable": "burstable/"}[found["status"]["qosClass"]]
    # CRI-O puts its name before the id.
    child = "*" + container_status(found, name)["containerID"].split("//")[1] + "/" if name else ""

    def read(v1, v2):
        root = CGROUPS if IS_V2 else CGROUPS / v1.split(".")[0]
        [file] = glob.glob(f"{root}/kijabi-*/{qos}pod{found['metadata']['uid']}/{child}{v2 if IS_V2 else v1}")
        text = Path(file).read_text().split()[0]
        return int(text) if text.isdigit() and int(text) < 1 << 62 else None

    assert read("cpu.cfs_quota_us", "cpu.max") == (cpu_limit and max(cpu_limit * 100, 1000))
    assert read("memory.limit_in_bytes", "memory.max") == (memory_limit and memory_limit << 20)
    # On v2 the conversion to a weight depends on the version of runc.
    assert IS_V2 or read("cpu.shares", None) == max((cpu or 0) * 1024 // 1000, 2)


def containers(sizes, **fields):
    return [
        container(name=f"c{index}", resources=resources(*size), **fields) for index, size in enumerate(sizes)
    ]


def resize(api, *sizes):
    return api.pods.patch("p/resize", {"spec": {"containers": containers(sizes)}}, "strategic")


def wait_resized(api, *sizes, restarts=0):
    def is_done(found):
        status = found["status"]
        assert status["observedGeneration"] == found["metadata"]["generation"]
        assert not [entry for entry in status["conditions"] if "Resize" in entry["type"]]
        return all(entry["ready"] for entry in status["containerStatuses"])

    found = api.pods.wait("p", is_done)
    for size, status in zip(sizes, found["status"]["containerStatuses"], strict=True):
        assert (status["resources"], status["restartCount"]) == (resources(*size), restarts)
        assert status.get("allocatedResources") == resources(*size).get("requests")
        check_cgroup(found, status["name"], *size)
    return found


@conformance(
    "decrease cpu & mem on c3 - net increase",
    "on c2, c3 - net decrease",
    "increase: CPU (c1,c3), memory (c2, c3)",
    until=36,
)
def test_guaranteed_pod(api):
    original = [(50, 40), (60, 45), (70, 50)]
    api.start(pod("p", *containers((cpu, cpu, memory, memory) for cpu, memory in original)))
    for target in (
        [(200, 60), (80, 55), (60, 45)],
        [(55, 45), (20, 30), (30, 30)],
        [(60, 40), (50, 50), (80, 55)],
    ):
        for step in (target, original):
            sizes = [(cpu, cpu, memory, memory) for cpu, memory in step]
            resize(api, *sizes)
            check_cgroup(wait_resized(api, *sizes), None, *map(sum, zip(*sizes)))


@conformance("6 containers - various operations performed", "extended resize with equivalents")
def test_burstable_pod(api):
    before = [(), (20,), (None, None, 20), (20, 100, 30, 40), (20, 100, 30, 40), (2, 100)]
    after = [(10, None, 20), (20, 50), (10, None, 20, 60), (30, 200, 25, 35), (10, 50, 40, 80), (2, 10)]
    api.start(pod("p", *containers(before)))
    # The last step changes no cgroup value, yet it must show in the status.
    for sizes in (before, after, [*after[:5], (1, 5)]):
        resize(api, *sizes)
        found = wait_resized(api, *sizes)
    check_cgroup(found, None, 81)


@conformance("resize pod via the replace endpoint")
def test_replace_changes_resources_only(api):
    api.start(pod("p", *containers([(20, None, 30)])))
    change = {"resources": resources(40, None, 50), "image": "ignored"}
    replaced = api.pods.update("p/resize", lambda body: body["spec"]["containers"][0].update(change))
    assert (replaced["metadata"]["generation"], replaced["spec"]["containers"][0]["image"]) == (
        2,
        "busybox:1",
    )
    assert wait_resized(api, (40, None, 50)) == api.pods.get("p/resize")


def test_restart_policy_of_a_resource(api):
    policy = [{"resourceName": "memory", "restartPolicy": "RestartContainer"}]
    api.start(pod("p", *containers([(20, 200, 30, 40)], resizePolicy=policy), restartPolicy="OnFailure"))
    for restarts, size in enumerate([(30, 300, 30, 40), (30, 400, 30, 60)]):
        resize(api, size)
        check_cgroup(wait_resized(api, size, restarts=restarts), None, *size)


def test_memory_limit_is_not_lowered_below_usage(api):
    api.start(pod("p", *containers([(20, None, 10, 80)])))
    api.exec("p", "dd if=/dev/zero of=/dev/shm/ballast bs=1M count=30")
    resize(api, (20, None, 10, 20))
    stuck = api.pods.wait(
        "p", lambda p: "below current usage" in condition(p, "PodResizeInProgress")["message"]
    )
    assert container_status(stuck, "c0")["resources"]["limits"] == {"memory": "80Mi"}
    # The condition names the generation that asked for the resize.
    api.pods.patch("p", {"spec": {"activeDeadlineSeconds": 3600}})
    later = api.pods.wait("p", lambda p: p["status"]["observedGeneration"] == 3)
    assert condition(later, "PodResizeInProgress")["observedGeneration"] == 2
    resize(api, (20, None, 10, 60))
    wait_resized(api, (20, None, 10, 60))


def test_pod_level_resources_and_overhead(api):
    overhead = {"podFixed": {"cpu": "10m", "memory": "8Mi"}}
    api.runtimeclasses.create({"metadata": {"name": api.namespace}, "handler": "runc", "overhead": overhead})
    found = api.start(pod("p", resources=resources(20, 200, 30, 60), runtimeClassName=api.namespace))
    check_cgroup(found, None, 30, 210, 38, 68)
    smaller = resources(20, 100, 30, 50)
    api.pods.patch("p/resize", {"spec": {"resources": smaller}})
    check_cgroup(api.pods.wait("p", lambda p: p["status"]["resources"] == smaller), None, 30, 110, 38, 58)


def test_forbidden_resizes(api):
    api.pods.create(
        pod("p", *containers([(20, 100, 30, 40)]), schedulingGates=[{"name": "example.com/hold"}])
    )
    api.resourcequotas.create({"metadata": {"name": "q"}, "spec": {"hard": {"requests.cpu": "50m"}}})
    api.limitranges.create(
        {"metadata": {"name": "l"}, "spec": {"limits": [{"type": "Container", "max": {"cpu": "1"}}]}}
    )
    eventually(lambda: api.resourcequotas.get("q")["status"]["used"] == {"requests.cpu": "20m"})
    for change, message in [
        (resources(20, 20, 40, 40), "Pod QOS Class may not change"),
        ({"limits": {"memory": None}}, "resource limits cannot be removed"),
        ({"requests": {"ephemeral-storage": "1Gi"}}, "only cpu and memory resources are mutable"),
        (resources(60), "exceeded quota"),
        (resources(20, 2000), "maximum cpu usage per Container is 1"),
    ]:
        with pytest.raises(ApiError, match=message):
            api.pods.patch(
                "p/resize", {"spec": {"containers": [{"name": "c0", "resources": change}]}}, "strategic"
            )
