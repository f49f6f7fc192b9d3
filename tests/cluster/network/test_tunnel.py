"""Nodes with a router between them that knows nothing of pods."""

from harness import lab, serial
from harness.network import HTTP, expect, expose, routed, server, start

W1, W2 = lab.WORKERS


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
