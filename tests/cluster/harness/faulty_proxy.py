"""A proxy in front of an API server that holds back watch events and loses the replies to writes."""

import contextlib
import http.client
import http.server
import ssl
import threading
from collections.abc import Iterator
from typing import Any

from .api import Api
from .servers import Servers


class FaultyProxy(http.server.ThreadingHTTPServer):
    """A client without a token is the administrator. `seen` has "METHOD path" of each answered request."""

    request_queue_size = 512

    def __init__(self, servers: Servers, admin: Api) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.upstream = admin.server.removeprefix("https://")
        self.anonymous, self.admin = (ssl.create_default_context(cafile=admin.ca) for _ in range(2))
        certificate: Any = admin.session.cert
        self.admin.load_cert_chain(*certificate)
        self.seen: list[str] = []
        # What replaces the next reply to "METHOD path": a status code, or 0 for a closed connection.
        self.lost: dict[str, int] = {}
        self.held: dict[str, threading.Event] = {}
        self.expired: set[threading.Event] = set()
        config = {
            "current-context": "proxy",
            "contexts": [{"name": "proxy", "context": {"cluster": "proxy", "user": "none"}}],
            "clusters": [{"name": "proxy", "cluster": {"server": f"http://127.0.0.1:{self.server_port}"}}],
            "users": [{"name": "none", "user": {}}],
        }
        self.kubeconfig = servers.file("proxy.conf", config)
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()
        servers.enter_context(self)
        servers.callback(self.shutdown)

    @contextlib.contextmanager
    def late(self, plural: str, relist: bool = False) -> Iterator[None]:
        """Holds back a resource's events. With `relist` they never arrive, and the watches expire."""
        self.held[plural] = threading.Event()
        if relist:
            self.expired.add(self.held[plural])
        try:
            yield
        finally:
            self.held.pop(plural).set()


class Handler(http.server.BaseHTTPRequestHandler):
    server: FaultyProxy
    disable_nagle_algorithm = True

    def log_message(self, *_: Any) -> None:
        pass

    def forward(self) -> None:
        proxy, path = self.server, self.path.partition("?")[0]
        tls = proxy.anonymous if "Authorization" in self.headers else proxy.admin
        link = http.client.HTTPSConnection(proxy.upstream, context=tls)
        with contextlib.closing(link), contextlib.suppress(OSError, http.client.HTTPException):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            link.request(self.command, self.path, body, dict(self.headers))
            answer = link.getresponse()
            code = proxy.lost.pop(f"{self.command} {path}", answer.status)
            proxy.seen.append(f"{self.command} {path}")
            if code:
                self.send_response(code)
                self.end_headers()
            while code == answer.status and (line := answer.readline()):
                if "watch=true" in self.path and (hold := proxy.held.get(path.rpartition("/")[2])):
                    hold.wait()
                    if hold in proxy.expired:
                        self.wfile.write(b'{"type":"ERROR","object":{"code":410}}\n')
                        return
                self.wfile.write(line)

    do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = forward
