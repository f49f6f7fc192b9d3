"""Stock clients keep idle watches, although a member holds back its answers to some PINGs."""

import os
import re
import socket
import time

import pytest

from harness import eventually
from harness.kubectl import CLIENTS
from harness.members import KIJABI, Member, start
from harness.ports import free_port
from network.test_beside_nginx import run_nginx

pytestmark = [pytest.mark.long, pytest.mark.third_party]
IDLE_SECONDS = 600
ETCDCTL = os.environ.get("KIJABI_TEST_ETCDCTL", "etcdctl")
PYTHON_WATCH = """
import sys, etcd3
options = [("grpc.keepalive_time_ms", 10_000), ("grpc.http2.max_pings_without_data", 0)]
client = etcd3.client("127.0.0.1", int(sys.argv[1]), grpc_options=options)
for event in client.watch_prefix("k", start_revision=1)[0]:
    print(event.key.decode(), flush=True)
"""


def clients(port):
    """Commands that print the key of each event."""
    go = [ETCDCTL, f"--endpoints=127.0.0.1:{port}", "--dial-timeout=1m", "watch", "--prefix", "--rev=1", "k"]
    packages = f"PYTHONPATH={CLIENTS / 'python-etcd3-0.12'}"
    return {
        "go": [*go, "--keepalive-time=0"],
        "go-keepalive": [*go, "--keepalive-time=10s"],
        "python": ["env", packages, "python3", "-c", PYTHON_WATCH, str(port)],
    }


def routes(servers, member):
    """The ports that lead to the member."""
    address = member.url.removeprefix("http://")
    ports = {name: free_port() for name in ("haproxy-tcp", "haproxy-h2", "nginx")}
    config = f"""defaults
        timeout connect 1m
        timeout client 1h
        timeout server 1h
    listen tcp
        bind 127.0.0.1:{ports["haproxy-tcp"]}
        server member {address}
    listen h2
        mode http
        bind 127.0.0.1:{ports["haproxy-h2"]} proto h2
        server member {address} proto h2\n"""
    servers.spawn("haproxy", "-db", "-n", "500", "-f", servers.file("haproxy.cfg", config))
    settings = f"""client_body_timeout 1h; grpc_read_timeout 1h; grpc_send_timeout 1h;
        server {{ listen 127.0.0.1:{ports["nginx"]} http2; location / {{ grpc_pass {address}; }} }}"""
    run_nginx(servers, "balancer", settings)
    for port in ports.values():
        eventually(lambda port=port: socket.create_connection(("127.0.0.1", port))).close()
    return ports | {"direct": int(address.split(":")[1])}


@pytest.mark.timeout(IDLE_SECONDS + 400)
def test_idle_watches_last_directly_and_through_balancers(servers):
    start(KIJABI, member := Member(servers, "member"))
    outputs = []
    for route, port in routes(servers, member).items():
        for name, command in clients(port).items():
            outputs.append(servers.directory / f"{name}-by-{route}")
            with outputs[-1].open("w") as output:
                servers.spawn(*command, stdout=output)
    keys = []

    def deliver():
        keys.append(f"k{len(keys)}")
        member.put(keys[-1])
        for output in outputs:
            eventually(lambda it=output: re.findall(r"k\d+", it.read_text()) == keys, output.name)

    # Enough that the member holds the answer to a PING when the silence begins.
    for _ in range(30):
        deliver()
    time.sleep(IDLE_SECONDS)
    deliver()
    # Clients hide a broken stream by opening another.
    metrics = member.http.get(f"{member.url}/metrics", timeout=30).text
    opened = re.search(r'^grpc_server_started_total\{.*grpc_method="Watch".*\} (\d+)$', metrics, re.M)
    assert int(opened[1]) == len(outputs)
