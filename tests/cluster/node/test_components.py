"""The parts of the kijabi process that are listed as pods in kube-system."""

import signal
import time

import pytest

from harness import Kubectl, eventually, lab, serial
from harness.kubectl import VERSIONS
from harness.network import expose
from harness.pods import container_status

CONTROL_PLANE = ["etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"]
W1 = lab.WORKERS[0]


@pytest.fixture
def system(admin):
    return admin.within("kube-system")


def proxy_pod(system, node=W1):
    def ready():
        [found] = system.pods.list(labelSelector="k8s-app=kube-proxy", fieldSelector=f"spec.nodeName={node}")
        return container_status(found, "kube-proxy")["ready"] and found

    return eventually(ready)


@pytest.mark.parametrize("version", VERSIONS)
def test_components_are_listed_as_pods(system, version):
    kubectl = Kubectl(system, version)
    for name in CONTROL_PLANE:
        system.pods.wait_condition(f"{name}-{lab.MASTER}", "Ready")
    kubectl("rollout status deployment coredns")
    proxies = [proxy_pod(system, node)["metadata"]["name"] for node in lab.ADDRESSES]
    header, *rows = (line.split() for line in kubectl("get pods --all-namespaces").splitlines())
    assert header == ["NAMESPACE", "NAME", "READY", "STATUS", "RESTARTS", "AGE"]
    running = [row[1] for row in rows if (row[0], *row[2:4]) == ("kube-system", "1/1", "Running")]
    assert {f"{name}-{lab.MASTER}" for name in CONTROL_PLANE} | set(proxies) <= set(running)
    assert sum(name.startswith("coredns-") for name in running) == 2


def test_drain_names_the_proxys_pod(system):
    name = proxy_pod(system)["metadata"]["name"]
    refused = Kubectl(system).run(f"drain {W1} --dry-run=client --pod-selector=k8s-app=kube-proxy")
    assert "cannot delete DaemonSet-managed Pods" in refused.stderr
    assert f"kube-system/{name}" in refused.stderr


def test_logs_but_no_exec(system):
    kubectl = Kubectl(system)
    for name in CONTROL_PLANE:
        system.pods.wait_condition(f"{name}-{lab.MASTER}", "Ready")
        assert kubectl(f"logs {name}-{lab.MASTER}").startswith(f"{name} is part of kijabi")
    kubectl("rollout status deployment coredns")
    assert kubectl("logs deployment/coredns").startswith("coredns is part of kijabi")
    refused = kubectl.run(f"exec {proxy_pod(system)['metadata']['name']} -- true")
    assert refused.returncode and "has no container" in refused.stderr


def test_top_describe_and_debug(system):
    kubectl, name = Kubectl(system), proxy_pod(system)["metadata"]["name"]

    def memory():
        rows = map(str.split, kubectl("top pods --no-headers").splitlines())
        return {row[0]: int(row[2].removesuffix("Mi")) for row in rows}

    for pod in (name, f"etcd-{lab.MASTER}"):
        eventually(lambda pod=pod: memory()[pod] > 0)
        assert "No container" in kubectl(f"describe pod {pod}")
    refused = kubectl.run(f"debug {name} --image=busybox")
    assert refused.returncode and "has no container" in refused.stderr


@serial
def test_a_dns_error_is_in_the_log_of_coredns_alone(system):
    kubectl, error = Kubectl(system), "ignoring the ConfigMap kube-system/kube-dns"
    system.configmaps.create({"metadata": {"name": "kube-dns"}, "data": {"stubDomains": "{"}})
    try:
        eventually(lambda: error in kubectl("logs deployment/coredns"))
    finally:
        system.configmaps.delete("kube-dns")
    assert error not in kubectl("logs --selector=k8s-app=kube-proxy --tail=-1")


@serial
def test_restarting_the_proxy_restores_its_rules(api, system):
    def rules():
        return lab.on(W1, f"nft list table ip {table}")

    table = lab.on(W1, "nft list tables ip | grep -o '[^ ]*-services$'").strip()
    address, before = expose(api, "plain", selector=None)["clusterIP"], proxy_pod(system)
    eventually(lambda: address in rules())
    # The proxy's own periodic check only notices a missing table.
    lab.on(W1, f"nft add chain ip {table} intruder")
    kubectl = Kubectl(system)
    kubectl("rollout restart daemonset kube-proxy")
    kubectl("rollout status daemonset kube-proxy")
    assert proxy_pod(system)["metadata"]["uid"] != before["metadata"]["uid"]
    eventually(lambda: "intruder" not in rules())
    assert address in rules()


@serial
def test_a_restart_of_the_agent_is_counted(system):
    before, pid = proxy_pod(system), lab.agent_pid(W1)
    name, restarts = before["metadata"]["name"], container_status(before, "kube-proxy")["restartCount"]
    # The agent tells runs apart by their start, which the API keeps in whole seconds.
    started = container_status(before, "kube-proxy")["state"]["running"]["startedAt"]
    eventually(lambda: time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()) > started)
    with lab.agent_down(W1, signal.SIGKILL):
        pass
    system.pods.wait(name, lambda it: container_status(it, "kube-proxy")["restartCount"] == restarts + 1)
    proxy_pod(system)
    assert f"process {pid}\n" in Kubectl(system)(f"logs --previous {name}")
    assert f"process {lab.agent_pid(W1)}\n" in system.logs(name)
