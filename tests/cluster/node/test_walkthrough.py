"""kubectl commands that need several machines or a terminal, and `kubectl debug node`."""

import os
import shlex
import subprocess

import pytest
import requests

from harness import IMAGE, Kubectl, eventually, lab, pod, serial
from harness.kubectl import VERSIONS
from harness.pods import container_status
from harness.version import KUBERNETES
from harness.workloads import name_of, nodes_of, scale, uids, wait_pods, workload


def rows(table):
    return [line.split() for line in table.splitlines()]


@pytest.mark.parametrize("version", VERSIONS)
def test_killing_pid_1_from_a_shell_restarts_the_container(api, version):
    kubectl = Kubectl(api, version)
    ip = api.start(pod("web", {"name": "main", "image": "web:1"}))["status"]["podIP"]
    eventually(lambda: requests.get(f"http://{ip}", timeout=5).ok)
    assert "httpd" in kubectl("exec web -- cat /proc/1/cmdline")
    command = kubectl.command + shlex.split("exec -it web -- sh")
    keyboard, terminal = os.openpty()
    with subprocess.Popen(command, stdin=terminal, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as shell:
        os.write(keyboard, b"test -t 0 && echo host=$(hostname)\n")
        assert any(b"host=web" in line for line in shell.stdout)
        os.write(keyboard, b"kill 1\n")
        assert b"command terminated with exit code 137" in shell.stdout.read()
    os.close(keyboard)
    os.close(terminal)
    assert api.pods.wait("web", lambda p: container_status(p)["restartCount"] == 1)["status"]["podIP"] == ip
    eventually(lambda: requests.get(f"http://{ip}", timeout=5).text == "web\n")


@serial
@pytest.mark.parametrize("version", VERSIONS)
def test_node_table_and_uncordon(admin, version):
    kubectl = Kubectl(admin, version)
    admin.nodes.wait_condition("w2-k8s", "Ready")
    kubectl("cordon w2-k8s")
    try:
        header, master, worker = rows(kubectl("get nodes m-k8s w2-k8s"))
    finally:
        assert kubectl("uncordon w2-k8s") == "node/w2-k8s uncordoned\n"
    assert header == ["NAME", "STATUS", "ROLES", "AGE", "VERSION"]
    assert "control-plane" in master[2] and master[4].startswith(f"v{KUBERNETES}")
    assert worker[1:3] == ["Ready,SchedulingDisabled", "<none>"]
    admin.nodes.wait("w2-k8s", lambda node: not node["spec"].get("taints"))


@serial
def test_cordon_and_drain_a_worker(api, kubectl):
    web, agent = f"web-{api.namespace}", f"agent-{api.namespace}"
    is_worker = {"key": "kubernetes.io/hostname", "operator": "In", "values": lab.WORKERS}
    terms = {"nodeSelectorTerms": [{"matchExpressions": [is_worker]}]}
    spec = {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}}
    api.daemonsets.create(workload(agent, spec))
    api.deployments.create(workload(web, spec | {"containers": [{"name": "main", "image": "web:1"}]}))
    daemons, [first] = wait_pods(api, agent, len(lab.WORKERS)), wait_pods(api, web, 1)
    node = first["spec"]["nodeName"]
    [other] = set(lab.WORKERS) - {node}
    # The selector leaves out what earlier tests are still deleting.
    drain = f"drain {node} --pod-selector='app in ({web},{agent})'"
    try:
        assert kubectl(f"cordon {node}") == f"node/{node} cordoned\n"
        api.nodes.wait(node, lambda it: it["spec"]["taints"])
        scale(api.deployments, web, 3)
        assert nodes_of(wait_pods(api, web, 3)) == sorted([node, other, other])
        refused = kubectl.run(drain)
        assert refused.returncode and "cannot delete DaemonSet-managed Pods" in refused.stderr
        said = kubectl(f"{drain} --ignore-daemonsets")
        assert f"pod/{name_of(first)} evicted" in said and f"node/{node} drained" in said
        moved = wait_pods(api, web, 3)
        assert nodes_of(moved) == [other] * 3
        for one in moved:
            url = f"http://{one['status']['podIP']}"
            eventually(lambda: requests.get(url, timeout=5).text == f"{name_of(one)}\n")
        runtime = lab.data(node) / "agent/containerd/c.sock"
        running = lab.run("ctr", "-a", runtime, "-n", "k8s.io", "tasks", "list", "-q").split()
        assert container_status(first)["containerID"].split("//")[1] not in running
        assert uids(wait_pods(api, agent, len(lab.WORKERS))) == uids(daemons)
    finally:
        kubectl(f"uncordon {node}")
    api.nodes.wait(node, lambda it: not it["spec"].get("taints"))


def test_rollout_exceeds_its_progress_deadline(api, kubectl):
    kubectl("create deployment web --image=web:1 --replicas=3")
    kubectl("rollout status deployment web")
    kubectl("set image deployment web web=web:missing")
    waiting = "rollout to finish: 1 out of 3 new replicas have been updated..."
    eventually(lambda: waiting in kubectl("rollout status deployment web --watch=false"))
    api.deployments.patch("web", {"spec": {"progressDeadlineSeconds": 1}})
    for version in VERSIONS:
        done = Kubectl(api, version).run("rollout status deployment web")
        assert 'error: deployment "web" exceeded its progress deadline' in done.stderr


def test_debug_node(api, kubectl):
    node = lab.WORKERS[0]
    kubectl(
        f"debug node/{node} --image={IMAGE} --profile=general -- sh -c 'ls /host{lab.data(node)}; ip addr'"
    )
    [name] = api.pods.names()
    eventually(lambda: lab.ADDRESSES[node] in api.logs(name))
    assert "machine.yaml" in api.logs(name)
