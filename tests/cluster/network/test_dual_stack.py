"""The shared lab's second family: IPv6 beside IPv4."""

import contextlib

import pytest

from harness import container, eventually, lab, pod, serial
from harness.families import (
    at,
    check_every_way,
    check_isolation,
    fetch,
    reaches,
    resolve,
    server,
    start,
    versions,
)
from harness.network import HTTP, expose, image, slices

W1, W2 = lab.WORKERS
HOST_PORT, ROUTER = 14460, "fd00:1::1"
ONLY_IPV6 = {"ipFamilies": ["IPv6"]}


def outside(target, options=""):
    return lab.on("lan", f"curl -gsm2 {options} 'http://{target}' || true").strip()


def test_pods_services_and_policies_have_both_families(api):
    ports = [{"containerPort": HTTP, "hostPort": HOST_PORT}]
    ips = start(api, server("client", W1, "client"), server("web", W2, ports=ports))
    node_port = check_every_way(api, ips, "4,6")["ports"][0]["nodePort"]
    assert sorted(it["addressType"] for it in slices(api, "web")) == ["IPv4", "IPv6"]
    for addresses in (lab.ADDRESSES, lab.IPV6_ADDRESSES):
        for target in (
            at(addresses[W1], node_port),
            at(addresses[W2], node_port),
            at(addresses[W2], HOST_PORT),
        ):
            eventually(lambda: outside(target) == "web", target)
    check_isolation(api, ips)


def test_a_pod_is_told_all_its_addresses(api):
    fields = {"PODS": "status.podIPs", "HOSTS": "status.hostIPs"}
    env = [{"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}} for name, path in fields.items()]
    pods = [
        pod(name, container(env=env), nodeName=W1, hostNetwork=name == "host") for name in ("own", "host")
    ]
    ips, node = start(api, *pods), [lab.ADDRESSES[W1], lab.IPV6_ADDRESSES[W1]]
    assert [it["address"] for it in api.nodes.get(W1)["status"]["addresses"]] == [*node, W1]
    assert ips["host"] == node and versions(ips["own"]) == "4,6"
    for name in ips:
        assert [it["ip"] for it in api.pods.get(name)["status"]["hostIPs"]] == node
        assert api.exec(name, "echo $PODS $HOSTS").split() == [",".join(ips[name]), ",".join(node)]
    assert api.exec("own", "awk '/own$/ {print $1}' /etc/hosts").split() == ips["own"]
    assert resolve(api, "own", f"{W1}.", "AAAA") == {node[1]}


def test_a_service_with_ipv6_alone(api):
    ips = start(api, server("client", W1, "client"), server("web", W2))
    address = expose(api, "six", **ONLY_IPV6)["clusterIP"]
    expose(api, "headless", clusterIP="None", **ONLY_IPV6)
    reaches(api, "client", "six")
    name = f"headless.{api.namespace}.svc.cluster.local"
    eventually(lambda: resolve(api, "client", name, "AAAA") == {ips["web"][1]})
    assert resolve(api, "client", name, "A") == set()
    assert f"SIX_PORT=tcp://[{address}]:80" in api.run(pod("env", container("env")))
    assert api.request("GET", api.services.path("six:http/proxy/")).text == "web\n"

    backend = {"service": {"name": "six", "port": {"number": 80}}}
    host, paths = f"{api.namespace}.example", [{"path": "/", "pathType": "Prefix", "backend": backend}]
    rules = [{"host": host, "http": {"paths": paths}}]
    api.ingresses.create(
        {"metadata": {"name": "six"}, "spec": {"ingressClassName": "kijabi", "rules": rules}}
    )
    system = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}}
    policy = {"podSelector": {"matchLabels": {"app": "web"}}, "ingress": [{"from": [system]}]}
    api.networkpolicies.create({"metadata": {"name": "web"}, "spec": policy})
    reaches(api, "client", "six", "")
    eventually(lambda: outside(at(lab.IPV6_ADDRESSES[lab.MASTER], 80), f"-H Host:{host}") == "web")


def test_udp_follows_its_endpoint_and_leaves_masqueraded(api):
    def answering(name):
        script = "trap 'exit 0' TERM; socat -t5 UDP6-RECVFROM:53,fork SYSTEM:'read line; hostname' & wait"
        return pod(
            name, container(script, image=image("socat")), metadata={"labels": {"app": name}}, nodeName=W2
        )

    start(
        api, answering("old"), answering("new"), pod("client", container(image=image("socat")), nodeName=W1)
    )
    ports = [{"port": 53, "protocol": "UDP"}]
    address = expose(api, "udp", selector={"app": "old"}, ports=ports, **ONLY_IPV6)["clusterIP"]
    ask = f"echo hello | socat -t1 - 'UDP6:[{address}]:53,sourceport=5300' || true"
    for name in ("old", "new"):
        api.services.patch("udp", {"spec": {"selector": {"app": name}}})
        eventually(lambda: api.exec("client", ask).strip() == name)
    # The LAN has no route to pods.
    eventually(lambda: api.exec("client", f"ping -c1 -W2 {ROUTER}"))


