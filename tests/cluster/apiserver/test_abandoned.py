"""What a request leaves behind when its client goes away before the answer."""

import contextlib
import http.client
import json
import socket
import ssl
import threading
import time

import grpc
import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from apiserver.oidc import encode
from apiserver.store_front import Front
from apiserver.support import named
from harness import eventually
from harness.csi import field
from harness.lab import hollow_cluster
from harness.ports import free_port
from harness.servers import Servers
from harness.wait import TIMEOUT


@contextlib.contextmanager
def unanswered(api, method, path, body=None):
    """Sends a request. At the end it hangs up, and waits until the server has closed the connection."""
    context = ssl.create_default_context(cafile=api.ca)
    if api.session.cert:
        context.load_cert_chain(*api.session.cert)
    client = http.client.HTTPSConnection(
        api.server.removeprefix("https://"), context=context, timeout=TIMEOUT
    )
    with contextlib.closing(client):
        headers = {**api.session.headers, "Content-Type": "application/json"}
        client.request(method, path, body and json.dumps(body), headers)
        yield
        client.sock.shutdown(socket.SHUT_WR)
        with contextlib.suppress(ConnectionError):
            while client.sock.recv(4096):
                pass


@contextlib.contextmanager
def holding(front, text):
    """Holds back the store's answers to requests with `text`. Yields an event that the first one sets."""
    reached, released = threading.Event(), threading.Event()

    def answer(request, response):
        if text in request:
            reached.set()
            released.wait()
        return response

    front.answer = answer
    try:
        yield reached
    finally:
        released.set()


@pytest.fixture(scope="module")
def slow():
    """An API server with an audit `log`, and with a `front` before its store."""
    with Servers() as servers:
        front, log = Front(servers, *servers.store()), servers.directory / "audit.log"
        rule = {"level": "Request", "verbs": ["create"], "omitStages": ["RequestReceived"]}
        policy = servers.file("policy", {"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [rule]})
        api = servers.apiserver(f"--audit-policy-file={policy}", f"--audit-log-path={log}", store=[front.url])
        api.front, api.log = front, log
        yield api


def abandon(api, text, *request):
    with holding(api.front, text) as reached, unanswered(api, *request):
        assert reached.wait(TIMEOUT)


def test_a_write_is_audited(slow):
    abandon(slow, b"unseen", "POST", slow.configmaps.path(), named("unseen"))
    assert slow.configmaps.get("unseen")
    [line] = eventually(lambda: [it for it in slow.log.read_text().split("\n")[:-1] if "unseen" in it])
    event = json.loads(line)
    assert (event["stage"], event["responseStatus"]["code"]) == ("ResponseComplete", 504)
    assert event["responseStatus"]["message"].endswith("within requested timeout - context canceled")
    assert event["objectRef"]["name"] == event["requestObject"]["metadata"]["name"] == "unseen"


def test_a_node_port_is_not_left_without_its_service(slow):
    service = named("web", spec={"type": "NodePort", "ports": [{"port": 80, "nodePort": 31234}]})
    abandon(slow, b"/31234", "POST", slow.services.path(), service)
    address = slow.services.wait("web")["spec"]["clusterIP"]
    abandon(slow, f"/{address}".encode(), "DELETE", slow.services.path("web"))
    # The repair loop would take at least 75 s.
    eventually(lambda: slow.services.create(service), timeout=60)


def test_the_grpc_proxy_forgets_an_overwritten_value(servers):
    front, address = Front(servers, *servers.store()), f"127.0.0.1:{free_port()}"
    servers.spawn(
        "kijabi", "store", "grpc-proxy", "start", f"--endpoints={front.url}", f"--listen-addr={address}"
    )
    channel = servers.enter_context(grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]))
    put, read = (channel.unary_unary(f"/etcdserverpb.KV/{method}") for method in ("Put", "Range"))
    key, serializable = field(1, "key"), field(7, 1)
    put(key + field(2, "before"), wait_for_ready=True, timeout=TIMEOUT)
    assert b"before" in read(key + serializable)
    with holding(front, b"after") as reached:
        call = put.future(key + field(2, "after"))
        assert reached.wait(TIMEOUT)
        call.cancel()
        eventually(lambda: b"after" in read(key + serializable))


def test_an_issuers_new_key_is_fetched_to_the_end(servers):
    key = rsa.generate_private_key(65537, 2048)
    modulus = encode(key.public_key().public_numbers().n.to_bytes(256, "big"))
    key_ids, reached, released = ["old", "new"], threading.Event(), threading.Event()

    def answer(request, _):
        if request.path != "/keys":
            return {"issuer": issuer, "jwks_uri": f"{issuer}/keys"}
        if (key_id := key_ids.pop(0)) == "new":
            reached.set()
            released.wait(TIMEOUT)
        return {"keys": [{"kty": "RSA", "kid": key_id, "n": modulus, "e": "AQAB"}]}

    issuer = f"https://127.0.0.1:{servers.https(answer)}"
    api = servers.apiserver(
        f"--oidc-issuer-url={issuer}", "--oidc-client-id=k8s", f"--oidc-ca-file={servers.ca}"
    )
    parts = [
        {"alg": "RS256", "kid": "new"},
        dict(iss=issuer, aud="k8s", sub="ann", exp=int(time.time()) + 600),
    ]
    signed = ".".join(encode(json.dumps(part).encode()) for part in parts)
    user = api.as_user(f"{signed}.{encode(key.sign(signed.encode(), padding.PKCS1v15(), hashes.SHA256()))}")

    def causes_a_fetch():
        with unanswered(user, "GET", "/api"):
            return reached.wait(1)

    eventually(causes_a_fetch)
    released.set()
    assert user.get("/api")["kind"] == "APIVersions"


def test_impatient_clients_get_metrics_beside_a_silent_node():
    with hollow_cluster(1, "--ingress-ports=none") as api, socket.create_server(("127.0.0.1", 0)) as silent:
        status = {
            "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": silent.getsockname()[1]}},
        }
        api.nodes.create(named("silent", status=status))
        assert "silent" in api.nodes.names()
        # Later the node would be marked as unreachable, and not be asked.
        eventually(lambda: api.get("/apis/metrics.k8s.io/v1beta1/nodes", timeout="2s"), timeout=40)
