"""Neither the host's environment nor one tenant's objects stop the control plane for the others."""

import subprocess

import pytest

from harness import condition, container, pod
from harness.lab import hollow_cluster
from harness.wait import eventually
from harness.workloads import wait_status, workload

HUGE = ["1.5e2147483647", "1e30", "100Ei"]


@pytest.mark.parametrize("proxy", ["http://127.0.0.1:1", "not a URL"])
def test_https_proxy_is_not_used_for_the_cluster_itself(proxy):
    with hollow_cluster(1, "--ingress-ports=none", environment={"HTTPS_PROXY": proxy}) as admin:
        api = admin.new_namespace()
        api.deployments.create(workload("web"))
        wait_status(api.deployments, "web", readyReplicas=1)


def test_huge_quantities_are_unschedulable_and_stop_nobody(api):
    for number, amount in enumerate(HUGE):
        asks = {"requests": {"memory": amount}}
        api.pods.create(pod(f"whole{number}", resources=asks))
        api.pods.create(pod(f"part{number}", container("true", resources=asks)))
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": amount}}}
        api.persistentvolumeclaims.create({"metadata": {"name": f"claim{number}"}, "spec": claim})
    for name in [one["metadata"]["name"] for one in api.pods.list()]:
        refused = api.pods.wait(name, lambda one: condition(one, "PodScheduled"))
        assert "Insufficient memory" in condition(refused, "PodScheduled")["message"], name
    api.deployments.create(workload("web"))
    wait_status(api.deployments, "web", readyReplicas=1)


def test_the_roles_watches_share_a_few_connections(hollow):
    def connections():
        listed = subprocess.run(["ss", "-Htnp", "state", "established"], capture_output=True, text=True)
        return listed.stdout.count(f"pid={hollow.process.pid},")

    # Both ends are in this process. The controllers alone have more than 80 watches.
    eventually(lambda: 0 < connections() < 40)