def test_no_other_address_leads_round_a_policy(api):
    ips = start(api, server("client", W1, "client"), server("web", W1))
    reaches(api, "client", at(ips["web"][1], HTTP))
    check_isolation(api, ips)
    link_local = api.exec("web", "ip -6 -o address show dev eth0 scope link").split()[3].split("/")[0]
    assert fetch(api, "client", at(f"{link_local}%eth0", HTTP)) == ""
    assert link_local in api.exec("web", f"ping -c1 -W5 -I eth0 {link_local} | grep from")
    for target in (link_local, "ff02::1"):
        assert link_local not in api.exec("client", f"ping -c2 -W1 -I eth0 {target} | grep from || true")

    egress = {"podSelector": {"matchLabels": {"app": "client"}}, "policyTypes": ["Egress"]}
    api.networkpolicies.create({"metadata": {"name": "client"}, "spec": egress})
    for address in ips["web"]:
        reaches(api, "client", at(address, HTTP), "")
    # An isolated pod still answers: its neighbours can find it.
    lab.on(W1, "ip -6 neighbour flush to " + ips["client"][1])
    reaches(api, "web", at(ips["client"][1], HTTP), "client")


@serial
def test_load_balancers_get_an_address_of_each_family(api, kubectl):
    start(api, server("web", W2))
    ports = [{"port": 14461, "targetPort": HTTP}]
    expose(api, "public", type="LoadBalancer", ipFamilyPolicy="RequireDualStack", ports=ports)

    def shown():
        return [it["ip"] for it in api.services.get("public")["status"]["loadBalancer"]["ingress"]]

    eventually(lambda: set(shown()) == {*lab.ADDRESSES.values(), *lab.IPV6_ADDRESSES.values()})
    pools, pool = lab.ROOT / "examples/load-balancer.yaml", ["192.168.1.240", "fd00:1::240"]
    with contextlib.ExitStack() as stack:
        stack.callback(kubectl, f"delete -n kube-system --ignore-not-found --wait=false -f {pools}")
        stack.callback(kubectl, "delete service public --ignore-not-found")
        eventually(lambda: kubectl(f"apply -n kube-system -f {pools}"))
        patch = '{"spec": {"addresses": ["192.168.1.240/32", "fd00:1::240-fd00:1::249"]}}'
        name = kubectl("get -n kube-system ipaddresspools -o name").strip()
        kubectl(f"patch -n kube-system {name} --type=merge -p '{patch}'")
        eventually(lambda: shown() == pool)
        for address in pool:
            eventually(lambda: outside(at(address, 14461)) == "web", address)
        for sources, reply in [("fd00:2::/64", ""), (f"{ROUTER}/128", "web")]:
            api.services.patch("public", {"spec": {"loadBalancerSourceRanges": [sources]}})
            eventually(lambda: outside(at(pool[1], 14461)) == reply)
    eventually(lambda: all(pool[1] not in lab.on(node, "ip -6 address") for node in lab.ADDRESSES))


@pytest.mark.parametrize(
    ("flags", "switch", "expected"),
    [
        ("--pod-network-cidr fd00:16::/56,fd00:17::/56", "", "both values of"),
        ("--service-cidr 10.96.0.0/16,10.97.0.0/16", "", "both values of"),
        ("--node-ip 192.0.2.1,192.0.2.2", "", "both values of"),
        ("--service-cidr fd00:96::/48", "", "too large"),
        ("--pod-network-cidr fd00:16::/56", "", "the same families"),
        ("--pod-network-cidr fd00:16::/56 --service-cidr fd00:16::/112", "", "overlaps the pod range"),
        ("--pod-network-cidr fd00:16::/80 --service-cidr fd00:96::/112", "", "each node gets a /64"),
        ("--pod-network-cidr fd00:16::/56 --service-cidr fd00:96::/126", "", "DNS has its tenth"),
        ("--pod-network-cidr fd00:1::/48 --service-cidr fd00:96::/112", "", "fd00:1::/64 on eth0 overlaps"),
        ("--node-ip fd00:1::10", "", "no IPv4 address"),
        ("--pod-network-cidr 172.16.0.0/16,fd00:16::/56", "ip -6 address flush eth0", "no IPv6 address"),
        (
            "--pod-network-cidr 172.16.0.0/16,fd00:16::/56",
            "sysctl net.ipv6.conf.all.disable_ipv6=1",
            "turned off",
        ),
        ("--pod-network-cidr 172.16.0.0/16,fd00:16::/56 --dry-run", "", "second-node-ip: "),
    ],
)
def test_preflight_names_what_does_not_fit(tmp_path, flags, switch, expected):
    script = f"""
        ip link set lo up; ip link add eth0 up type veth; ip address add 192.0.2.1/24 dev eth0
        ip address add fd00:1::10/64 dev eth0 nodad; ip route add default via 192.0.2.9
        ip -6 route add default via fd00:1::1; {switch or ":"}
        kijabi init --detached --data-dir {tmp_path}/data --admin-kubeconfig {tmp_path}/admin {flags} 2>&1 || echo refused
    """
    said = lab.run("unshare", "--net", "--pid", "--kill-child", "--mount-proc", "sh", "-ec", script)
    assert expected in said and ("refused" in said) != ("--dry-run" in flags), said
    assert not [it for it in tmp_path.rglob("*") if it.is_file()]
