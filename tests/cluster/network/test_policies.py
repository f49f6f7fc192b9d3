"""NetworkPolicies, on one node and across nodes."""

import pytest

from harness import eventually, lab
from harness.network import HTTP, UDP, expect, expose, replies, server, start, udp_reply

W1, W2 = lab.WORKERS


@pytest.fixture(scope="module")
def world(module_api):
    other = module_api.new_namespace(labels={"team": module_api.namespace})
    ips = start(
        module_api,
        server("web", W1, ports=[{"name": "http", "containerPort": HTTP}]),
        server("near", W1, "client"),
    )
    return other, ips | start(other, server("far", W2, "client")) | {
        "service": expose(module_api, "web")["clusterIP"]
    }


@pytest.fixture
def api(module_api):
    yield module_api
    module_api.networkpolicies.delete_collection()


def restrict(api, app, **rules):
    spec = {
        "podSelector": {"matchLabels": {"app": app}},
        "policyTypes": [key.title() for key in rules],
        **rules,
    }
    api.networkpolicies.create({"metadata": {"generateName": "policy-"}, "spec": spec})


@pytest.mark.parametrize("peer", ["podSelector", "namespaceSelector", "ipBlock"])
def test_ingress_peers(api, world, peer):
    other, ips = world
    selector, (allowed, denied) = {
        "podSelector": ({"matchLabels": {"app": "client"}}, ["near", "far"]),
        "namespaceSelector": ({"matchLabels": {"team": api.namespace}}, ["far", "near"]),
        "ipBlock": ({"cidr": "172.16.0.0/16", "except": [f"{ips['near']}/32"]}, ["far", "near"]),
    }[peer]
    clients = {"near": api, "far": other}
    expect(clients[denied], denied, ips["service"], "web")
    restrict(api, "web", ingress=[{"from": [{peer: selector}]}])
    expect(clients[denied], denied, ips["service"], "failed")
    expect(clients[allowed], allowed, ips["service"], "web")


def test_named_ports_and_ranges(api, world):
    web = world[1]["web"]
    restrict(api, "web", ingress=[{"ports": [{"port": "http"}]}])
    eventually(lambda: udp_reply(api, "near", f"{web}:{UDP}") == "")
    expect(api, "near", f"{web}:{HTTP}", "web")
    restrict(api, "web", ingress=[{"ports": [{"protocol": "UDP", "port": 8000, "endPort": 9000}]}])
    eventually(lambda: udp_reply(api, "near", f"{web}:{UDP}") == "web")


def test_egress_with_the_usual_rule_for_dns(api, world):
    dns = {
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}},
        "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}},
    }
    restrict(
        api,
        "client",
        egress=[{"to": [dns], "ports": [{"protocol": "UDP", "port": 53}]}, {"to": [{"podSelector": {}}]}],
    )
    expect(api, "near", f"{world[1]['far']}:{HTTP}", "failed")
    expect(api, "near", "web", "web")


def test_egress_covers_the_own_node_and_the_cluster_dns(api, world):
    node = lab.ADDRESSES[W1]

    def reaches():
        script = f"timeout 3 wget -qO/dev/null {node}:10256/livez && echo node &"
        script += "timeout 3 nslookup kubernetes.default.svc.cluster.local >/dev/null && echo dns; wait"
        return set(api.exec("near", script).split())

    eventually(lambda: reaches() == {"node", "dns"})
    restrict(api, "client", egress=[], ingress=[])
    eventually(lambda: reaches() == set())
    # Probes still arrive.
    assert lab.on(W1, f"curl -sSm30 {world[1]['near']}:{HTTP}") == "near\n"
    restrict(api, "client", egress=[{"to": [{"ipBlock": {"cidr": f"{node}/32"}}]}])
    eventually(lambda: reaches() == {"node"})


def test_link_local_ipv6_is_no_way_around_a_policy(api, world):
    restrict(api, "web", ingress=[])
    show = "ip -6 address show dev eth0"
    if "inet6" not in api.exec("web", show, check=False):
        pytest.skip("this kernel has no IPv6")
    eventually(lambda: "tentative" not in api.exec("web", show) + api.exec("near", show))
    address = api.exec("web", f"{show} scope link").split("inet6 ")[1].split("/")[0]
    api.exec("web", "httpd -p [::]:8086 -h /tmp")
    expect(api, "web", f"[{address}%eth0]:8086", "web")
    assert replies(api, "near", f"[{address}%eth0]:8086") == {"failed"}


def test_a_pod_selector_admits_the_pods_of_another_node_but_not_that_node(api, world):
    target = f"{world[1]['web']}:{HTTP}"
    start(api, server("remote", W2, "remote"))
    restrict(api, "web", ingress=[])
    expect(api, "remote", target, "failed")
    restrict(api, "web", ingress=[{"from": [{"podSelector": {}}], "ports": [{"port": HTTP}]}])
    expect(api, "remote", target, "web")
    assert "timed out" in lab.on(W2, f"curl -sSm1 {target} 2>&1 || true")
    restrict(api, "client", egress=[])
    expect(api, "near", target, "failed")
    api.networkpolicies.delete_collection()
    expect(api, "near", target, "web")
