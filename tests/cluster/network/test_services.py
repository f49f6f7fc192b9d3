"""Traffic between pods and through Services."""

import itertools
import json
import re
import socket
import struct

import pytest

from harness import conformance, eventually, lab, serial
from harness.network import (
    HTTP,
    SERVE,
    UDP,
    endpoint_slice,
    expect,
    expose,
    namespace_thread,
    replies,
    server,
    slices,
    start,
    udp_reply,
)

W1, W2 = lab.WORKERS
BACKENDS = {"a": W1, "b": W2, "c": W2}
UDP_PORT = {"name": "udp", "port": 80, "targetPort": UDP, "protocol": "UDP"}


@pytest.fixture(scope="module")
def ips(module_api):
    backends = [server(name, node) for name, node in BACKENDS.items()]
    return start(
        module_api,
        *backends,
        server("client", W1, "client"),
        server("host", W1, "client", "exec sleep 3600", hostNetwork=True),
    )


@pytest.fixture
def api(module_api, ips):
    return module_api


def routes(name, spec):
    """Every address of a Service."""
    node_port = spec["ports"][0].get("nodePort")
    return [name, spec["clusterIP"], *(f"{ip}:{node_port}" for ip in lab.ADDRESSES.values() if node_port)]


def health(node, port, path="/healthz"):
    body, code = lab.on("lan", f"curl -sm5 -w ' %{{http_code}}' {lab.ADDRESSES[node]}:{port}{path}").rsplit(
        " ", 1
    )
    return int(code), json.loads(body)


@conformance(
    "intra-pod communication: http",
    "intra-pod communication: udp",
    "node-pod communication: http",
    "node-pod communication: udp",
)
@pytest.mark.parametrize("client", ["client", "host"])
def test_pods_are_reachable_on_every_node(api, ips, client):
    for name in "ab":
        expect(api, client, f"{ips[name]}:{HTTP}", name)
        eventually(lambda: udp_reply(api, client, f"{ips[name]}:{UDP}") == name)
    # A node's own address in the tunnel is the first of its pod range.
    source = api.nodes.get(W1)["spec"]["podCIDR"].split("/")[0] if client == "host" else ips[client]
    expect(api, client, f"{ips['b']}:{HTTP}/cgi-bin/client", source)


@conformance("should be able to create a functioning NodePort service")
def test_node_port(api):
    spec = expose(api, "node-port", type="NodePort")
    targets, port = routes("node-port", spec), spec["ports"][0]["nodePort"]
    for target in targets:
        expect(api, "client", target, *BACKENDS, count=15)
    for node, target in itertools.product([lab.MASTER, W1], [*targets[1:], f"127.0.0.1:{port}"]):
        eventually(
            lambda: set(lab.on(node, f"curl -sSm3 --fail-early '{target}/?[1-15]'").split()) == set(BACKENDS)
        )

    def rules(node):
        return set(re.findall(rf"{api.namespace}/node-port|\b{port}\b", lab.on(node, "nft list ruleset")))

    assert len(rules(W1)) == 2
    api.services.delete("node-port")
    eventually(lambda: not any(map(rules, lab.ADDRESSES)), pause=1)


def test_a_service_refuses_connections_until_it_has_an_endpoint(api, ips):
    address = expose(api, "by-hand", selector=None)["clusterIP"]
    for client in ("client", "host"):
        eventually(lambda: "refused" in api.exec(client, f"timeout 3 wget -qO- {address} 2>&1", check=False))
    subsets = [{"addresses": [{"ip": ips["b"]}], "ports": [{"name": "http", "port": HTTP}]}]
    api.endpoints.create({"metadata": {"name": "by-hand"}, "subsets": subsets})
    expect(api, "client", "by-hand", "b")


