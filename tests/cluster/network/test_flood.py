"""A pod that floods a Service with connections."""

from concurrent.futures import ThreadPoolExecutor

from harness import condition, container, eventually, lab, pod, serial
from harness.network import expect, expose, image, replies, server, start


@serial
def test_100_000_connections_do_not_disturb_the_neighbours(api):
    node, redis = lab.WORKERS[0], image("redis-server", "redis-cli", "redis-benchmark")
    target = container(
        "for port in $(seq 7000 7004); do redis-server --port $port --protected-mode no & done; wait",
        image=redis,
    )
    many_ports = {"sysctls": [{"name": "net.ipv4.ip_local_port_range", "value": "1024 65535"}]}
    start(
        api,
        pod("target", target, metadata={"labels": {"app": "target"}}, nodeName=node),
        pod("flood", container(image=redis), nodeName=node, securityContext=many_ports),
        server("neighbour", node),
    )
    expose(api, "web")
    expect(api, "neighbour", "web", "neighbour")
    # Several ports, since one has too few distinct connections.
    ports = range(7000, 7005)
    address = expose(
        api,
        "target",
        selector={"app": "target"},
        ports=[{"name": f"p{port}", "port": port} for port in ports],
    )["clusterIP"]
    eventually(lambda: api.exec("flood", f"timeout 3 redis-cli -h {address} -p 7004 ping"))

    with ThreadPoolExecutor(1) as thread:
        floods = [
            thread.submit(api.exec, "flood", f"redis-benchmark -h {address} -p {port} -k 0 -n 20000 -q ping")
            for port in ports
        ]
        while not floods[-1].done():
            assert replies(api, "neighbour", "web", 3) == {"neighbour"}
    assert all("requests per second" in flood.result() for flood in floods)
    assert condition(api.nodes.get(node), "Ready")["status"] == "True"
