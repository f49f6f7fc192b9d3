"""`kijabi up` with simulated nodes: refusals, restarts and caches. These tests need neither root nor a lab."""

import socket
import subprocess

import pytest

from apiserver.test_storage import etcdctl
from harness import ApiError, eventually
from harness.lab import hollow_cluster
from harness.monitoring import Samples
from harness.network import expose, slices
from harness.ports import free_port
from harness.workloads import wait_pods, workload


def refusal(directory, port=0):
    flags = ["--hollow=1", "--kubelet-port=0", f"--secure-port={port}", f"--data-dir={directory}"]
    done = subprocess.run(["kijabi", "--log=error", "up", *flags], capture_output=True, text=True)
    [line] = [it for it in done.stderr.splitlines() if it.startswith("kijabi: ")]
    assert done.returncode == 1
    return line


@pytest.fixture
def data(tmp_path_factory):
    """A short path, because it holds a socket."""
    return tmp_path_factory.mktemp("up")


def test_an_obstacle_is_named_in_one_line(data):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert "in use" in refusal(data / "new", taken.getsockname()[1])
    (data / "file").write_text("mine")
    assert "data directory" in refusal(data / "file/data") and (data / "file").read_text() == "mine"
    for command in ("up", "store"):
        done = subprocess.run(["kijabi", command, "--nonsense"], capture_output=True)
        assert done.returncode == 2
    assert len(done.stderr.splitlines()) == 1


def test_after_a_restart_an_unreadable_kind_stops_only_the_controllers_that_need_it(data):
    store, broken = f"http://127.0.0.1:{free_port()}", "/registry/endpointslices/default/broken"
    flags = [f"--listen-client-urls={store}", "--ingress-ports=none"]
    with hollow_cluster(1, *flags, directory=data) as api:
        assert "locked by another process" in refusal(data) and api.code("/readyz") == 200
        etcdctl([store], "put", broken, "nonsense")
        api.process.terminate()
        assert api.process.wait(60) == 0
    with hollow_cluster(1, *flags, directory=data) as api:
        with pytest.raises(ApiError, match=broken):
            api.endpointslices.list()
        api.deployments.create(workload("web", replicas=2))
        wait_pods(api, "web", 2)
        api.deployments.delete("web")
        wait_pods(api, "web", 0)
        etcdctl([store], "del", broken)
        expose(api, "web")
        eventually(lambda: slices(api, "web"))


def test_caches_keep_nothing_of_deleted_namespaces():
    def sizes():
        samples = Samples(api.request("GET", "/metrics").text).by_name
        found = {it["resource"]: size for it, size in samples["apiserver_resource_objects"]}
        found |= {it["name"]: size for it, size in samples["kijabi_client_cache_objects"]}
        caches = ["controllers-namespaces", "controllers-pods", "garbage-collector", "scheduler-pods"]
        return {it: found[it] for it in ("configmaps", "namespaces", "pods", "serviceaccounts", *caches)}

    with hollow_cluster(2, "--ingress-ports=none") as api:
        # The last of the controllers' accounts.
        api.within("kube-system").serviceaccounts.wait("volumeattributesclass-protection-controller")
        # A first round, after which all caches have been filled.
        api.new_namespace()
        api.clean_up()
        eventually(lambda: len(api.namespaces.list()) == 4)
        before = eventually(sizes)
        for namespace in [api.new_namespace() for _ in range(5)]:
            namespace.deployments.create(workload("web", replicas=4))
        wait_pods(api.within(None), "web", 20)
        eventually(lambda: sizes()["pods"] == before["pods"] + 20)
        api.clean_up()
        # It also sees what the cluster adds meanwhile, which is less than one object for each namespace.
        before["garbage-collector"] += 4
        eventually(lambda: all(size <= before[it] for it, size in sizes().items()), f"at most {before}")