def test_a_local_node_port_treats_other_nodes_as_outside_clients(api):
    spec = expose(api, "kept", type="NodePort", externalTrafficPolicy="Local", selector={"name": "a"})
    for node, reply in [(W1, f"{lab.ADDRESSES[lab.MASTER]}\n"), (W2, "timed out")]:
        url = f"{lab.ADDRESSES[node]}:{spec['ports'][0]['nodePort']}/cgi-bin/client"
        eventually(lambda: reply in lab.on(lab.MASTER, f"curl -sSm2 {url} 2>&1 || true"))


@conformance(
    "session affinity work for NodePort service",
    "session affinity work for service with type clusterIP",
    "switch session affinity for NodePort service",
    "switch session affinity for service with type clusterIP",
)
@pytest.mark.parametrize("type", ["ClusterIP", "NodePort"])
def test_session_affinity(api, type):
    name = f"sticky-{type.lower()}"
    targets = routes(name, expose(api, name, type=type, sessionAffinity="ClientIP"))

    def is_sticky(target):
        return replies(api, "client", target, 16) in [{backend} for backend in BACKENDS]

    eventually(lambda: all(map(is_sticky, targets)))
    api.services.update(name, lambda service: service["spec"].update(sessionAffinity="None"))
    expect(api, "client", targets[-1], *BACKENDS, count=15)
    api.services.update(name, lambda service: service["spec"].update(sessionAffinity="ClientIP"))
    eventually(lambda: is_sticky(targets[-1]))


@conformance(
    "from ExternalName to ClusterIP",
    "from ExternalName to NodePort",
    "from ClusterIP to ExternalName",
    "from NodePort to ExternalName",
)
@pytest.mark.parametrize("type", ["ClusterIP", "NodePort"])
def test_type_changes(api, type):
    name = f"changing-{type.lower()}"
    expose(api, f"{name}-target", selector={"name": "b"})
    alias = {"type": "ExternalName", "externalName": f"{name}-target.{api.namespace}.svc.cluster.local"}
    assert "clusterIP" not in expose(api, name, selector={"name": "a"}, ports=[], **alias)

    ports = [{"name": "http", "port": 80, "targetPort": HTTP}]
    spec = api.services.update(name, lambda it: it["spec"].update(type=type, externalName="", ports=ports))[
        "spec"
    ]
    assert ("nodePort" in spec["ports"][0]) == (type == "NodePort")
    for target in routes(name, spec):
        expect(api, "client", target, "a")

    after = api.services.update(name, lambda it: it["spec"].update(alias))["spec"]
    assert "clusterIP" not in after and "nodePort" not in after["ports"][0]
    expose(api, f"{name}-successor", type=type, ports=spec["ports"])
    expect(api, "client", name, "b")


@conformance("should serve endpoints on same port and different protocols")
def test_one_port_with_two_protocols(api):
    tcp = {"name": "tcp", "port": 80, "targetPort": HTTP}
    address = expose(api, "both", selector={"name": "a"}, ports=[tcp, UDP_PORT])["clusterIP"]
    for ports in ([tcp, UDP_PORT], [tcp], [UDP_PORT]):
        api.services.update("both", lambda service: service["spec"].update(ports=ports))
        expect(api, "client", address, "a" if tcp in ports else "failed")
        eventually(lambda: udp_reply(api, "client", f"{address}:80") == ("a" if UDP_PORT in ports else ""))


@conformance(
    "multiple endpoint IPs specified in multiple EndpointSlices",
    "multiple ports specified in multiple EndpointSlices",
)
@pytest.mark.parametrize("second", ["a", "b"])
def test_hand_written_slices(api, ips, second):
    name = f"manual-{second}"
    api.exec(second, "mkdir /second; echo second >/second/index.html; httpd -p 8090 -h /second")
    expose(api, name, selector=None, ports=[{"name": "http", "port": 80}, {"name": "second", "port": 81}])
    api.endpointslices.create(endpoint_slice(f"{name}-1", name, [ips["a"]]))
    api.endpointslices.create(
        endpoint_slice(f"{name}-2", name, [ips[second]]) | {"ports": [{"name": "second", "port": 8090}]}
    )
    expect(api, "client", f"{name}:80", "a")
    expect(api, "client", f"{name}:81", "second")


