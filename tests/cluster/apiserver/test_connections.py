"""One host cannot take all of the API server's connections."""

import socket

from harness import Api, eventually
from harness.ports import free_port
from harness.servers import Servers

FILES = 400


def test_a_host_gets_half_of_the_connections():
    with Servers() as servers:
        port, kubeconfig = free_port(), servers.directory / "admin.conf"
        flags = [f"--cert-dir={servers.directory}/pki", f"--admin-kubeconfig={kubeconfig}"]
        flags += [
            f"--secure-port={port}",
            "--bind-address=127.0.0.1",
            f"--etcd-servers={next(iter(servers.store()))}",
        ]
        log = servers.directory / "log"
        with log.open("w") as errors:
            servers.spawn(
                "prlimit", f"--nofile={FILES}", "kijabi", "--log=warn", "apiserver", *flags, stderr=errors
            )
        eventually(lambda: Api(kubeconfig).request("GET", "/readyz"))
        for _ in range(FILES + 100):
            servers.enter_context(socket.create_connection(("127.0.0.1", port), 60, ("127.0.0.2", 0)))
        eventually(lambda: "too many connections" in log.read_text())
        assert Api(kubeconfig).request("GET", "/readyz").ok
        assert "could not be accepted" not in log.read_text()
