"""Clusters with IPv6 first or alone, and one that gains it. Each has a lab of its own."""

import signal
import socket
import struct

import pytest
import yaml

from harness import IMAGE, Kubectl, eventually, images, lab, serial
from harness.families import at, check_every_way, check_isolation, reaches, resolve, server, start, versions
from harness.network import HTTP, expose, namespace_thread
from harness.own_lab import FIRST, MASTERS, W1, WORKER, own_lab, private_lab

FLOATING = "fd00:1::50"


@serial
@pytest.mark.timeout(900)
def test_three_masters_without_ipv4():
    with private_lab("s", 3, f"--floating-address={FLOATING}", families="6") as machines:
        for machine in MASTERS:
            assert machines.on(machine, "ip -4 -o address").split()[3::11] == ["127.0.0.1/8"]
            images.load(machines.data(machine) / "agent", f"docker.io/library/{IMAGE}")
        api = machines.admin().new_namespace()
        kubectl = Kubectl(api)
        ips = start(api, server("client", MASTERS[1], "client"), server("web", WORKER))
        port = check_every_way(api, ips, "6")["ports"][0]["nodePort"]
        check_isolation(api, ips)
        assert kubectl("exec web -- hostname") == "web\n" and kubectl("logs web") == ""
        assert resolve(api, "client", "kubernetes.default.svc.cluster.local", "AAAA") == {"fd00:96::1"}
        kubectl("create ingress web --class=kijabi --rule=web.example/*=web:80")

        def serves(number):
            for request in (f"[fd00:1::{number}]:{port}", f"[fd00:1::{number}] -H Host:web.example"):
                eventually(lambda: machines.on("lan", f"curl -gsm2 http://{request}") == "web\n", request)

        serves(10)
        for machine in (FIRST, WORKER):
            machines.healthy(machine)
            eventually(lambda: machines.kijabi(machine, "doctor"), pause=1)

        def holder():
            [name] = [it for it in MASTERS if FLOATING in machines.on(it, "ip -6 address")]
            return name

        lost = holder()
        machines.control("cut", lost)
        machines.control("halt", lost)
        eventually(lambda: api.configmaps.create({"metadata": {"generateName": "after-"}}))
        serves(10 + (MASTERS.index(lost) + 1) % 3)
        ips |= start(api, server("late", WORKER, "late"))
        reaches(api, "late", "web")
        machines.control("mend", lost)
        machines.control("start", lost)
        machines.healthy(lost)


def advertise_router():
    """One router advertisement from the LAN, with a lifetime of half an hour."""
    with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as raw:
        raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
        message = struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, 1800, 0, 0)
        raw.sendto(message, ("ff02::1", 0, 0, socket.if_nametoindex("lan")))


@serial
@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("backend", ["vxlan", "host-gw", "wireguard"])
def test_ipv6_comes_first(backend):
    flag = f"--pod-network-backend={backend}"
    with own_lab("--families", "6,4", "--join", flag, "--", flag) as api:
        ips = start(api, server("client", lab.MASTER, "client"), server("web", W1))
        check_every_way(api, ips, "6,4")
        check_isolation(api, ips)
        assert api.within("default").services.get("kubernetes")["spec"]["clusterIPs"] == ["fd00:96::1"]
        assert ("dev kjt" in lab.on(W1, f"ip route get {ips['client'][0]}")) == (backend != "host-gw")
        with lab.agent_down(W1, signal.SIGKILL):
            eventually(
                lambda: (
                    lab.on(W1, "dig +short +time=1 @fd00:96::a kubernetes.default.svc.cluster.local AAAA")
                    == "fd00:96::1\n"
                )
            )


@serial
@pytest.mark.timeout(900)
def test_a_cluster_gains_ipv6_and_its_machines_keep_their_routers():
    """The steps of docs/guides/networking.md."""
    with own_lab() as api:
        before = start(api, server("client", lab.MASTER, "client"), server("web", W1))
        old = expose(api, "old", ipFamilyPolicy="PreferDualStack")["clusterIPs"]
        lab.on("lan", "ip address add fd00:1::1/64 dev lan nodad")

        def has_router(machine):
            return "proto ra" in lab.on(machine, "ip -6 route show default")

        def learn_routers():
            with namespace_thread("lan") as there:
                eventually(lambda: there(advertise_router) or has_router(lab.MASTER) and has_router(W1))

        learn_routers()
        for machine in (lab.MASTER, W1):
            lab.on(machine, f"ip address add {lab.IPV6_ADDRESSES[machine]}/64 dev eth0 nodad")
            path = lab.data(machine) / "machine.yaml"
            with lab.agent_down(machine, signal.SIGTERM):
                settings = yaml.safe_load(path.read_text())
                settings["cluster"]["pod-network-cidr"] += ",fd00:16::/56"
                settings["cluster"]["service-cidr"] += ",fd00:96::/64"
                path.write_text(yaml.dump(settings))
            eventually(lambda: len(api.nodes.get(machine)["status"]["addresses"]) == 3)
            eventually(lambda: api.nodes.get(f"{machine}/proxy/configz"))
            reaches(api, "client", at(before["web"][0], HTTP))

        for machine, name in ((W1, "web"), (lab.MASTER, "client")):
            api.pods.delete(name)
            api.pods.wait_gone(name)
            api.nodes.delete(machine)
            with lab.agent_down(machine, signal.SIGTERM):
                pass
            eventually(lambda: len(api.nodes.get(machine)["spec"]["podCIDRs"]) == 2)
            api.nodes.wait_condition(machine, "Ready")
            assert versions(start(api, server(name, machine, name))[name]) == "4,6"
            reaches(api, "client", "old")
            assert lab.on(machine, "sysctl -n net.ipv6.conf.all.forwarding") == "1\n" and has_router(machine)

        ips = {
            it["metadata"]["name"]: [one["ip"] for one in it["status"]["podIPs"]] for it in api.pods.list()
        }
        check_every_way(api, ips, "4,6")
        assert api.services.patch("old", {"metadata": {"labels": {"a": "b"}}})["spec"]["clusterIPs"] == old
        assert api.servicecidrs.get("kubernetes")["spec"]["cidrs"] == ["10.96.0.0/16", "fd00:96::/64"]
        joined = api.within("kube-system").configmaps.get("kubeadm-config")["data"]["ClusterConfiguration"]
        assert "fd00:16::/56" in joined
