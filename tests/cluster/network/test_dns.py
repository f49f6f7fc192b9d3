"""The cluster DNS, as dig sees it from a pod."""

import contextlib
import json
import socket
import socketserver
import threading

import pytest

from harness import conformance, container, eventually, lab, pod
from harness.network import endpoint_slice, expose, image, namespace_thread, start

CLUSTER_DNS = "10.96.0.10"


@pytest.fixture(scope="module")
def ip(module_api):
    expose(module_api, "peers", clusterIP="None")
    client = pod(
        "client",
        container(image=image("dig")),
        metadata={"labels": {"app": "web"}},
        hostname="first",
        subdomain="peers",
    )
    return start(module_api, client)["client"]


@pytest.fixture
def api(module_api, ip):
    return module_api


def expect(api, query, *wanted):
    """Waits until a query has these answers over UDP and over TCP."""

    def check():
        lines = api.exec("client", f"for tcp in notcp tcp; do dig +short +search +$tcp {query}; done")
        assert sorted(lines.splitlines()) == sorted(wanted * 2)
        return True

    eventually(check, query)


@conformance("should provide DNS for the cluster")
def test_cluster_names(api, ip):
    for name in ("kubernetes.default", "kubernetes.default.svc", "kubernetes.default.svc.cluster.local"):
        expect(api, name, "10.96.0.1")
    expect(api, f"{ip.replace('.', '-')}.{api.namespace}.pod.cluster.local", ip)
    expect(api, "dns-version.cluster.local TXT", '"1.1.0"')


@conformance("should provide DNS for services", "should resolve DNS of partial qualified names for services")
def test_service_names(api, ip):
    address, domain = expose(api, "web")["clusterIP"], f".{api.namespace}.svc.cluster.local"
    for suffix in ("", f".{api.namespace}", f".{api.namespace}.svc", domain):
        expect(api, f"web{suffix} peers{suffix}", address, ip)
        expect(api, f"_http._tcp.web{suffix} SRV", f"0 100 80 web{domain}.")
        expect(api, f"_http._tcp.peers{suffix} SRV", f"0 100 8080 first.peers{domain}.")
    expect(api, f"-x {address}", f"web{domain}.")


@conformance(
    "should provide DNS for pods for Hostname",
    "should provide DNS for pods for Subdomain",
    "should provide /etc/hosts entries for the cluster",
)
def test_pod_names(api, ip):
    subdomain = f"peers.{api.namespace}.svc.cluster.local"
    expect(api, f"first.{subdomain} {subdomain}", ip, ip)
    expect(api, f"-x {ip}", f"first.{subdomain}.")
    assert f"{ip}\tfirst.{subdomain}\tfirst\n" in api.exec("client", "cat /etc/hosts")
    assert api.exec("client", "hostname -f; hostname -i").split() == [f"first.{subdomain}", ip]


@conformance("should provide DNS for ExternalName services")
def test_external_name(api):
    expose(api, "alias", type="ExternalName", externalName="one.example")
    expect(api, "alias CNAME", "one.example.")
    api.services.patch("alias", {"spec": {"externalName": "two.example"}})
    expect(api, "alias CNAME", "two.example.")
    changed = api.services.update("alias", lambda service: service["spec"].update(type="ClusterIP"))
    expect(api, "alias", changed["spec"]["clusterIP"])


@conformance("should support configurable pod DNS nameservers")
def test_dns_config(api):
    config = {
        "nameservers": ["192.0.2.53"],
        "searches": ["corp.example"],
        "options": [{"name": "ndots", "value": "2"}],
    }
    text = api.run(pod("custom", container("cat /etc/resolv.conf"), dnsPolicy="None", dnsConfig=config))
    assert sorted(text.splitlines()) == ["nameserver 192.0.2.53", "options ndots:2", "search corp.example"]


def test_a_headless_service_from_no_endpoints_to_more_than_fit_a_datagram(api):
    expose(api, "many", clusterIP="None", selector=None)
    assert "NXDOMAIN" in api.exec("client", f"dig many.{api.namespace}.svc.cluster.local")
    addresses = [f"192.0.2.{last}" for last in range(1, 201)]
    api.endpointslices.create(endpoint_slice("many", "many", addresses))
    expect(api, "many", *addresses)


class Corporate(socketserver.BaseRequestHandler):
    """Answers every query with 192.0.2.7."""

    def handle(self):
        query, connection = self.request
        question = query[12 : query.index(0, 12) + 5]
        header, record = (
            bytes.fromhex("8180 0001 0001 0000 0000"),
            bytes.fromhex("c00c 0001 0001 0000003c 0004 c0000207"),
        )
        connection.sendto(query[:2] + header + question + record, self.client_address)


def test_stub_domain(api):
    settings = api.within("kube-system").configmaps
    expose(api, "database", type="ExternalName", externalName="db.corp.example")
    with socketserver.UDPServer((lab.ADDRESSES[lab.MASTER], 0), Corporate) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stubs = {"corp.example": ["%s:%d" % server.server_address]}
        settings.create({"metadata": {"name": "kube-dns"}, "data": {"stubDomains": json.dumps(stubs)}})
        try:
            expect(api, "+notcp www.corp.example.", "192.0.2.7")
            expect(api, "+notcp database", "db.corp.example.", "192.0.2.7")
        finally:
            settings.delete("kube-dns")
            server.shutdown()


def test_one_client_cannot_take_all_connections(api):
    node = api.pods.get("client")["spec"]["nodeName"]
    with namespace_thread(node) as on_node, contextlib.ExitStack() as stack:
        for _ in range(300):
            stack.enter_context(on_node(socket.create_connection, (CLUSTER_DNS, 53), 30))
        assert (
            api.exec("client", "dig +tcp +short +tries=1 kubernetes.default.svc.cluster.local")
            == "10.96.0.1\n"
        )
