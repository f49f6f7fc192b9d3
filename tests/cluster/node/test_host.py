"""Features that depend on the node's files and settings."""

import json
import re
import subprocess
from pathlib import Path

import pytest
import requests
import yaml
from kubernetes.utils import parse_quantity

from harness import condition, conformance, container, eventually, lab, pod
from harness.pods import container_status
from harness.private_node import NAME

SETTINGS = {
    "allowedUnsafeSysctls": ["net.core.*"],
    "crashLoopBackOff": {"maxContainerRestartPeriod": "1s"},
    "systemReserved": {"cpu": "100m", "memory": "200Mi"},
}


def outcome(api, manifest):
    """The status of a pod that runs to its end or is rejected."""
    manifest["spec"]["restartPolicy"] = "Never"
    name = api.pods.create(manifest)["metadata"]["name"]
    return api.pods.wait(name, lambda p: p["status"]["phase"] in ("Succeeded", "Failed"))["status"]


@conformance("should have monotonically increasing restart count")
def test_restart_count_only_grows(node, solo):
    probe = {"httpGet": {"port": 80, "path": "/healthz"}, "periodSeconds": 1, "failureThreshold": 1}
    watch, counts = solo.pods.watch(), [0]
    solo.pods.create(pod("p", container("trap 'exit 0' TERM; httpd -f & wait", livenessProbe=probe)))
    while counts[-1] < 5:
        counts += [s["restartCount"] for s in next(watch)[1]["status"].get("containerStatuses", [])]
    assert counts == sorted(counts) and set(counts) == set(range(6))
    [logs] = node.agent.glob(f"log/pods/{solo.namespace}_*/main")
    assert not (logs / "0.log").exists()


def test_the_node_tells_whether_it_is_in_a_user_namespace(solo):
    # The kernel gives the initial namespace this number.
    is_nested = Path("/proc/self/ns/user").stat().st_ino != 0xEFFFFFFD
    assert solo.nodes.get(NAME)["status"]["nodeInfo"]["runningInUserNamespace"] == is_nested


