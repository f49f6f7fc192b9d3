"""HTTPS servers in the test process that the API server reaches through a Service."""

import base64
import contextlib
import http.server
import json
import socketserver
import ssl
import tempfile
import threading
from pathlib import Path

from . import lab

ADDRESS = lab.ADDRESSES[lab.MASTER]
SERVICE_PORT = 8443


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def answer(self):
        self.body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "null")
        code, body = self.server.respond(self)
        content = json.dumps(body).encode()
        self.send_response(code)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_POST = do_DELETE = answer

    def handle(self):
        # The API server hangs up on a webhook that is too slow or that it does not trust.
        with contextlib.suppress(OSError):
            super().handle()

    def log_message(self, *_):
        pass


def _tls(host, client_ca):
    """A server context for `host`, and its authority as a `caBundle`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    if client_ca:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=client_ca)
    with tempfile.TemporaryDirectory(prefix="kj-") as at:
        new = "openssl req -x509 -nodes -days 1 -newkey ec -pkeyopt ec_paramgen_curve:P-256"
        leaf = f"-addext subjectAltName=DNS:{host} -addext basicConstraints=CA:FALSE"
        signer = f"-CA {at}/ca -CAkey {at}/ca-key"
        lab.run(*f"{new} -subj /CN=ca -out {at}/ca -keyout {at}/ca-key".split())
        lab.run(*f"{new} -subj /CN=server -out {at}/cert -keyout {at}/key {signer} {leaf}".split())
        context.load_cert_chain(f"{at}/cert", f"{at}/key")
        return context, base64.b64encode(Path(at, "ca").read_bytes()).decode()


@contextlib.contextmanager
def serve(api, name, respond, client_ca=None):
    """Serves `respond(request) -> (code, JSON body)` behind a new Service, and yields its `clientConfig`.

    A request has `command`, `path`, `headers`, `connection` and its decoded `body`.
    """
    context, bundle = _tls(f"{name}.{api.namespace}.svc", client_ca)
    with socketserver.ThreadingTCPServer((ADDRESS, 0), _Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        server.respond, server.daemon_threads = respond, True
        api.services.create({"metadata": {"name": name}, "spec": {"ports": [{"port": SERVICE_PORT}]}})
        api.endpointslices.create(
            {
                "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
                "addressType": "IPv4",
                "endpoints": [{"addresses": [ADDRESS], "conditions": {"ready": True}}],
                "ports": [{"port": server.server_address[1]}],
            }
        )
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        try:
            service = {"namespace": api.namespace, "name": name, "port": SERVICE_PORT}
            yield {"service": service, "caBundle": bundle}
        finally:
            server.shutdown()


@contextlib.contextmanager
def review_server(api):
    """Yields `route(review)`, which returns the `clientConfig` of an admission or conversion webhook.

    `review` takes a review's `request` and returns its `response` without the uid.
    """
    routes = {}

    def respond(request):
        assert request.headers["Content-Type"] == "application/json"
        asked = request.body.pop("request")
        response = routes[request.path.partition("?")[0]](asked)
        return 200, {**request.body, "response": {"uid": asked["uid"], **response}}

    def route(review):
        path = f"/review-{len(routes)}"
        routes[path] = review
        return {**config, "service": {**config["service"], "path": path}}

    with serve(api, "webhook", respond) as config:
        yield route
