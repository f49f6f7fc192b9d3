"""MetalLB, CoreDNS, kube-proxy, kube-router and Traefik, each in place of a built-in part on two nodes."""

import os
import re
import subprocess

import pytest
import yaml

from harness import Kubectl, charts, debian, eventually, lab
from harness.network import HTTP, expect, expose, server, start
from harness.objects import named
from harness.own_lab import W1, own_lab, third_party
from harness.pod_network import start_pair
from harness.servers import Servers

pytestmark = pytest.mark.third_party
IPTABLES = "/usr/sbin/iptables /usr/sbin/iptables-restore /usr/sbin/iptables-save /usr/lib/*/xtables"

# Traefik's own report skips it, too: all its Gateways have one address.
ALWAYS_SKIPPED = ["HTTPRouteMultipleGateways"]
# Traefik's first report for Gateway API 1.6, in which these tests are new, is that of 3.7.10.
NEW_TESTS = ["GatewayInvalidParametersRef", "GatewayListenerUnsupportedProtocol", "HTTPRouteNoBackendRefs"]


def everywhere(*flags):
    """The arguments of a lab whose `init` and `join` get these flags."""
    return [*(it for flag in flags for it in ("--join", flag)), "--", *flags]


def test_metallb_announces_a_service_and_moves_it():
    charts.programs("metallb-controller", "metallb-speaker")
    address = "192.168.1.240"
    with own_lab(*everywhere("--disable=servicelb")) as api:
        own = api.new_namespace()
        values = {"frrk8s.enabled": False}
        charts.install(own, "metallb", values, lambda name, it: charts.push(name, f"metallb-{it}"))
        eventually(lambda: own.ipaddresspools.create(named("lan", spec={"addresses": [f"{address}/32"]})))
        own.l2advertisements.create(named("lan"))
        start(api, server("first", W1))
        expose(api, "web", type="LoadBalancer", externalTrafficPolicy="Local")
        service = api.services.wait("web", lambda it: it["status"]["loadBalancer"]["ingress"])
        assert [it["ip"] for it in service["status"]["loadBalancer"]["ingress"]] == [address]
        eventually(lambda: lab.on("lan", f"curl -sSm2 {address}") == "first\n")
        start(api, server("second", lab.MASTER))
        api.pods.delete("first")
        eventually(lambda: lab.on("lan", f"curl -sSm2 {address}") == "second\n")
        # The built-in announcer has kept out of it.
        assert not any(address in lab.on(it, "ip address") for it in (lab.MASTER, W1))


@pytest.mark.parametrize("is_disabled", [True, False], ids=["disabled", "deleted"])
def test_coredns_from_its_chart(is_disabled):
    charts.programs("coredns")
    with own_lab(*everywhere("--disable=coredns") if is_disabled else []) as api:
        system = api.within("kube-system")
        if not is_disabled:
            Kubectl(system)("delete deployment coredns")
        values = yaml.safe_load((lab.ROOT / "examples/coredns-values.yaml").read_text())
        charts.install(system, "coredns", values, charts.push, "--take-ownership", "--force-conflicts")
        start_pair(api, W1, lab.MASTER)()
        [coredns] = system.pods.list(labelSelector="k8s-app=kube-dns")
        metrics = lab.run("curl", "-sSm10", f"{coredns['status']['podIP']}:9153/metrics")
        assert re.search(r"^coredns_dns_requests_total.* [1-9]", metrics, re.MULTILINE)


def test_kube_proxy_as_kubeadm_installs_it():
    kubeadm, _ = third_party("bin/kubeadm"), third_party("bin/kube-proxy")
    version = lab.run(kubeadm, "version", "-o", "short").strip()
    with own_lab(*everywhere("--disable=kube-proxy")) as api, Servers() as servers:
        tools = debian.files(IPTABLES)
        charts.push(f"registry.k8s.io/kube-proxy:{version}", "kube-proxy", "/usr/local/bin/kube-proxy", tools)
        cluster = {"kubernetesVersion": version, "networking": {"podSubnet": "172.16.0.0/16"}}
        # The lab's machines share one kernel, whose limits are not theirs to set.
        proxy = {"conntrack": {"maxPerCore": 0}, "oomScoreAdj": 0}
        config = [
            {"apiVersion": "kubeadm.k8s.io/v1beta4", "kind": "ClusterConfiguration", **cluster},
            {"apiVersion": "kubeproxy.config.k8s.io/v1alpha1", "kind": "KubeProxyConfiguration", **proxy},
        ]
        files = [f"--kubeconfig={api.kubeconfig}", "--config", servers.file("config", yaml.dump_all(config))]
        lab.run(kubeadm, "init", "phase", "addon", "kube-proxy", *files)
        Kubectl(api.within("kube-system"))("rollout status daemonset kube-proxy")
        start_pair(api, lab.MASTER, W1)()
        address = api.services.get("web")["spec"]["clusterIP"]
        assert address in lab.on(W1, "iptables -t nat -S KUBE-SERVICES")
        assert address not in lab.on(W1, "nft list ruleset | sed -n '/^table .* kijabi/,/^}/p'")


