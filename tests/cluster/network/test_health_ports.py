"""One address cannot close the health and metrics ports for others."""

import contextlib
import socket

import pytest

from harness import eventually, lab
from harness.network import accepts, expose

HOST = lab.ADDRESSES[lab.MASTER]


def status(url, source):
    curl = "curl -sSk --noproxy * -m 15 -o /dev/null -w %{http_code} --interface".split()
    return lab.run(*curl, source, url)


@contextlib.contextmanager
def idle_connections(port, source):
    """More than the port admits in all."""
    with contextlib.ExitStack() as stack:
        for _ in range(520):
            last = stack.enter_context(socket.create_connection((HOST, port), 15, (source, 0)))
        assert last.recv(1) == b""
        yield


@pytest.mark.parametrize(
    "scheme, port, path", [("http", 10249, "metrics"), ("http", 10256, "livez"), ("https", 10257, "livez")]
)
def test_another_address_is_served(scheme, port, path):
    with idle_connections(port, "127.0.0.2"):
        assert status(f"{scheme}://{HOST}:{port}/{path}", HOST) == "200"


def test_a_services_port_closes_no_other(api):
    spec = {"type": "LoadBalancer", "loadBalancerClass": "example.com/none", "externalTrafficPolicy": "Local"}
    port = expose(api, "local", **spec)["healthCheckNodePort"]
    eventually(lambda: accepts(HOST, port))
    with idle_connections(port, "127.0.0.3"):
        assert status(f"http://{HOST}:{port}/", HOST) == "503"
        assert status(f"http://{HOST}:10256/livez", "127.0.0.3") == "200"
