"""The cluster DNS, as dig sees it from a pod."""

import contextlib
import itertools
import json
import os
import socket
import socketserver
import threading
from pathlib import Path

import pytest

from harness import Kubectl, conformance, container, eventually, images, lab, pod, serial
from harness.network import endpoint_slice, expose, image, namespace_thread, start
from harness.workloads import wait_event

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
    expect(api, "-x 192.0.2.200", f"192-0-2-200.many.{api.namespace}.svc.cluster.local.")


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


def test_nodes_and_the_custom_settings_of_k3s(api):
    for node, address in lab.ADDRESSES.items():
        expect(api, node, address)
    system = api.within("kube-system")
    with socketserver.UDPServer((lab.ADDRESSES[lab.MASTER], 0), Corporate) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        data = {
            "lan.server": "lan.example:53 {\n hosts {\n 192.0.2.5 nas.lan.example\n fallthrough\n }\n}",
            "office.override": "forward office.example %s:%d\r\nrewrite name a b" % server.server_address,
        }
        system.configmaps.create({"metadata": {"name": "coredns-custom"}, "data": data})
        try:
            expect(api, "nas.lan.example.", "192.0.2.5")
            expect(api, "+notcp www.office.example.", "192.0.2.7")
            assert "rewrite name a b" in wait_event(system, "coredns-custom", "Unsupported")["message"]
        finally:
            system.configmaps.delete("coredns-custom")
            server.shutdown()


class Witness(Corporate):
    """Notes the first label of each query, and answers only while its server is up."""

    def handle(self):
        query = self.request[0]
        self.server.asked.add(query[13 : 13 + query[12]].decode())
        if self.server.is_up:
            super().handle()


def test_a_dead_server_is_asked_last_until_it_is_back(api):
    def asked():
        name = f"n{next(numbers)}"
        assert api.exec("client", f"dig +short {name}.two.example.").strip() == "192.0.2.7"
        return [name in server.asked for server in pair]

    settings, numbers = api.within("kube-system").configmaps, itertools.count()
    pair = [socketserver.UDPServer((lab.ADDRESSES[lab.MASTER], 0), Witness) for _ in range(2)]
    with contextlib.ExitStack() as stack:
        for server in map(stack.enter_context, pair):
            server.asked, server.is_up = set(), server is pair[1]
            threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
            stack.callback(server.shutdown)
        stubs = {"two.example": ["%s:%d" % server.server_address for server in pair]}
        settings.create({"metadata": {"name": "kube-dns"}, "data": {"stubDomains": json.dumps(stubs)}})
        stack.callback(settings.delete, "kube-dns")
        eventually(lambda: asked() == [False, True])
        pair[0].is_up = True
        eventually(lambda: asked() == [True, False])


def test_one_client_cannot_take_all_connections(api):
    node = api.pods.get("client")["spec"]["nodeName"]
    with namespace_thread(node) as on_node, contextlib.ExitStack() as stack:
        for _ in range(300):
            stack.enter_context(on_node(socket.create_connection, (CLUSTER_DNS, 53), 30))
        assert (
            api.exec("client", "dig +tcp +short +tries=1 kubernetes.default.svc.cluster.local")
            == "10.96.0.1\n"
        )


@contextlib.contextmanager
def deployed_dns(api, server, **spec):
    """Gives the Deployment `coredns` two real DNS servers, and then its own template back."""
    system, labels = api.within("kube-system"), {"k8s-app": "kube-dns"}
    template = {
        "metadata": {"labels": labels},
        "spec": pod("dns", server, dnsPolicy="Default", **spec)["spec"],
    }

    def roll_out(template):
        system.deployments.patch(
            "coredns", [{"op": "replace", "path": "/spec/template", "value": template}], "json"
        )
        Kubectl(system)("rollout status deployment coredns")
        eventually(lambda: len(system.pods.list(labelSelector="k8s-app=kube-dns")) == 2)

    built_in = system.deployments.get("coredns")["spec"]["template"]
    try:
        roll_out(template)
        yield
    finally:
        roll_out(built_in)


@serial
def test_a_dns_deployment_takes_over_and_the_agents_take_back(api, kubectl):
    assert CLUSTER_DNS in kubectl("get service kube-dns -n kube-system")
    # From one source port: conntrack must not keep the flow on the previous server.
    query = "+notcp +time=1 -b 0.0.0.0#5300 kubernetes.default.svc.cluster.local."
    expect(api, query, "10.96.0.1")
    script = "dnsmasq -dRh --address=/cluster.local/192.0.2.9"
    with deployed_dns(api, container(script, image=image("dnsmasq"))):
        expect(api, query, "192.0.2.9")
    expect(api, query, "10.96.0.1")


@serial
@pytest.mark.skipif("COREDNS" not in os.environ, reason="COREDNS does not name the program")
@pytest.mark.third_party
def test_coredns_gives_the_same_answers(api, ip, kubectl):
    address, domain = expose(api, "plain", selector=None)["clusterIP"], f"{api.namespace}.svc.cluster.local"
    expose(api, "alias", type="ExternalName", externalName=f"plain.{domain}")
    expose(api, "empty", clusterIP="None", selector=None)
    expect(api, "alias first.peers", f"plain.{domain}.", address, ip)
    hosts = ["plain", "peers", "first.peers", "alias", "empty", "missing"]
    queries = [f"{host}.{domain} {kind}" for host in hosts for kind in ("A", "AAAA")]
    # CoreDNS leaves out the CNAME here (1.8.4 and 1.13.1); RFC 1034, 4.3.2 includes it.
    queries.remove(f"alias.{domain} AAAA")
    queries += [f"_http._{over}.{host}.{domain} SRV" for host in hosts[:2] for over in ("tcp", "udp")]
    queries += [
        f"-x {address}",
        f"-x {ip}",
        "1-2-3-4.default.pod.cluster.local",
        "dns-version.cluster.local TXT",
    ]

    def answers():
        script = "dig +noall +comments +answer +nottlid {} | grep -oE '^[^;].*|status: [A-Z]+' | sort"
        return {query: api.exec("client", script.format(query)).split() for query in queries}

    own, system = answers(), api.within("kube-system")
    role = {
        "verbs": ["list", "watch", "get"],
        "apiGroups": ["*"],
        "resources": ["services", "endpoints", "endpointslices", "namespaces"],
    }
    system.serviceaccounts.create({"metadata": {"name": "coredns"}})
    api.clusterroles.create({"metadata": {"name": "coredns"}, "rules": [role]})
    kubectl("create clusterrolebinding coredns --clusterrole=coredns --serviceaccount=kube-system:coredns")
    files = {
        "bin/coredns": Path(os.environ["COREDNS"]).read_bytes(),
        "Corefile": b". {\nchaos CoreDNS\nkubernetes cluster.local in-addr.arpa {\npods insecure\n}\n}\n",
    }
    server = container("coredns", image=images.push("coredns:1", files))
    try:
        with deployed_dns(api, server, serviceAccountName="coredns"):
            expect(api, "version.bind. CH TXT", '"CoreDNS"')
            expect(api, "plain", address)
            assert answers() == own
    finally:
        kubectl("delete clusterrolebinding,serviceaccount coredns -n kube-system")
