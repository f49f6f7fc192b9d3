"""Registries on the machines' network."""

import socket

from harness import eventually
from harness.servers import Servers

from .reader import HOST

PLAIN = "192.168.1.5"
# The user `me` with the password `secret`.
HTPASSWD = "me:$2b$04$8ZLFhcv5cA4D87Y8cGF5TOtmqrymlHBKzCxS2bkEtuS.0qCfLqQoi\n"


class Registries(Servers):
    """Registries with the same images: the page's one without TLS, and those of `serve`."""

    def __init__(self):
        super().__init__()
        self._start(PLAIN, {"addr": f"{PLAIN}:5000"})

    def _start(self, name, http, **more):
        storage = {"filesystem": {"rootdirectory": str(self.directory / "images")}}
        log = {"level": "error", "accesslog": {"disabled": True}}
        config = {"version": "0.1", "storage": storage, "log": log, "http": http, **more}
        self.spawn("docker-registry", "serve", self.file(f"{name}.yml", config))
        host, port = http["addr"].split(":")
        eventually(lambda: socket.create_connection((host, port)).close() is None)

    def serve(self, name, address=HOST, login=False, **tls):
        cert, key = self.certificate(name)
        auth = {"auth": {"htpasswd": {"realm": name, "path": self.file("users", HTPASSWD)}}} if login else {}
        self._start(name, {"addr": f"{address}:443", "tls": {"certificate": cert, "key": key, **tls}}, **auth)
