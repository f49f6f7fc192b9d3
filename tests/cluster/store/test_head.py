"""HEAD on each port of a member and of the gRPC proxy."""

from harness import eventually
from harness.network import head
from harness.servers import free_port


def test_head_has_no_body_over_http2(servers):
    client, peer, metrics, proxy, proxy_metrics = (f"http://127.0.0.1:{free_port()}" for _ in range(5))
    servers.spawn(
        *("kijabi", "store", "--log-level=error", f"--data-dir={servers.directory}/data"),
        *(f"--listen-client-urls={client}", f"--advertise-client-urls={client}"),
        *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
        *(f"--initial-cluster=default={peer}", f"--listen-metrics-urls={metrics}"),
    )
    servers.spawn(
        *("kijabi", "store", "grpc-proxy", "start", f"--endpoints={client}"),
        *(f"--listen-addr={proxy.removeprefix('http://')}", f"--metrics-addr={proxy_metrics}"),
    )
    for url in (client, peer, metrics, proxy, proxy_metrics):
        eventually(lambda: head(f"{url}/missing") == 404, url)
    assert head(f"{client}/version") == head(f"{peer}/version") == 405
