"""The commands and settings of docs/guides/networking.md, on machines of `kijabi init`."""

import socket
import socketserver
import threading

import pytest
import yaml

from harness import eventually, pod
from harness.machines import ip
from harness.objects import replicated
from harness.pages import GUIDES, ROOT, example, inline
from life import long
from life.reader import WEB, apply, paste

pytestmark = [long, pytest.mark.timeout(600)]
PAGE = "networking.md"
CURL = "curl -sS --noproxy '*' --max-time 5"


class OwnAddress(socketserver.BaseRequestHandler):
    """Answers every query with the server's address."""

    def handle(self):
        query, connection = self.request
        question = query[12 : query.index(0, 12) + 5]
        header = query[:2] + bytes.fromhex("8180 0001 0001 0000 0000")
        record = bytes.fromhex("c00c 0001 0001 00000000 0004") + socket.inet_aton(connection.getsockname()[0])
        connection.sendto(header + question + record, self.client_address)


@pytest.fixture
def web(cluster, master):
    """The master, with the Service `web`."""
    cluster.client().deployments.create(replicated("Deployment", "web", 1, WEB))
    paste(master, "kubectl expose deployment web --port 80; kubectl rollout status deployment web")
    return master


def test_services_and_ingress(cluster, web):
    api = cluster.client()
    [backend] = api.pods.list(labelSelector="app=web")
    listing = inline("services.md", "nft list ruleset").replace("NAMESPACE/NAME", "default/web")
    eventually(lambda: backend["status"]["podIP"] in paste(web, listing))
    paste(web, inline(PAGE, "nft flush"))
    eventually(lambda: "hello" in paste(web, f"{CURL} {api.services.get('web')['spec']['clusterIP']}"))

    paste(
        web,
        """openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=shop.example -keyout key -out crt
        kubectl create secret tls shop-certificate --cert crt --key key""",
    )
    paste(web, example("ingress.md", "sh", "create ingress"))
    fetch = f"{CURL} --connect-to ::{web.address}: --cacert crt https://shop.example"
    eventually(lambda: "hello" in paste(web, fetch))

    paste(web, f"cd {ROOT}; set +e\n" + example("services.md", "sh", "load-balancer.yaml"))
    paste(web, "kubectl expose deployment web --name public --port 80 --type LoadBalancer")
    address = eventually(lambda: api.services.get("public")["status"]["loadBalancer"]["ingress"][0]["ip"])
    assert address == "192.168.1.240"
    outside = cluster.new_machine()
    eventually(lambda: "hello" in paste(outside, f"{CURL} {address}"))


def test_dns(cluster, master):
    servers = {
        "db.corp.example": ("10.0.0.53", 53),
        "db.consul": ("10.0.0.7", 8600),
        "other.example": ("192.0.2.53", 53),
    }
    for address in servers.values():
        ip(f"addr add {address[0]}/32 dev lan")
        server = cluster.lan.enter_context(socketserver.UDPServer(address, OwnAddress))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        cluster.lan.callback(server.shutdown)
    api = cluster.client()
    eventually(lambda: api.serviceaccounts.get("default"))
    api.start(pod("client"))
    apply(master, example("services.md", "yaml", "stubDomains"))
    for name, (address, _) in servers.items():
        eventually(lambda: f"Address: {address}\n" in api.exec("client", f"nslookup -type=a {name}."), name)


def test_each_flag_has_its_key(cluster):
    rows = [it.split("`") for it in (GUIDES / PAGE).read_text().splitlines() if it.startswith("| `--")]
    master = cluster.found(*{it[3]: it[1] for it in reversed(rows)}.values())
    cluster.load.stop()
    settings = yaml.safe_load(master.file("machine.yaml").read_text())
    assert set(settings["network"]) == {it[3] for it in rows}

    api = cluster.client()
    eventually(lambda: api.serviceaccounts.get("default"))
    api.start(pod("before"))
    assert api.exec("before", "cat /sys/class/net/eth0/mtu") == "1400\n"
    settings["network"]["mtu"] = 1300
    master.file("machine.yaml").write_text(yaml.safe_dump(settings))
    master.restart()
    eventually(lambda: api.pods.get("before"))
    api.start(pod("after"))
    assert api.exec("after", "cat /sys/class/net/eth0/mtu") == "1300\n"