def test_a_pod_that_needs_an_undeclared_feature_is_rejected(solo):
    rule = {"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [1]}}
    main = container(restartPolicy="Never", restartPolicyRules=[rule])
    assert outcome(solo, pod("p", main, nodeName=NAME))["reason"] == "PodFeatureUnsupported"


@pytest.mark.skipif(not Path("/proc/pressure/cpu").exists(), reason="the kernel does not count pressure")
def test_the_node_tells_its_pressure(solo):
    def waited():
        return int(re.search(r"total=(\d+)", Path("/proc/pressure/cpu").read_text())[1])

    before, proxy = waited(), f"/api/v1/nodes/{NAME}/proxy"
    eventually(
        lambda: (
            before <= solo.get(f"{proxy}/stats/summary")["node"]["cpu"]["psi"]["some"]["total"] <= waited()
        )
    )
    text = solo.request("GET", f"{proxy}/metrics/cadvisor").text
    seconds = float(
        re.search(r'^container_pressure_cpu_waiting_seconds_total.*id="/".*} (\S+)', text, re.M)[1]
    )
    assert before <= round(seconds * 1e6) <= waited()


def test_reservations_reduce_allocatable(solo):
    status = solo.nodes.get(NAME)["status"]
    capacity, allocatable = (
        {k: parse_quantity(v) for k, v in status[s].items()} for s in ("capacity", "allocatable")
    )
    huge = sum(amount for name, amount in capacity.items() if name.startswith("hugepages-"))
    assert capacity["cpu"] - allocatable["cpu"] == parse_quantity("100m")
    assert capacity["memory"] - allocatable["memory"] - huge == parse_quantity("300Mi")


def test_unsafe_sysctls_need_the_nodes_consent(solo):
    def setting(name):
        return pod(
            name,
            container(f"sysctl -n {name}"),
            securityContext={"sysctls": [{"name": name, "value": "777"}]},
        )

    assert solo.run(setting("net.core.somaxconn")) == "777\n"
    assert outcome(solo, setting("kernel.msgmax"))["reason"] == "SysctlForbidden"


def test_local_seccomp_profile(node, solo):
    profile = {
        "defaultAction": "SCMP_ACT_ALLOW",
        "syscalls": [{"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO"}],
    }
    (node.directory / "kubelet/seccomp").mkdir()
    (node.directory / "kubelet/seccomp/no-mkdir.json").write_text(json.dumps(profile))
    context = {"seccompProfile": {"type": "Localhost", "localhostProfile": "no-mkdir.json"}}
    assert "not permitted" in solo.run(pod("p", container("! mkdir /tmp/x"), securityContext=context))


def test_pod_does_not_run_without_its_apparmor_profile(solo):
    solo.pods.create(
        pod("p", securityContext={"appArmorProfile": {"type": "Localhost", "localhostProfile": "absent"}})
    )
    eventually(lambda: any("apparmor" in event["message"].lower() for event in solo.events.list()))
    assert solo.pods.get("p")["status"]["phase"] in ("Pending", "Failed")


def has_modern_runtime():
    """Whether PATH leads to containerd 2 and runc 1.2. Debian 12 and 13 have neither."""

    def version(program):
        found = re.search(r" v?(\d+)\.(\d+)", subprocess.check_output([program, "--version"], text=True))
        return int(found[1]), int(found[2])

    return version("containerd") >= (2, 0) and version("runc") >= (1, 2)


old_runtime = pytest.mark.skipif(has_modern_runtime(), reason="the runtime supports it: see test_runtime.py")


@old_runtime
def test_old_runtime_refuses_a_user_namespace(solo):
    solo.pods.create(pod("p", hostUsers=False))
    eventually(lambda: any("not support user namespaces" in e["message"] for e in solo.events.list()))
    assert solo.pods.get("p")["status"]["phase"] == "Pending"


@old_runtime
def test_old_runtime_refuses_a_recursive_read_only_mount(solo):
    mount = {"name": "v", "mountPath": "/v", "readOnly": True, "recursiveReadOnly": "Enabled"}
    solo.pods.create(pod("p", container(volumeMounts=[mount]), volumes=[{"name": "v", "emptyDir": {}}]))
    eventually(lambda: any("recursive read-only" in e["message"] for e in solo.events.list()))
    assert solo.pods.get("p")["status"]["phase"] == "Pending"


@old_runtime
def test_status_shows_that_a_mount_could_not_be_recursive(solo):
    mount = {"name": "v", "mountPath": "/v", "readOnly": True, "recursiveReadOnly": "IfPossible"}
    started = solo.start(pod("p", container(volumeMounts=[mount]), volumes=[{"name": "v", "emptyDir": {}}]))
    assert mount | {"recursiveReadOnly": "Disabled"} in container_status(started)["volumeMounts"]


def test_containers_may_use_transparent_huge_pages(solo):
    (own,) = re.findall("THP_enabled.*\n", Path("/proc/self/status").read_text())
    assert solo.run(pod("p", container("grep THP_enabled /proc/self/status"))) == own


def test_side_channels_are_masked(node, solo):
    # Virtual machines have neither, so the agent is shown such a CPU, and runc's orders are checked.
    cpu = "/sys/devices/system/cpu/cpu0"
    lab.run(*node.enter, "sh", "-ec", f"mount -t tmpfs none {cpu}; mkdir {cpu}/thermal_throttle")
    try:
        found = container_status(solo.start(pod("p")))["containerID"].split("/")[-1]
    finally:
        lab.run(*node.enter, "umount", cpu)
    ctr = ["ctr", "-a", node.agent / "containerd/c.sock", "-n", "k8s.io"]
    masked = json.loads(lab.run(*ctr, "containers", "info", found))["Spec"]["linux"]["maskedPaths"]
    assert {"/sys/devices/virtual/powercap", f"{cpu}/thermal_throttle"} <= set(masked)


def test_volumes_in_memory_are_not_swapped(solo, tmp_path):
    if subprocess.run([*"unshare --mount mount -t tmpfs -o noswap none".split(), tmp_path]).returncode:
        pytest.skip("the kernel's tmpfs has no noswap")
    solo.secrets.create({"metadata": {"name": "s"}})
    volumes = [{"name": "s", "secret": {"secretName": "s"}}, {"name": "m", "emptyDir": {"medium": "Memory"}}]
    mounts = [{"name": name, "mountPath": f"/{name}"} for name in "sm"]
    main = container("awk '/noswap/ { print $2 }' /proc/mounts", volumeMounts=mounts)
    places = solo.run(pod("p", main, volumes=volumes)).split()
    assert {Path(it).name for it in places} >= {"s", "m", "serviceaccount"}


def test_a_restart_keeps_the_role_label_and_a_chained_plugin(node, solo):
    role = "node-role.kubernetes.io/control-plane"
    solo.nodes.wait(NAME, lambda it: it["metadata"]["labels"][role] == "")
    solo.nodes.patch(NAME, {"metadata": {"labels": {role: "true"}}})
    file, aside = node.agent / "cni/net.d/10-kijabi.conflist", node.directory / "conflist"
    network = json.loads(file.read_text())
    network["plugins"].append({"type": "tuning", "sysctl": {"net.ipv4.tcp_keepalive_time": "777"}})
    # The agent's own part is still repaired.
    aside.write_text(json.dumps(network).replace('"hairpinMode": true', '"hairpinMode": false'))
    aside.rename(file)
    node.restart(**SETTINGS)
    eventually(lambda: json.loads(file.read_text()) == network)
    for name in "ab":
        assert solo.run(pod(name, container("cat /proc/sys/net/ipv4/tcp_keepalive_time"))) == "777\n"
    assert solo.nodes.get(NAME)["metadata"]["labels"][role] == "true"


def test_static_pod(node, solo):
    def write(text):
        script = f"echo {text} | tee /tmp/index.html; trap 'exit 0' TERM; httpd -f -p 8080 -h /tmp & wait"
        file.write_text(
            yaml.dump(pod("web", container(script), metadata={"namespace": solo.namespace}, hostNetwork=True))
        )
        eventually(lambda: requests.get("http://127.0.0.1:8080", timeout=5).text.strip() == text)

    file, name = node.agent / "manifests/web.yaml", f"web-{NAME}"
    file.parent.mkdir(exist_ok=True)
    write("one")
    mirror = solo.pods.wait_condition(name, "Ready")
    assert mirror["metadata"]["ownerReferences"][0]["name"] == NAME
    assert solo.logs(name) == solo.exec(name, "cat /tmp/index.html") == "one\n"

    solo.pods.delete(name)
    again = solo.pods.wait(
        name, lambda p: p["metadata"]["uid"] != mirror["metadata"]["uid"] and container_status(p)
    )
    assert container_status(again)["containerID"] == container_status(mirror)["containerID"]
    write("two")

    # An agent without an API server adopts the pod and follows its manifest.
    node.spawn("agent", f"--kubeconfig={solo.kubeconfig}", f"--data-dir={node.agent}", f"--node-name={NAME}")
    write("three")
    node.restart(**SETTINGS)
    solo.pods.wait(name, lambda p: "three" in str(p["spec"]) and container_status(p)["ready"])
    file.unlink()
    solo.pods.wait_gone(name)
    with pytest.raises(requests.ConnectionError):
        requests.get("http://127.0.0.1:8080", timeout=5)


def test_pending_resize_survives_a_restart(node, solo):
    def asking(cpu):
        return container(resources={"requests": {"cpu": cpu}})

    solo.start(pod("p", asking("10m")))

    def ask_for_too_much():
        # The API server believes the Node, until the agent next reports.
        solo.nodes.patch(f"{NAME}/status", {"status": {"allocatable": {"cpu": "9000"}}})
        return solo.pods.patch("p/resize", {"spec": {"containers": [asking("9000")]}}, "strategic")

    eventually(ask_for_too_much)
    solo.pods.wait_condition("p", "PodResizePending")
    node.restart(**SETTINGS)
    solo.pods.patch("p", {"spec": {"activeDeadlineSeconds": 1000}})
    status = container_status(
        solo.pods.wait("p", lambda p: condition(p, "PodResizePending")["observedGeneration"] == 3)
    )
    assert (status["resources"], status["restartCount"]) == ({"requests": {"cpu": "10m"}}, 0)


@pytest.fixture
def huge_pages():
    """Four more pages of 2 MiB in the machine's pool."""
    pool = Path("/sys/kernel/mm/hugepages/hugepages-2048kB/nr_hugepages")
    before = int(pool.read_text())
    pool.write_text(str(before + 4))
    yield
    pool.write_text(str(before))


def test_huge_pages(node, solo, huge_pages):
    node.restart(**SETTINGS)
    main = container(
        resources={"limits": {"hugepages-2Mi": "4Mi", "memory": "50Mi"}},
        volumeMounts=[{"name": "v", "mountPath": "/v"}],
    )
    solo.start(pod("p", main, volumes=[{"name": "v", "emptyDir": {"medium": "HugePages"}}]))
    assert "hugetlbfs" in solo.exec("p", "grep ' /v ' /proc/mounts")
    solo.exec("p", f"fallocate -l {4 << 20} /v/within && ! fallocate -l {2 << 20} /v/beyond")
