"""Workloads through each supported kubectl."""

import subprocess

import pytest

from harness import Kubectl, eventually, pod
from harness.kubectl import VERSIONS
from harness.lab import WORKERS
from harness.workloads import (
    images,
    name_of,
    nodes_of,
    uids,
    wait_pods,
    wait_status,
    workload,
)


@pytest.fixture(params=VERSIONS)
def kubectl(request, api):
    return Kubectl(api, request.param)


@pytest.mark.parametrize("kind", ["deployment", "daemonset", "statefulset"])
def test_rollout(api, kubectl, kind):
    target, count = f"{kind}/web", 3 if kind == "daemonset" else 1
    api.resource(f"{kind}s").create(workload("web"))
    wait_pods(api, "web", count)
    for command, image in (
        (f"set image {target} main=new", "new"),
        (f"rollout undo {target}", "busybox:1"),
        (f"rollout restart {target}", "busybox:1"),
    ):
        before = uids(api.pods.list())
        kubectl(command)
        kubectl(f"rollout status {target}")
        after = wait_pods(api, "web", count)
        assert set(images(after)) == {image} and not before & uids(after)
    assert [word for word in kubectl(f"rollout history {target}").split() if word.isdigit()] == [
        "2",
        "3",
        "4",
    ]
    assert "busybox:1" in kubectl(f"describe {target}")
    if kind == "statefulset":
        kubectl(f"scale {target} --replicas=2")
        wait_pods(api, "web", 2)
    kubectl(f"delete {target}")
    eventually(lambda: not api.pods.list() and not api.controllerrevisions.list())


def test_scale_and_cordon(api, kubectl):
    def spread(replicas):
        assert kubectl(f"scale deployment web --replicas={replicas}") == "deployment.apps/web scaled\n"
        nodes = nodes_of(wait_pods(api, "web", replicas))
        wait_status(api.deployments, "web", readyReplicas=replicas)
        return [nodes.count(f"hollow-{number}") for number in range(3)]

    kubectl("create deployment web --image=web:1")
    assert spread(9) == [3, 3, 3]
    assert spread(3) == [1, 1, 1]
    assert kubectl("cordon hollow-2") == "node/hollow-2 cordoned\n"
    assert spread(9) == [4, 4, 1]
    kubectl("uncordon hollow-2")
    api.nodes.wait("hollow-2", lambda node: not node["spec"].get("taints"))


def test_drain(api, kubectl):
    """With a disruption budget."""
    eventually(lambda: not api.within(None).pods.list())
    api.daemonsets.create(workload("agent"))
    api.deployments.create(workload("web", replicas=3))
    spec = {"selector": {"matchLabels": {"app": "web"}}, "minAvailable": 3}
    api.poddisruptionbudgets.create({"metadata": {"name": "web"}, "spec": spec})
    daemons = wait_pods(api, "agent", 3)
    wait_status(api.poddisruptionbudgets, "web", currentHealthy=3)
    refused = kubectl.run("drain hollow-2")
    assert refused.returncode and "cannot delete DaemonSet-managed Pods" in refused.stderr
    command = [*kubectl.command, "drain", "hollow-2", "--ignore-daemonsets", "--timeout=2m"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as drain:
        is_blocked = any("would violate the pod's disruption budget" in line for line in drain.stderr)
        drain.kill()
    assert is_blocked
    api.poddisruptionbudgets.patch("web", {"spec": {"minAvailable": 2}})
    wait_status(api.poddisruptionbudgets, "web", disruptionsAllowed=1)
    said = kubectl("drain hollow-2 --ignore-daemonsets")
    assert "already cordoned" in said and f"evicting pod {api.namespace}/web-" in said
    assert "hollow-2" not in nodes_of(wait_pods(api, "web", 3))
    assert uids(wait_pods(api, "agent", 3)) == uids(daemons)
    kubectl("uncordon hollow-2")
    api.nodes.wait("hollow-2", lambda node: not node["spec"].get("taints"))


def test_autoscale_and_set(api, kubectl):
    api.deployments.create(workload("web"))
    kubectl("rollout pause deployment/web")
    kubectl("set resources deployment/web --requests=cpu=10m")
    kubectl("set env deployment/web COLOR=red")
    kubectl("rollout resume deployment/web")
    kubectl("autoscale deployment web --min=2 --max=5 --cpu-percent=50")
    wait_pods(api, "web", 2, lambda one: one["spec"]["containers"][0]["env"])
    kubectl("wait deployment/web --for=condition=Available --timeout=2m")
    assert "Deployment/web" in kubectl("get hpa")
    assert "50%" in kubectl("describe hpa web")


@pytest.mark.parametrize("version", VERSIONS)
def test_jobs(api, version):
    kubectl = Kubectl(api, version)
    if version == "1.20":
        # It knows CronJobs only as batch/v1beta1, which Kubernetes removed in 1.25.
        kubectl("create job once --image=busybox:1 -- true")
    else:
        kubectl("create cronjob yearly --image=busybox:1 --schedule=@yearly -- true")
        kubectl("create job once --from=cronjob/yearly")
        assert "@yearly" in kubectl("describe cronjob yearly")
    kubectl("wait job/once --for=condition=Complete --timeout=2m")
    assert "1 Succeeded" in kubectl("describe job once")
    kubectl("delete job once" if version == "1.20" else "delete cronjob yearly")
    eventually(lambda: not api.jobs.list() and not api.pods.list())


@pytest.fixture(scope="module")
def target(module_api):
    return name_of(module_api.start(pod("target")))


@pytest.mark.parametrize("version", VERSIONS)
def test_top_and_debug(real, target, version):
    kubectl, name = Kubectl(real, version), f"debug-{version[2:]}"
    # The ephemeral containers of 1.20 were an alpha API that Kubernetes replaced in 1.22.
    copy = f"--copy-to={name}" if version == "1.20" else ""
    kubectl(f"debug {target} {copy} --image=busybox:1 --container={name} -- sh -c 'echo inside; sleep 600'")
    eventually(lambda: real.logs(name if copy else target, container=name) == "inside\n")
    eventually(lambda: "Mi" in kubectl(f"top pod {target}"))
    eventually(lambda: "%" in kubectl(f"top node {WORKERS[0]}"))
