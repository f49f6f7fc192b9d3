"""A plain HTTP client for one API server. It is faster than `harness.Api` and can send odd headers."""

import http.client
import json
import socket
import ssl
from collections.abc import Iterable
from typing import Any, NamedTuple
from urllib.parse import urlparse

from harness import Api
from harness.api import PATCH_TYPES
from harness.servers import Servers

Json = Any
MERGE, STRATEGIC, JSON_PATCH, APPLY = (PATCH_TYPES[name] for name in ("merge", "strategic", "json", "apply"))
ADMIN_TOKEN = "admin"
RANGES = "10.96.0.0/16"
NO_ANSWER = 0


class Answer(NamedTuple):
    code: int
    body: Json
    warnings: tuple[str, ...] = ()


def ok(answer: Answer) -> bool:
    return 200 <= answer.code < 300


class Side:
    """Called with a method, a path and a body, it sends a request as the administrator."""

    def __init__(self, api: Api) -> None:
        self.url, self.tls = urlparse(api.server), ssl.create_default_context(cafile=api.ca)
        self.connection: http.client.HTTPSConnection | None = None

    def __call__(self, method: str, path: str, body: Json = None, **options: Any) -> Answer:
        # The second try is for a connection that the server closed while it was idle.
        for _ in range(2):
            try:
                response = self._send(method, path, body, **options)
                raw = response.read()
                break
            except (OSError, http.client.HTTPException) as error:
                self.connection, failure = None, repr(error)
        else:
            return Answer(NO_ANSWER, failure)
        try:
            parsed = json.loads(raw)
        except ValueError:
            parsed = raw.decode(errors="replace")
        return Answer(response.status, parsed, tuple(response.headers.get_all("Warning", ())))

    def raw(self, method: str, path: str, body: Json = None, **options: Any) -> tuple[int, Json, bytes]:
        """The status code, the headers and the bytes of an answer, on a new connection."""
        self.connection = None
        response = self._send(method, path, body, **options)
        return response.status, response.headers, response.read()

    def _send(
        self,
        method: str,
        path: str,
        body: Json,
        type: str = "application/json",
        accept: str = "application/json",
        user: str | None = None,
        groups: Iterable[str] = (),
        token: str | None = None,
        headers: Iterable[tuple[str, str]] = (),
    ) -> http.client.HTTPResponse:
        if not self.connection:
            self.connection = http.client.HTTPSConnection(self.url.netloc, context=self.tls, timeout=60)
            self.connection.connect()
            self.connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        lines = [("Accept", accept), ("User-Agent", "diff"), *headers]
        lines.append(("Authorization", f"Bearer {token or ADMIN_TOKEN}"))
        if user:
            lines += [("Impersonate-User", user), *(("Impersonate-Group", group) for group in groups)]
        if body is not None:
            if not isinstance(body, bytes):
                body = (body if isinstance(body, str) else json.dumps(body, separators=(",", ":"))).encode()
            lines += [("Content-Type", type), ("Content-Length", str(len(body)))]
        self.connection.putrequest(method, path)
        for name, value in lines:
            self.connection.putheader(name, value)
        self.connection.endheaders(body)
        return self.connection.getresponse()


def start_kijabi(servers: Servers, ranges: str = RANGES, level: str = "", program: str = "kijabi") -> Side:
    """An API server with the settings that `Servers.kube_apiserver` gives the real one."""
    api = servers.apiserver(
        "--token-auth-file=" + servers.file("tokens.csv", f"{ADMIN_TOKEN},admin,1,system:masters"),
        "--service-account-issuer=https://kubernetes.default.svc",
        f"--service-cluster-ip-range={ranges}",
        "--cluster-defaults=never",
        f"--emulated-version={level}",
        program=program,
    )
    return Side(api)
