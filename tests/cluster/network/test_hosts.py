"""Nodes with a firewall and a small MTU, on a network that drops foreign addresses and fragments."""

import contextlib
import signal
from pathlib import Path
from string import Template

import yaml

from harness import eventually, lab, serial
from harness.network import HTTP, ROUTER, accepts, expect, expose, image, replies, server, start, tunnels
from harness.own_lab import CLOUD
from harness.pod_network import start_pair

W1, W2 = lab.WORKERS
# What Docker and ufw leave, with the port of the node server opened as docs/guides/cluster.md asks.
IPTABLES = """
iptables -A INPUT -i lo -j ACCEPT
iptables -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
iptables -A INPUT -p tcp --dport 10250 -j ACCEPT
iptables -P INPUT DROP; iptables -P FORWARD DROP
"""
NFTABLES = """nft 'table inet host {
  chain in { type filter hook input priority 10; iif lo accept; ct state established,related accept;
    tcp dport 10250 accept; reject; }
  chain through { type filter hook forward priority 10; policy drop; }
}'"""
FIREWALLS = {W1: IPTABLES, W2: NFTABLES}


def set_mtu(mtu):
    for node in lab.WORKERS:
        cable = (lab.data(node).parent / "net").read_text().split()[1]
        lab.on("lan", f"ip link set {cable} mtu {mtu}")
        lab.on(node, f"ip link set eth0 mtu {mtu}")
    for node in lab.WORKERS:
        file = lab.data(node) / "agent/cni/net.d/10-kijabi.conflist"
        eventually(lambda: f'"mtu": {mtu - 50}' in file.read_text())


@contextlib.contextmanager
def hostile():
    try:
        lab.on("lan", f"nft '{CLOUD}'")
        for node, firewall in FIREWALLS.items():
            lab.on(node, firewall)
        set_mtu(1450)
        yield
    finally:
        lab.on("lan", "nft flush ruleset")
        lab.on(W1, "iptables -P INPUT ACCEPT; iptables -P FORWARD ACCEPT; iptables -F")
        lab.on(W2, "nft add table inet host; nft delete table inet host")
        set_mtu(1500)


def kernel_state(node):
    """The tables, host ports, firewall rules, routes and addresses that the agent keeps."""
    return lab.on(
        node,
        "nft list tables | grep kijabi | sort; iptables -t nat -S | grep -c -e --to-destination;"
        "nft list ruleset | grep -c 'accept comment \"kijabi'; iptables -S | grep -c kijabi;"
        "ip route show proto 75; ip -4 -o address show up | awk '/kj/ {print $2, $4}' | sort;"
        "ip -o link | grep -c 'master kj'; sysctl net.ipv4.ip_forward",
    )


@serial
def test_pods_work_on_hostile_hosts_and_lost_state_comes_back(api):
    with hostile():
        shapes = Template(Path(__file__).with_name("shapes.yaml").read_text())
        api.create(shapes.safe_substitute(NAMESPACE=api.namespace, IMAGE=image("curl")))
        works, shut = start_pair(api, W1, W2), start(api, server("shut", W2, "shut"))["shut"]
        policy = {"podSelector": {"matchLabels": {"app": "shut"}}, "policyTypes": ["Ingress"]}
        api.networkpolicies.create({"metadata": {"name": "shut"}, "spec": policy})
        assert api.exec("client", "cat /sys/class/net/eth0/mtu") == "1400\n"
        expect(api, "client", f"{shut}:{HTTP}", "failed")

        works()
        for address in lab.ADDRESSES.values():
            eventually(lambda: "machine_cpu_cores" in lab.on("lan", f"curl -sSm10 {address}:14403"))
        api.statefulsets.delete("scraper")
        api.pods.wait_gone("scraper-0")
        before = {node: kernel_state(node) for node in lab.WORKERS}
        devices = "for device in $(ip -br link | grep -oE '^kjt?[0-9a-f]+'); do ip link {}; done"
        for damage in [
            "nft flush ruleset; sysctl -w net.ipv4.ip_forward=0; {firewall}",
            devices.format("set $device down"),
            devices.format("delete $device"),
            f"ip link set eth0 down; ip link set eth0 up; ip route add default via {ROUTER}",
        ]:
            for node, firewall in FIREWALLS.items():
                lab.on(node, damage.replace("{firewall}", firewall))
            for node in lab.WORKERS:
                eventually(lambda: kernel_state(node) == before[node], damage, timeout=10)
            works()
        assert replies(api, "client", f"{shut}:{HTTP}") == {"failed"}
        api.pods.delete_collection()