def test_labels_take_a_slice_or_a_service_from_the_proxy(api, ips):
    def label(objects, name, value):
        objects.patch("labelled", {"metadata": {"labels": {f"service.kubernetes.io/{name}": value}}})

    address = expose(api, "labelled", selector=None)["clusterIP"]
    api.endpointslices.create(endpoint_slice("labelled", "labelled", [ips["a"]]))
    expect(api, "client", address, "a")
    for objects, name in [(api.endpointslices, "headless"), (api.services, "service-proxy-name")]:
        label(objects, name, "")
        expect(api, "client", address, "failed")
        assert address in api.exec("client", f"nslookup -type=a labelled.{api.namespace}.svc.cluster.local")
        label(objects, name, None)
        expect(api, "client", address, "a")


@conformance("no conflict between pods with same hostPort but different hostIP and protocol")
def test_host_ports(api):
    node, port = lab.ADDRESSES[W1], 14323
    bindings = {"loopback": ("127.0.0.1", "TCP", HTTP), "tcp": (node, "TCP", HTTP), "udp": (node, "UDP", UDP)}
    pods = [
        server(
            name,
            app="host-port",
            nodeSelector={"kubernetes.io/hostname": W1},
            ports=[{"hostIP": ip, "hostPort": port, "protocol": protocol, "containerPort": inside}],
        )
        for name, (ip, protocol, inside) in bindings.items()
    ]
    start(api, *pods)
    expect(api, "host", f"127.0.0.1:{port}", "loopback")
    eventually(lambda: lab.on(W1, f"curl -sSm3 --interface {node} 127.0.0.1:{port}") == "loopback\n")
    expect(api, "host", f"{node}:{port}", "tcp")
    eventually(lambda: udp_reply(api, "host", f"{node}:{port}") == "udp")
    api.pods.delete_collection(labelSelector="app=host-port")


def test_a_udp_flow_leaves_a_removed_endpoint(api):
    address = expose(api, "flow", selector={"name": "a"}, ports=[UDP_PORT])["clusterIP"]
    for name in "ab":
        api.services.patch("flow", {"spec": {"selector": {"name": name}}})
        eventually(lambda: udp_reply(api, "client", f"{address}:80", ",sourceport=5000") == name)


def crc32c(data):
    value = 0xFFFFFFFF
    for byte in data:
        value ^= byte
        for _ in range(8):
            value = value >> 1 ^ (0x82F63B78 if value & 1 else 0)
    return value ^ 0xFFFFFFFF


def test_sctp_is_translated(api):
    """Uses raw sockets, because many kernels have no SCTP stack."""
    address = expose(
        api, "sctp", selector={"name": "b"}, ports=[{"port": 80, "targetPort": 9000, "protocol": "SCTP"}]
    )["clusterIP"]
    api.exec("b", "setsid socat -u IP4-RECV:132 CREATE:/tmp/sctp >/dev/null 2>&1 &")
    source_ports = iter(range(5000, 6000))

    def arrives():
        header = struct.pack("!HHI", next(source_ports), 80, 0)
        init = struct.pack("!BBHIIHHI", 1, 0, 20, 1, 65535, 1, 1, 1)
        with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_SCTP) as raw:
            raw.sendto(header + struct.pack("<I", crc32c(header + bytes(4) + init)) + init, (address, 0))
        return api.exec("b", "xxd -p /tmp/sctp")[4:8] == f"{9000:04x}"

    eventually(arrives)


def test_external_ip(api):
    expose(api, "external", externalIPs=["198.51.100.7"], selector={"name": "b"})
    for client in ("client", "host"):
        expect(api, client, "198.51.100.7", "b")


