"""One check of all that a host can break for its pods."""

from . import lab
from .network import HTTP, ROUTER, expect, expose, server, start
from .wait import eventually

HOST_PORT = 14400


def start_pair(api, client_node, web_node):
    """Starts the pods `client` and `web`, and returns a function that checks every way between them."""
    ports = [{"containerPort": HTTP, "hostPort": HOST_PORT}]
    ips = start(api, server("client", client_node, "client"), server("web", web_node, ports=ports))
    node_port = expose(api, "web", type="NodePort")["ports"][0]["nodePort"]
    api.exec("web", "head -c 1000000 /dev/zero >/tmp/large")

    def works():
        expect(api, "client", "web/cgi-bin/client", ips["client"])
        assert api.exec("client", "timeout 30 wget -qO- web/large | wc -c") == "1000000\n"
        for name in ("client", "web"):
            assert "repositories" in api.exec(name, f"timeout 10 wget -qO- {ROUTER}:5000/v2/_catalog")
        for node, port in ((client_node, node_port), (web_node, HOST_PORT)):
            download = f"curl -sSm10 {lab.ADDRESSES[node]}:{port}/large | wc -c"
            eventually(lambda: lab.on("lan", download) == "1000000\n", download, timeout=30)

    works.ips = ips
    return works
