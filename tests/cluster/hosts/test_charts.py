"""Traefik, PostgreSQL and Prometheus from their helm charts, on two nodes of a hostile network."""

import json
import re
import shlex

import pytest

from harness import Kubectl, container, debian, eventually, images, lab, pod
from harness.charts import push_postgres
from harness.network import expose, server, start
from harness.own_lab import HOSTILE, PRIVATE_REGISTRY, W1, own_lab, third_party

# The parts of Prometheus' chart that are turned off if the directory lacks their program.
OPTIONAL = {
    "alertmanager": "alertmanager.enabled",
    "kube-state-metrics": "kube-state-metrics.enabled",
    "node-exporter": "prometheus-node-exporter.enabled",
    "prometheus-config-reloader": "configmapReload.prometheus.enabled",
    "pushgateway": "prometheus-pushgateway.enabled",
}


def push_program(name):
    """An image that runs the program of its name, with the directory's further files for it."""
    program = name.split("/")[-1].split(":")[0]
    path = third_party("bin", program)
    files = debian.files(shlex.quote(str(path)))
    files["start"] = files.pop(str(path).lstrip("/"))
    more = third_party() / "files" / program
    files |= {str(it.relative_to(more)): it.read_bytes() for it in more.rglob("*") if it.is_file()}
    images.push(name, files, Entrypoint=["/start"], Cmd=[])


def install(api, chart, *values):
    """Pushes the chart's images under their own names and installs it. Returns those names."""
    helm = [third_party("bin/helm"), f"--kubeconfig={api.kubeconfig}", f"--namespace={api.namespace}"]
    arguments = [chart, third_party("charts", chart), *(f"--set={it}" for it in values)]
    manifests = lab.run(*helm, "template", "--dry-run=server", "--no-hooks", *arguments)
    names = set(re.findall(r'^ +image: "?[^/]+/([^"\s]+)', manifests, re.MULTILINE))
    for name in names:
        (push_postgres if chart == "postgres" else push_program)(name)
    lab.run(*helm, "install", *arguments, timeout=600)
    return names


def check_traefik(api):
    start(api, server("web", W1))
    expose(api, "web")
    api.exec("web", "head -c 1000000 /dev/zero >/tmp/large")
    Kubectl(api)("create ingress web --class=traefik --rule=web.example/*=web:80")
    service = api.services.wait("traefik", lambda it: len(it["status"]["loadBalancer"]["ingress"]) == 2)
    addresses = service["status"]["loadBalancer"]["ingress"]
    api.ingresses.wait("web", lambda it: len(it["status"]["loadBalancer"]["ingress"]) == 2)
    for address in (it["ip"] for it in addresses):
        curl = "curl -sSfkm10 -H 'Host: web.example'"
        eventually(lambda: lab.on("lan", f"{curl} http://{address}") == "web\n")
        assert lab.on("lan", f"{curl} https://{address}/large | wc -c") == "1000000\n"


def check_postgres(api, image):
    """From the other node, through the Service, before and after the server's pod is replaced."""
    first = api.pods.get("postgres-0")
    [other] = {lab.MASTER, W1} - {first["spec"]["nodeName"]}
    api.start(pod("client", container(image=image), nodeName=other))
    psql = "PGPASSWORD=secret psql -h postgres -U postgres -Atc "
    api.exec("client", psql + "'create table numbers as select generate_series(1, 100000) n'")
    api.pods.delete("postgres-0")
    api.pods.wait("postgres-0", lambda it: it["metadata"]["uid"] != first["metadata"]["uid"])
    api.pods.wait_condition("postgres-0", "Ready")
    eventually(lambda: api.exec("client", psql + "'select n from numbers' | wc -l") == "100000\n")


def check_prometheus(api, parts):
    def query(expression):
        path = api.services.path("prometheus-server:80/proxy/api/v1/query")
        return api.get(path, query=expression)["data"]["result"]

    # A new target is first scraped within a minute.
    def expect(expression, count):
        eventually(lambda: len(query(expression)) == count, expression, timeout=240)

    expect('up{job="kubernetes-api-servers"} == 1', 1)
    expect('up{job="kubernetes-nodes"} == 1', 2)
    expect('container_memory_working_set_bytes{pod="postgres-0",container="postgres"} > 0', 1)
    expect("traefik_config_reloads_total > 0", 1)
    for part, expression, count in [
        ("node-exporter", "node_uname_info", 2),
        ("kube-state-metrics", 'kube_node_status_condition{condition="Ready",status="true"} == 1', 2),
        ("pushgateway", "pushgateway_build_info", 1),
        ("alertmanager", "prometheus_notifications_alertmanagers_discovered == 1", 1),
    ]:
        if part in parts:
            expect(expression, count)
    assert query("up == 0") == []
    print("targets:", json.dumps([it["metric"]["job"] for it in query("up")]))


@pytest.mark.third_party
def test_charts_on_a_hostile_network():
    for name in ("helm", "traefik", "prometheus"):
        third_party("bin", name)
    parts = {name for name in OPTIONAL if (third_party("bin") / name).exists()}
    print("without a program:", sorted(OPTIONAL.keys() - parts))
    with own_lab(network=HOSTILE) as api:
        anonymous = f"curl -skm10 -o /dev/null -w '%{{http_code}}' https://{PRIVATE_REGISTRY}/v2/"
        assert lab.on(W1, anonymous) == "401"
        install(api, "traefik")
        install(api, "prometheus", *(f"{key}=false" for name, key in OPTIONAL.items() if name not in parts))
        [image] = install(
            api, "postgres", "settings.superuserPassword.value=secret", "storage.requestedSize=1Gi"
        )
        for kind in (api.deployments, api.statefulsets, api.daemonsets):
            for name in kind.names():
                Kubectl(api)(f"rollout status {kind.plural}/{name}")
        check_traefik(api)
        check_postgres(api, image)
        check_prometheus(api, parts)
        for node in (lab.MASTER, W1):
            assert "-P FORWARD DROP" in lab.on(node, "iptables -S FORWARD")
