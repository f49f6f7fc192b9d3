"""Debian's registry with bearer tokens, as Docker Hub and most others have them."""

import base64
import http.server
import json
import ssl
import threading
import time
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, utils

from .ports import free_port
from .servers import Servers

USER, PASSWORD = "me", "secret"
SERVICE = "registry"


def _encode(content: bytes) -> str:
    return base64.urlsafe_b64encode(content).decode().rstrip("=")


class TokenRegistry(Servers):
    """The same images at `push_address` for anyone, and at `address` for those with a token."""

    def __init__(self, host: str) -> None:
        super().__init__()
        # The repositories that tokens were issued for.
        self.granted: set[str] = set()
        self.push_address, self.address = f"127.0.0.1:{free_port()}", f"{host}:{free_port()}"
        realm = f"http://{host}:{self._serve_tokens(host)}/token"
        token = {"realm": realm, "service": SERVICE, "issuer": SERVICE, "rootcertbundle": self.ca}
        self._start("open", {"http": {"addr": self.push_address}})
        self._start("closed", {"http": {"addr": self.address}, "auth": {"token": token}})

    def _start(self, name: str, config: dict[str, object]) -> None:
        storage = {"filesystem": {"rootdirectory": str(self.directory / "images")}}
        log = {"level": "error", "accesslog": {"disabled": True}}
        file = self.file(f"{name}.yml", {"version": "0.1", "storage": storage, "log": log, **config})
        self.spawn("docker-registry", "serve", file)

    def _token(self, repositories: list[str]) -> str:
        self.granted.update(repositories)
        chain = [base64.b64encode(ssl.PEM_cert_to_DER_cert(Path(self.cert).read_text())).decode()]
        access = [{"type": "repository", "name": it, "actions": ["pull"]} for it in repositories]
        claims = {"iss": SERVICE, "aud": SERVICE, "exp": int(time.time()) + 300, "access": access}
        message = ".".join(
            _encode(json.dumps(it).encode()) for it in ({"alg": "ES256", "x5c": chain}, claims)
        )
        key = serialization.load_pem_private_key(Path(self.key).read_bytes(), None)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        halves = utils.decode_dss_signature(key.sign(message.encode(), ec.ECDSA(hashes.SHA256())))
        return f"{message}.{_encode(b''.join(it.to_bytes(32, 'big') for it in halves))}"

    def _serve_tokens(self, host: str) -> int:
        token, login = self._token, base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                if self.headers["Authorization"] != f"Basic {login}":
                    return self.send_error(401)
                scopes = parse_qs(urlsplit(self.path).query).get("scope", [])
                self.send_response(200)
                self.end_headers()
                self.wfile.write(json.dumps({"token": token([it.split(":")[1] for it in scopes])}).encode())

            def do_POST(self) -> None:
                """containerd tries OAuth first, and takes this for a server without it."""
                self.rfile.read(int(self.headers["Content-Length"] or 0))
                self.send_error(404)

            def log_message(self, *_: object) -> None:
                pass

        server = self.enter_context(http.server.ThreadingHTTPServer((host, 0), Handler))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.callback(server.shutdown)
        return server.server_port
