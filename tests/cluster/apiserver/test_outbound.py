"""Servers that the API server calls through a proxy."""

import base64
import contextlib
import http.server
import select
import socket
import threading

import pytest

from harness import eventually
from harness.objects import named

from .oidc import provider


class Proxy(http.server.BaseHTTPRequestHandler):
    """Leads every name to this machine."""

    def do_CONNECT(self):
        self.server.logins.add(self.headers["Proxy-Authorization"])
        target = "127.0.0.1", int(self.path.split(":")[1])
        with contextlib.suppress(OSError), socket.create_connection(target) as far:
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            other = {far: self.connection, self.connection: far}
            while data := (ready := select.select(other, [], [])[0][0]).recv(65536):
                other[ready].sendall(data)


@pytest.fixture
def proxy(monkeypatch):
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as server:
        server.logins = set()
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        monkeypatch.setenv("HTTPS_PROXY", f"http://user:p%40ss@127.0.0.1:{server.server_port}")
        yield server
        server.shutdown()


def test_an_issuer_and_a_webhook_are_reached_through_the_proxy(servers, proxy):
    def answer(request, review):
        paths.add(request.path)
        if not review:
            return {"issuer": url, "jwks_uri": f"{url}/keys", "keys": []}
        status = {"message": "reached"}
        return review | {"response": {"uid": review["request"]["uid"], "allowed": False, "status": status}}

    paths, url = set(), f"https://far.invalid:{servers.https(answer, name='far.invalid')}"
    api = servers.apiserver(
        f"--oidc-issuer-url={url}", "--oidc-client-id=k8s", f"--oidc-ca-file={servers.ca}"
    )
    _, token = provider(servers, iss=url)
    eventually(lambda: api.as_user(token()).request("GET", "/api", False).status_code and "/keys" in paths)

    hook = {"name": "hook.example.org", "sideEffects": "None", "admissionReviewVersions": ["v1"]}
    hook["clientConfig"] = {"url": url, "caBundle": servers.ca_bundle}
    hook["rules"] = [
        {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["*"], "resources": ["secrets"]}
    ]
    api.validatingwebhookconfigurations.create(named("hook", webhooks=[hook]))
    eventually(lambda: "reached" in api.request("POST", api.secrets.path(), False, json=named("s")).text)
    assert proxy.logins == {"Basic " + base64.b64encode(b"user:p@ss").decode()}
