"""The series that kube-prometheus and the shipped dashboard read: where they are, and what moves them."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml

from harness import container, crds, eventually, lab, pod
from harness.monitoring import EXAMPLES, Prometheus, Samples, dashboard_queries, get, scraper_token
from harness.network import expose, slices
from harness.servers import Servers
from harness.storage import mounting, sized_claim

pytestmark = pytest.mark.filterwarnings("ignore:Unverified HTTPS request")

NODE = lab.WORKERS[0]
MASTER, WORKER = lab.ADDRESSES[lab.MASTER], lab.ADDRESSES[NODE]
URLS = {
    "apiserver": f"https://{MASTER}:6443/metrics",
    "kube-scheduler": f"https://{MASTER}:10259/metrics",
    "kube-controller-manager": f"https://{MASTER}:10257/metrics",
    "kubelet": f"https://{WORKER}:10250/metrics",
    "cadvisor": f"https://{WORKER}:10250/metrics/cadvisor",
    "kube-proxy": f"http://{WORKER}:10249/metrics",
}
ON_NODE = {"kubernetes.io/hostname": NODE}
SERVE = "trap 'exit 0' TERM; echo hello >/data/index.html; httpd -f -p 8080 -h /data & wait"
MIB = 1 << 20


def wanted(job, after_failure=False):
    section = Path(__file__).with_name("series.txt").read_text().split(f"[{job}]\n")[1].split("\n\n")[0]
    return [line.lstrip("*").split() for line in section.splitlines() if (line[0] == "*") == after_failure]


def count_block_io(api, web):
    """With cgroup v1, newer kernels count a device's requests only once it has a limit."""
    device = int(api.exec("web", "stat -c %d /data"))
    for cgroup in Path("/sys/fs/cgroup/blkio").glob(f"*/*/pod{web['metadata']['uid']}"):
        limit = f"{os.major(device)}:{os.minor(device)} {1 << 40}"
        (cgroup / "blkio.throttle.write_bps_device").write_text(limit)


@pytest.fixture(scope="module")
def token(module_api):
    return scraper_token(module_api)


@pytest.fixture(scope="module")
def scrape(token):
    def scrape(job):
        response = get(URLS[job], token, verify=False)
        assert response.ok, (job, response.text)
        # Prometheus 3 refuses a target that does not name its format.
        assert response.headers["Content-Type"].startswith("text/plain"), job
        return Samples(response.text)

    return scrape


@pytest.fixture(scope="module")
def before(scrape):
    return {job: eventually(lambda job=job: scrape(job)) for job in URLS}


@pytest.fixture(scope="module")
def grown(scrape, before):
    """Waits until a series is greater than it was before the pod `web` started."""

    def grown(job, name, /, **labels):
        was = before[job].sum(name, **labels)
        eventually(lambda: scrape(job).sum(name, **labels) > was, f"{name} {labels} to exceed {was}")

    return grown


@pytest.fixture(scope="module")
def api(module_api, before):
    """A namespace with the pod `web`, which has a claim and a Service, and one whose image is missing."""
    api = module_api
    sized_claim(api, "data", "32Mi")
    expose(api, "web")
    api.pods.create(pod("broken", container(image="missing:1"), nodeSelector=ON_NODE))
    web = mounting("web", {"data": "data"}, SERVE, nodeSelector=ON_NODE, metadata={"labels": {"app": "web"}})
    web["spec"]["containers"][0]["resources"] = {"limits": {"cpu": "500m"}}
    count_block_io(api, api.start(web))
    api.exec("web", "dd if=/dev/zero of=/data/first bs=1M count=1 oflag=direct")
    api.pods.list()
    return api


@pytest.mark.parametrize("job", URLS)
def test_the_series_of_kube_prometheus_exist(api, scrape, job):
    def check():
        samples = scrape(job)
        assert [line for line in wanted(job) if not samples.has(line[0], line[1:])] == []
        return True

    assert wanted(job)
    eventually(check)


def test_a_started_pod_is_counted(api, grown):
    grown("apiserver", "apiserver_request_sli_duration_seconds_count", verb="POST", resource="pods")
    grown("apiserver", "apiserver_client_certificate_expiration_seconds_count")
    grown("kube-scheduler", "scheduler_pod_scheduling_sli_duration_seconds_count")
    grown("kube-scheduler", "scheduler_scheduling_attempt_duration_seconds_count", result="scheduled")
    grown("kube-scheduler", "rest_client_requests_total", method="POST", code="201")
    grown("kube-controller-manager", "workqueue_queue_duration_seconds_count")
    grown("kubelet", "kubelet_pod_start_duration_seconds_count")
    grown("kubelet", "kubelet_pod_worker_duration_seconds_count", operation_type="create")
    grown("kubelet", "kubelet_runtime_operations_total", operation_type="start_container")
    grown("kubelet", "kubelet_runtime_operations_errors_total", operation_type="pull_image")
    grown("kubelet", "storage_operation_duration_seconds_count", operation_name="volume_mount")


def test_a_written_volume_shows_its_usage(api, scrape):
    def figure(name):
        labels = {"namespace": api.namespace, "persistentvolumeclaim": "data"}
        return scrape("kubelet").sum(f"kubelet_volume_stats_{name}", **labels)

    def written():
        labels = {"namespace": api.namespace, "pod": "web", "container": "main"}
        return scrape("cadvisor").sum("container_fs_writes_bytes_total", **labels)

    used, inodes = eventually(lambda: figure("used_bytes")), figure("inodes_used")
    api.exec("web", "dd if=/dev/zero of=/data/second bs=1M count=8 oflag=direct")
    eventually(lambda: 8 * MIB <= figure("used_bytes") - used < 9 * MIB)
    assert figure("inodes_used") == inodes + 1
    assert figure("used_bytes") + figure("available_bytes") <= figure("capacity_bytes") <= 32 * MIB
    eventually(lambda: written() >= 9 * MIB)