@serial
def test_a_node_with_a_left_over_bridge_is_not_ready_and_refused_by_preflight(api, tmp_path):
    address = api.nodes.get(W2)["spec"]["podCIDR"].replace(".0/", ".254/")
    lab.on(W2, f"ip link add cni0 type bridge; ip address add {address} dev cni0")
    try:
        conditions = api.nodes.wait_condition(W2, "Ready", "False")["status"]["conditions"]
        assert "which cni0 uses" in next(it["message"] for it in conditions if it["type"] == "Ready")
        init = f"kijabi init --data-dir {tmp_path} --node-name x --detached 2>&1 || true"
        assert f"[ERROR PodNetworkCIDR]: {address.replace('.254/', '.0/')} on cni0" in lab.on(W2, init)
    finally:
        lab.on(W2, "ip link delete cni0")
        api.nodes.wait_condition(W2, "Ready")
        api.nodes.wait(W2, lambda node: not node["spec"].get("taints"))


@serial
def test_nodes_that_choose_host_gw_route_directly(api):
    def restart(node, text):
        with lab.agent_down(node, signal.SIGTERM):
            (lab.data(node) / "machine.yaml").write_text(text)

    ips = start(api, server("client", W1, "client"), server("web", W2))
    originals = {node: (lab.data(node) / "machine.yaml").read_text() for node in lab.WORKERS}
    try:
        for node, text in originals.items():
            restart(node, yaml.safe_dump(yaml.safe_load(text) | {"network": {"backend": "host-gw"}}))
        # The master still uses the tunnel.
        eventually(lambda: tunnels(W1) == tunnels(W2) == 1)
        eventually(lambda: replies(api, "client", f"{ips['web']}:{HTTP}") == {"web"})
    finally:
        for node, text in originals.items():
            restart(node, text)
        eventually(lambda: tunnels(W1) == tunnels(W2) == 2)
        for node in lab.WORKERS:
            eventually(lambda: api.get(f"/api/v1/nodes/{node}/proxy/configz"))


@serial
def test_services_and_host_ports_leave_the_clusters_own_ports_alone(api):
    ports = [{"name": f"p{port}", "port": port} for port in (6443, 2379, 10250, 14401)]
    expose(api, "all", externalIPs=list(lab.ADDRESSES.values()), ports=ports)
    for node in lab.ADDRESSES:
        eventually(lambda: "tcp . 14401" in lab.on(node, "nft list ruleset"))
    assert accepts(lab.ADDRESSES[lab.MASTER], 2379) and accepts(lab.ADDRESSES[W1], 10250)
    for machine in (W1, "lan"):
        assert lab.on(machine, f"curl -sSkm10 https://{lab.ADDRESSES[lab.MASTER]}:6443/livez") == "ok"
    api.services.delete("all")

    api.pods.create(server("taker", W1, ports=[{"containerPort": HTTP, "hostPort": 10250}]))
    status = api.pods.wait("taker", lambda pod: pod["status"]["phase"] == "Failed")["status"]
    assert "host port 10250/TCP is reserved" in status["message"]


@serial
def test_a_load_balancer_without_a_pool_gets_the_nodes_addresses(api):
    def addresses(name):
        return [it["ip"] for it in api.services.get(name)["status"]["loadBalancer"].get("ingress", [])]

    def refusal(name):
        events = api.events.list(fieldSelector=f"involvedObject.name={name},reason=AllocationFailed")
        return events and events[0]["message"]

    start(api, server("web", W2))
    expose(api, "web", type="LoadBalancer", ports=[{"name": "http", "port": 14402, "targetPort": HTTP}])
    eventually(lambda: addresses("web") == list(lab.ADDRESSES.values()))
    for address in lab.ADDRESSES.values():
        eventually(lambda: lab.on("lan", f"curl -sSm3 {address}:14402") == "web\n")
    for name, port, why in [("api", 6443, "6443/TCP is reserved"), ("second", 14402, "another Service")]:
        expose(api, name, type="LoadBalancer", ports=[{"port": port}])
        assert why in eventually(lambda: refusal(name))
        assert not addresses(name)
    api.services.delete("web")
    eventually(lambda: addresses("second"))
    api.services.patch("second", {"spec": {"type": "ClusterIP"}})
    api.services.wait("second", lambda it: not it["status"].get("conditions"))