def test_kube_router_as_the_pod_network_with_policies():
    manifest, _ = third_party("kube-router.yaml"), third_party("bin/kube-router")
    system = "mkdir -p /opt/cni/bin; ln -sf /usr/lib/cni/* /opt/cni/bin"
    with own_lab(
        *everywhere("--cni-conf-dir=/etc/cni/net.d", "--disable=network-policy"), system=system
    ) as api:
        tools = debian.files(f"{IPTABLES} /usr/sbin/ipset /etc/protocols")
        charts.push("cloudnativelabs/kube-router", "kube-router", files=tools)
        kubectl = Kubectl(api.within("kube-system"))
        kubectl(f"apply -f {manifest}")
        kubectl("rollout status daemonset kube-router")
        for node in (lab.MASTER, W1):
            api.nodes.wait_condition(node, "Ready")
        ips = start(api, server("web", W1), *(server(it, lab.MASTER, it) for it in ("friend", "stranger")))
        expose(api, "web")
        expect(api, "stranger", "web", "web")
        assert "kube-bridge" in lab.on(W1, f"ip route get {ips['web']}")
        rule = {"from": [{"podSelector": {"matchLabels": {"app": "friend"}}}]}
        policy = {"podSelector": {"matchLabels": {"app": "web"}}, "ingress": [rule]}
        api.networkpolicies.create(named("friends", spec=policy))
        for target in ("web", f"{ips['web']}:{HTTP}"):
            expect(api, "stranger", target, "failed")
            expect(api, "friend", target, "web")


def test_traefik_passes_the_core_http_tests_of_gateway_api():
    charts.programs("traefik", "gateway-conformance", "echo-basic", "coredns")
    suite, definitions = third_party("bin/gateway-conformance"), third_party("gateway-api")
    version = re.search(r"\d+\.\d+\.\d+", lab.run(third_party("bin/traefik"), "version"))[0]
    skipped = ALWAYS_SKIPPED + (NEW_TESTS if [*map(int, version.split("."))] < [3, 7, 10] else [])

    with own_lab(*everywhere("--disable=traefik")) as api, Servers() as servers:
        for image in set(re.findall(rb"image: (registry\.k8s\.io/\S+)", suite.read_bytes())):
            program = image.decode().split("/")[-1].split(":")[0]
            if program in ("echo-basic", "coredns"):
                charts.push(image.decode(), program, f"/{program}")
        Kubectl(api)(f"apply --server-side -f {definitions}")
        # The suite's Gateways listen at 80 and 443, which Traefik matches with its own ports.
        values = {
            "providers.kubernetesGateway.enabled": True,
            "gateway.enabled": False,
            "ports.web.port": 80,
            "ports.websecure.port": 443,
            "podSecurityContext.sysctls": [{"name": "net.ipv4.ip_unprivileged_port_start", "value": "0"}],
        }
        charts.install(api, "traefik", values, charts.push)
        report = servers.directory / "report.yaml"
        flags = f"""-test.run=^TestConformance$ -test.v -test.parallel=16 -gateway-class=traefik
            -conformance-profiles=GATEWAY-HTTP -supported-features=Gateway,HTTPRoute,ReferenceGrant
            -skip-tests={",".join(skipped)} -cleanup-base-resources=false -report-output={report}
            -organization=traefik -project=traefik -url=https://traefik.io -version=3 -contact=none"""
        done = subprocess.run([suite, *flags.split()], env=os.environ | {"KUBECONFIG": api.kubeconfig})
        [profile] = yaml.safe_load(report.read_text())["profiles"]
        print(profile["core"])
        assert done.returncode == 0 and profile["core"]["statistics"]["Passed"] >= 37 - len(skipped)
