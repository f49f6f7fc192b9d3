"""Pods and checks that work with either IP family."""

import ipaddress
from typing import Any

from .api import Api
from .network import HTTP
from .pods import container, pod
from .wait import eventually

Json = dict[str, Any]
# The host name over HTTP at each address, and the client's address at /cgi-bin/client.
SERVE = f"""
trap 'exit 0' TERM
mkdir -p /tmp/cgi-bin; hostname >/tmp/index.html; head -c 1000000 /dev/zero >/tmp/large
printf '#!/bin/sh\\necho; echo $REMOTE_ADDR' >/tmp/cgi-bin/client; chmod +x /tmp/cgi-bin/client
httpd -f -p {HTTP} -h /tmp & wait
"""


def server(name: str, node: str, app: str = "web", **fields: Any) -> Json:
    """Its readiness probe goes to the pod's first address."""
    probe = {"httpGet": {"port": HTTP}, "periodSeconds": 1}
    main = container(SERVE, readinessProbe=probe, **fields)
    made: Json = pod(name, main, metadata={"labels": {"app": app}}, nodeName=node)
    return made


def start(api: Api, *pods: Json) -> dict[str, list[str]]:
    """Starts pods concurrently and returns all their addresses by name."""
    names = [api.pods.create(one)["metadata"]["name"] for one in pods]
    ready = {name: api.pods.wait_condition(name, "Ready") for name in names}
    return {name: [it["ip"] for it in one["status"]["podIPs"]] for name, one in ready.items()}


def versions(addresses: list[str]) -> str:
    """Such as `6,4`."""
    return ",".join(str(ipaddress.ip_address(it).version) for it in addresses)


def at(address: str, port: int) -> str:
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def fetch(api: Api, client: str, target: str) -> str:
    """What a pod gets for an HTTP request; nothing if it fails."""
    reply: str = api.exec(client, f"timeout 2 wget -qO- 'http://{target}' 2>/dev/null || true")
    return reply.strip()


def reaches(api: Api, client: str, target: str, reply: str = "web") -> None:
    eventually(lambda: fetch(api, client, target) == reply, f"{reply!r} from {target} in {client}")


def resolve(api: Api, client: str, name: str, kind: str) -> set[str]:
    """The addresses or names of a DNS answer in a pod."""
    lines = api.exec(client, f"nslookup -type={kind} {name} || true").split("\n\n", 1)[-1].splitlines()
    return {line.split()[-1] for line in lines if line.startswith("Address") or "name =" in line}


def check_every_way(api: Api, ips: dict[str, list[str]], families: str) -> Json:
    """From the pod `client` to `web`: directly, by each cluster IP and by name. Returns the Service's spec."""
    ports = [{"name": "http", "port": 80, "targetPort": HTTP}]
    wanted = {
        "selector": {"app": "web"},
        "ports": ports,
        "type": "NodePort",
        "ipFamilyPolicy": "PreferDualStack",
    }
    spec: Json = api.services.create({"metadata": {"name": "web"}, "spec": wanted})["spec"]
    assert versions(spec["clusterIPs"]) == versions(ips["web"]) == versions(ips["client"]) == families
    for own, direct, service in zip(ips["client"], ips["web"], spec["clusterIPs"]):
        # httpd shows an IPv4 client in the mapped form.
        seen = f"[{own}]" if ":" in own else f"[::ffff:{own}]"
        for target in (at(direct, HTTP), at(service, 80)):
            reaches(api, "client", f"{target}/cgi-bin/client", seen)
            assert api.exec("client", f"timeout 30 wget -qO- 'http://{target}/large' | wc -c") == "1000000\n"
        reaches(api, "web", at(service, 80))
        name = f"web.{api.namespace}.svc.cluster.local"
        eventually(lambda: resolve(api, "client", name, "AAAA" if ":" in service else "A") == {service})
        pointer = ipaddress.ip_address(service).reverse_pointer
        assert resolve(api, "client", pointer, "PTR") == {name}
    reaches(api, "client", "web")
    return spec


def check_isolation(api: Api, ips: dict[str, list[str]]) -> None:
    """A policy closes each address of `web`, and a selector or a block of its family opens it again."""

    def expect(*is_open: bool) -> None:
        for address, wanted in zip(ips["web"], is_open):
            reaches(api, "client", at(address, HTTP), "web" if wanted else "")

    policy = {"podSelector": {"matchLabels": {"app": "web"}}, "policyTypes": ["Ingress"]}
    api.networkpolicies.create({"metadata": {"name": "web"}, "spec": policy})
    expect(False, False)
    for peer, is_open in [
        ({"ipBlock": {"cidr": str(ipaddress.ip_network(ips["client"][0]))}}, (True, False)),
        ({"podSelector": {"matchLabels": {"app": "client"}}}, (True, True)),
    ]:
        api.networkpolicies.patch("web", {"spec": {"ingress": [{"from": [peer]}]}})
        expect(*is_open)
    api.networkpolicies.delete("web")