def test_a_dns_query_and_a_new_endpoint_are_counted(api, grown):
    grown("kube-proxy", "kubeproxy_network_programming_duration_seconds_count")
    grown("kube-proxy", "kubeproxy_sync_proxy_rules_duration_seconds_count")
    eventually(lambda: "NXDOMAIN" in api.exec("web", "nslookup -type=srv none.cluster.local. 2>&1", False))
    grown("kube-proxy", "coredns_dns_requests_total", proto="udp", type="SRV")
    grown("kube-proxy", "coredns_dns_responses_total", rcode="NXDOMAIN")


def test_a_worker_shows_its_roles_and_certificates(scrape):
    samples = scrape("kubelet")
    assert samples.sum("kijabi_role_up") >= 1
    file = lab.data(NODE) / "node/serving.crt"
    end = lab.run("openssl", "x509", "-noout", "-enddate", "-in", file).split("=")[1]
    end = int(lab.run("date", "-d", end, "+%s"))
    assert samples.sum("kijabi_certificate_expiration_timestamp_seconds", file="node/serving.crt") == end
    left = samples.sum("kubelet_certificate_manager_server_ttl_seconds")
    assert left == pytest.approx(end - time.time(), abs=600)


@pytest.mark.parametrize("job", ["kube-scheduler", "kube-controller-manager"])
def test_metrics_need_a_right(api, job):
    request = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}}
    other = api.serviceaccounts.create(request, "default/token")["status"]["token"]
    # At the same time, because one caller's wrong token must not change another's answer.
    with ThreadPoolExecutor(9) as pool:
        answers = pool.map(lambda it: get(URLS[job], it, verify=False), [None, other, "wrong"] * 30)
    assert [it.status_code for it in answers] == [403, 403, 401] * 30


def test_the_series_of_a_deleted_definition_go(api):
    gone, stays = (crds.install(api, crds.definition(api, kind))[0] for kind in ("Boat", "Raft"))

    def series(resource):
        labels = f'group="{api.namespace}.example.com",resource="{resource.plural}"'
        return [it for it in api.request("GET", "/metrics").text.splitlines() if labels in it]

    for resource in (gone, stays):
        resource.create({"metadata": {"name": "a"}})
        assert series(resource)
    api.customresourcedefinitions.delete(crds.name_of(gone))
    eventually(lambda: not series(gone))
    assert any('verb="POST"' in it for it in series(stays))


def test_the_services_for_kube_prometheus_lead_to_the_ports(api):
    system = api.within("kube-system")
    found = set()
    for service in yaml.safe_load_all((EXAMPLES / "kube-prometheus.yaml").read_text()):
        if service["kind"] == "Service":
            name = system.create(service)["metadata"]["name"]
            api.created.append(system.services.path(name))
            (slice,) = eventually(lambda name=name: [it for it in slices(system, name) if it["endpoints"]])
            found |= {f"{it['addresses'][0]}:{slice['ports'][0]['port']}" for it in slice["endpoints"]}
    assert found >= {f"{MASTER}:10259", f"{MASTER}:10257", f"{WORKER}:10249"}


def test_failures_of_the_api_server_are_counted():
    def is_counted():
        body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"generateName": "late-"}}
        api.request("POST", maps.path(), check=False, json=body, params={"timeout": "1ns"})
        samples = Samples(api.request("GET", "/metrics").text)
        assert [line for line in wanted("apiserver", True) if not samples.has(line[0], line[1:])] == []
        return samples.sum("aggregator_unavailable_apiservice", name="v1.example.com") == 1

    with Servers() as servers:
        api = servers.apiserver()
        maps = api.configmaps
        spec = {"group": "example.com", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1}
        spec |= {"service": {"namespace": "default", "name": "none"}, "insecureSkipTLSVerify": True}
        api.apiservices.create({"metadata": {"name": "v1.example.com"}, "spec": spec})
        eventually(is_counted)


def test_prometheus_finds_data_for_the_dashboard(api, token):
    host = f"{api.namespace}.example"
    backend = {"service": {"name": "web", "port": {"number": 80}}}
    rule = {"host": host, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}}
    api.ingresses.create({"metadata": {"name": "web"}, "spec": {"rules": [rule]}})
    # This lab has neither backups nor panics.
    queries = [it for it in dashboard_queries() if "_backup_" not in it and "_panics_" not in it]

    def check():
        assert lab.run("curl", "-s", "--noproxy", "*", "-H", f"Host: {host}", f"http://{MASTER}") == "hello\n"
        assert [query for query in queries if not prometheus.query(query)] == []
        return True

    with Servers() as servers:
        prometheus = Prometheus.of_cluster(servers, api, token, list(lab.ADDRESSES))
        # Three jobs for the master, three for each machine.
        eventually(lambda: len(prometheus.query("max_over_time(up[5m]) == 1")) == 3 + 3 * len(lab.ADDRESSES))
        # Rates need a change between two scrapes.
        api.start(pod("another", metadata={"labels": {"app": "other"}}, nodeSelector=ON_NODE))
        expose(api, "other", selector={"app": "other"})
        eventually(check)
