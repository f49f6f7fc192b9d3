"""Nodes with a router between them that knows nothing of pods."""

import contextlib

from harness import eventually, lab, serial
from harness.network import HTTP, expect, expose, server, start

W1, W2 = lab.WORKERS
ROUTER, NOWHERE = "192.168.1.1", "203.0.113.9"


def tunnels(node):
    return lab.on(node, "ip route").count("dev kjt")


@contextlib.contextmanager
def routed(api):
    routes = [
        (W1, f"{lab.ADDRESSES[W2]} via {ROUTER}"),
        (W2, f"{lab.ADDRESSES[W1]} via {ROUTER}"),
        *((machine, f"unreachable {NOWHERE}") for machine in lab.ADDRESSES),
    ]
    lab.on("lan", "cd /proc/sys/net/ipv4; echo 0 | tee conf/*/send_redirects; echo 1 >ip_forward")
    for machine, route in routes:
        lab.on(machine, f"ip route add {route}")
    # A new node makes the agents look at their routes. That it is unreachable must not stop them.
    status = {"addresses": [{"type": "InternalIP", "address": NOWHERE}]}
    api.nodes.create({"metadata": {"name": "unreachable"}, "status": status})
    try:
        eventually(lambda: tunnels(W1) == tunnels(W2) == 1)
        yield
    finally:
        for machine, route in routes:
            lab.on(machine, f"ip route delete {route}")
        lab.on("lan", "sysctl -w net.ipv4.ip_forward=0")
        api.nodes.delete("unreachable")
        eventually(lambda: tunnels(W1) == tunnels(W2) == 0)


@serial
def test_pods_and_services_work_through_vxlan(api):
    ips = start(api, server("client", W1, "client"), server("web", W2))
    port = expose(api, "web", type="NodePort")["ports"][0]["nodePort"]
    api.exec("web", "head -c 5000000 /dev/zero >/tmp/large")
    with routed(api):
        expect(api, "client", "web/cgi-bin/client", ips["client"])
        # Full-size packets do not fit into the tunnel.
        assert api.exec("client", "timeout 60 wget -qO- web/large | wc -c") == "5000000\n"
        assert lab.on(W1, f"curl -sSm30 {ips['web']}:{HTTP}") == "web\n"
        assert lab.on("lan", f"curl -sSm30 {lab.ADDRESSES[W1]}:{port}/large | wc -c") == "5000000\n"