@pytest.mark.parametrize(
    "field, value, fallback",
    [("internalTrafficPolicy", "Local", "failed"), ("trafficDistribution", "PreferSameNode", "b")],
)
def test_traffic_stays_on_the_node(api, field, value, fallback):
    name = value.lower()
    expose(api, name, **{field: value})
    expect(api, "client", name, "a", count=15)
    expect(api, "b", name, "b", "c", count=25)
    api.services.patch(name, {"spec": {"selector": {"name": "b"}}})
    expect(api, "client", name, fallback)


def test_a_draining_endpoint_serves_but_fails_the_health_check(api):
    start(
        api,
        server(
            "draining", W2, "draining", SERVE.replace("'exit 0'", "''"), terminationGracePeriodSeconds=300
        ),
    )
    spec = expose(
        api,
        "draining",
        type="LoadBalancer",
        loadBalancerClass="example.com/none",
        externalTrafficPolicy="Local",
        selector={"app": "draining"},
    )
    port = spec["healthCheckNodePort"]
    request = f"curl -sSm10 {lab.ADDRESSES[W2]}:{spec['ports'][0]['nodePort']}/cgi-bin/client"
    eventually(lambda: (health(W1, port)[0], health(W2, port)[0]) == (503, 200))
    eventually(lambda: lab.on("lan", request) == "192.168.1.1\n")
    api.pods.delete("draining")
    try:
        eventually(lambda: health(W2, port)[0] == 503)
        assert lab.on("lan", request) == "192.168.1.1\n"
    finally:
        api.pods.delete("draining", gracePeriodSeconds=1)


@serial
def test_traffic_stays_in_the_zone(api):
    expose(api, "zonal", trafficDistribution="PreferSameZone")
    expect(api, "client", "zonal", *BACKENDS, count=15)
    try:
        for node in lab.WORKERS:
            api.nodes.patch(node, {"metadata": {"labels": {"topology.kubernetes.io/zone": node}}})
        expect(api, "client", "zonal", "a", count=15)
        for endpoint in slices(api, "zonal")[0]["endpoints"]:
            assert endpoint["hints"] == {"forZones": [{"name": endpoint["nodeName"]}]}
    finally:
        for node in lab.WORKERS:
            api.nodes.patch(node, {"metadata": {"labels": {"topology.kubernetes.io/zone": None}}})


@serial
def test_the_health_port_drains_a_node_before_its_removal(kubectl):
    assert health(W1, 10256)[0] == 200
    kubectl(f"taint node {W1} ToBeDeletedByClusterAutoscaler:NoSchedule")
    try:
        eventually(lambda: health(W1, 10256)[0] == 503)
        code, body = health(W1, 10256, "/livez")
        assert (code, body["healthy"]) == (200, True)
    finally:
        kubectl(f"taint node {W1} ToBeDeletedByClusterAutoscaler-")


@serial
def test_a_deleted_table_comes_back(api):
    """A firewall's reload can remove it."""
    address = expose(api, "restored", selector={"name": "b"})["clusterIP"]
    expect(api, "client", address, "b")
    lab.on(W1, "nft list tables | sed -n 's/.*-services$/delete &/p' | nft -f -")
    expect(api, "client", address, "b")


def test_a_udp_flow_that_is_older_than_its_node_port(api):
    # As a TCP port it is ours, and has no rule for UDP yet.
    spec = expose(api, "late", type="NodePort", selector={"name": "a"})
    port = spec["ports"][0]["nodePort"]
    with namespace_thread("lan") as call, call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.settimeout(1)
        sender.sendto(b"early\n", (lab.ADDRESSES[W1], port))
        api.services.patch("late", {"spec": {"ports": [UDP_PORT | {"nodePort": port}]}})
        eventually(lambda: sender.sendto(b"again\n", (lab.ADDRESSES[W1], port)) and sender.recv(9) == b"a\n")
