"""Built-in parts beside add-ons and in their place, and `--disable`."""

import contextlib
import json
import subprocess

import pytest
import yaml

from harness import Api, Kubectl, container, eventually, lab, pod
from harness.images import SERVE
from harness.network import HTTP, accepts, expect, expose, server, slices, start
from harness.objects import named
from harness.own_lab import third_party
from harness.private_node import NAME, empty_machine
from harness.servers import Servers
from harness.workloads import wait_event

ADDRESS = "192.168.1.10"
WEB = pod("web", container(f"PORT={HTTP}; {SERVE}"), metadata={"labels": {"app": "web"}}, nodeName=NAME)


@contextlib.contextmanager
def initialized(*flags):
    with empty_machine() as node:
        script = f"ip link add eth0 up type bridge; ip address add {ADDRESS}/24 dev eth0; ip route add default dev eth0"
        lab.run("sh", "-ec", script)
        config = node.directory / "admin.conf"
        own = f"--data-dir={node.agent.parent} --node-name={NAME} --admin-kubeconfig={config} --detached"
        assert (
            node.spawn("init", *own.split(), f"--apiserver-advertise-address={ADDRESS}", *flags).wait() == 0
        )
        api = Api(config).new_namespace()
        api.nodes.wait_condition(NAME, "Ready")
        node.import_image()
        yield api


def test_all_parts_can_be_turned_off():
    with initialized(
        "--disable=traefik,servicelb,coredns,kube-proxy", "--disable=network-policy,helm-controller"
    ) as api:
        api.networkpolicies.create(named("closed", spec={"podSelector": {}}))
        address = expose(api, "web", type="LoadBalancer")["clusterIP"]
        Kubectl(api)("create ingress web --class=kijabi --rule=/*=web:80")
        ips = start(api, WEB, pod("client", nodeName=NAME))
        expect(api, "client", f"{ips['web']}:{HTTP}", "web")
        assert address not in lab.run("nft", "list", "ruleset")
        assert not any(accepts(ADDRESS, port) for port in (80, 10249, 10253, 10256))
        assert not api.services.get("web")["status"]["loadBalancer"]
        system = api.within("kube-system")
        assert system.daemonsets.names() == system.deployments.names() == []
        assert api.ingressclasses.names() == api.customresourcedefinitions.names() == []


@pytest.mark.parametrize("name", ["metrics-server", "local-storage"])
def test_a_name_of_k3s_without_a_switch_gets_advice(name, tmp_path):
    command = ["kijabi", "up", "--hollow=1", f"--data-dir={tmp_path}", f"--disable={name}"]
    assert "leave it out" in subprocess.run(command, capture_output=True, text=True, timeout=60).stderr


@pytest.mark.third_party
def test_kube_proxy_in_place_of_the_built_in_one():
    program = third_party("bin", "kube-proxy")
    with initialized("--disable=kube-proxy") as api, Servers() as servers:
        address = expose(api, "site")["clusterIP"]
        start(api, WEB, pod("client", nodeName=NAME))
        expect(api, "client", address, "failed")
        flags = f"--kubeconfig={api.kubeconfig} --hostname-override={NAME} --proxy-mode=nftables"
        servers.spawn(program, *flags.split(), "--conntrack-max-per-core=0", "--oom-score-adj=0")
        expect(api, "client", "site", "web")
        expect(api, "web", "site", "web")


def test_with_another_cni_plugin_the_dns_service_has_endpoints_that_answer(tmp_path):
    ipam = {"type": "host-local", "subnet": "172.16.200.0/24", "dataDir": str(tmp_path / "ipam")}
    plugins = [{"type": "ptp", "ipam": ipam | {"routes": [{"dst": "0.0.0.0/0"}]}}]
    (tmp_path / "other.conflist").write_text(
        json.dumps({"cniVersion": "0.4.0", "name": "x", "plugins": plugins})
    )
    with initialized(f"--cni-conf-dir={tmp_path}", "--cni-bin-dir=/usr/lib/cni") as api:

        def endpoint():
            found = [it for it in slices(api.within("kube-system"), "kube-dns") if it["endpoints"]][0]
            return f"{found['endpoints'][0]['addresses'][0]}:{found['ports'][0]['port']}"

        api.start(pod("client", nodeName=NAME))
        for dns in (eventually(endpoint), "10.96.0.10"):
            query = f"nslookup -type=a kubernetes.default.svc.cluster.local {dns}"
            eventually(lambda: "10.96.0.1\n" in api.exec("client", query), query)


def test_policies_count_the_ingress_as_a_pod_of_kube_system(api, kubectl):
    def get(*arguments):
        return lab.on("lan", f"curl -sfm2 -H 'Host: {api.namespace}.example' {' '.join(arguments)} || true")

    peer = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}}
    api.networkpolicies.create(named("front", spec={"podSelector": {}, "ingress": [{"from": [peer]}]}))
    start(api, server("web", lab.WORKERS[0]))
    port = expose(api, "web", type="NodePort")["ports"][0]["nodePort"]
    kubectl(f"create ingress web --class=kijabi --rule={api.namespace}.example/*=web:80")
    eventually(lambda: get(ADDRESS) == "web\n")
    # A client that the same machine forwards has its address, too.
    assert get(f"{ADDRESS}:{port}") == ""
    api.networkpolicies.delete("front")
    eventually(lambda: get(f"{ADDRESS}:{port}") == "web\n")


def test_pods_reach_the_ingress_by_the_service_of_the_example(api, kubectl):
    system = Kubectl(api.within("kube-system"))
    start(api, server("web", lab.WORKERS[0]))
    expose(api, "web")
    kubectl(f"create ingress web --class=kijabi --rule={api.namespace}.example/*=web:80")
    system(f"apply -f {lab.ROOT}/examples/ingress-service.yaml")
    try:
        request = f"timeout 3 wget -qO- --header 'Host: {api.namespace}.example' ingress.kube-system"
        eventually(lambda: api.exec("web", request) == "web\n")
    finally:
        system("delete service ingress")


def test_services_share_an_address_by_the_annotations_of_metallb():
    def create(name, key, port):
        notes = {"metallb.universe.tf/loadBalancerIPs": wanted, "metallb.universe.tf/allow-shared-ip": key}
        spec = {"type": "LoadBalancer", "ports": [port]}
        api.services.create({"metadata": {"name": name, "annotations": notes}, "spec": spec})

    wanted = "192.168.1.245"
    with lab.hollow_cluster(1, "--ingress-ports=none") as api:
        for item in yaml.safe_load_all((lab.ROOT / "examples/load-balancer.yaml").read_text()):
            eventually(lambda: api.within("kube-system").create(item))
        for protocol in ("TCP", "UDP"):
            create(protocol.lower(), "dns", {"port": 53, "protocol": protocol})
            api.services.wait(
                protocol.lower(), lambda it: it["status"]["loadBalancer"]["ingress"][0]["ip"] == wanted
            )
        for name, key, port in [("same-port", "dns", 53), ("other-key", "web", 80)]:
            create(name, key, {"port": port})
            wait_event(api, name, "AllocationFailed")
            assert not api.services.get(name)["status"]["loadBalancer"]
