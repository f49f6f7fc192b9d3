"""The client commands take the kubeconfigs that kubectl, which runs beside them, takes."""

import base64
import contextlib
import json
import select
import socket
import socketserver
import ssl
import threading
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from harness import eventually, lab
from harness.commands import Shell, has
from harness.servers import Servers

VERSION = "client.authentication.k8s.io/v1"
KUBECTL, KIJABI = "kubectl get --raw /api/v1/nodes", "kijabi why node/hollow-0"


@pytest.fixture(scope="module")
def hollow():
    with lab.hollow_cluster(1, "--ingress-ports=none") as admin:
        yield admin


@pytest.fixture(scope="module")
def token(hollow, tmp_path_factory):
    sh = Shell(hollow.kubeconfig, tmp_path_factory.mktemp("admin"))
    sh("kubectl create clusterrolebinding own --clusterrole=cluster-admin --serviceaccount=default:default")
    token = sh("kubectl create token default").strip()
    eventually(hollow.as_user(token).nodes.list)
    return token


@pytest.fixture
def sh(hollow, tmp_path):
    return Shell(hollow.kubeconfig, tmp_path)


def configure(sh, user=None, cluster=()):
    sh.config["clusters"][0]["cluster"].update(cluster)
    if user:
        sh.config["users"][0]["user"] = user
    sh.kubeconfig.write_text(json.dumps(sh.config))


def both_work(sh):
    has(sh(KUBECTL), "hollow-0")
    has(sh(KIJABI), "hollow-0")


def plug_in(script, **fields):
    command = {"command": "sh", "args": ["-c", script, "--secret=sesame"]}
    variables = [{"name": "KEY", "value": "sesame"}]
    return {"exec": {"apiVersion": VERSION, "interactiveMode": "Never", "env": variables} | command | fields}


def printing(**status):
    return f"printf %s '{json.dumps({'apiVersion': VERSION, 'kind': 'ExecCredential', 'status': status})}'"


def test_tokens(sh, token):
    (sh.directory / "token").write_text(f"{token}\r\n")
    for user in [
        {"tokenFile": "token"},
        {"tokenFile": "token", "token": "stale"},
        {"tokenFile": "missing", "token": token},
        {"token": token, "client-certificate-data": "", "client-key-data": ""},
        {"token": token} | plug_in("exit 1"),
        {"token": ""} | plug_in(printing(token=token)),
    ]:
        configure(sh, user)
        both_work(sh)


@pytest.mark.parametrize("kind", ["token", "certificate"])
def test_a_plug_in_runs_once_and_is_heard(hollow, sh, token, kind):
    cert, key = (Path(it).read_text() for it in hollow.session.cert)
    status = {"token": token} if kind == "token" else {"clientCertificateData": cert, "clientKeyData": key}
    script = f"printenv KEY KUBERNETES_EXEC_INFO >&2; {printing(**status)}"
    configure(sh, plug_in(script, provideClusterInfo=True, interactiveMode="IfAvailable"))
    infos = []
    for command in (KUBECTL, KIJABI):
        done = sh.run(command)
        assert done.returncode == 0, done.stderr
        variable, info = done.stderr.split()
        assert variable == "sesame"
        infos.append(json.loads(info))
        infos[-1]["spec"]["cluster"].setdefault("config")
    assert infos[0] == infos[1]


def test_an_expired_token_is_renewed(sh, token):
    first = printing(token="old", expirationTimestamp="2020-01-01T00:00:00Z")
    configure(sh, plug_in(f"if mkdir ~/ran; then {first}; else {printing(token=token)}; fi"))
    has(sh(KIJABI), "hollow-0")


@pytest.mark.parametrize(
    "user, cluster, said",
    [
        (plug_in("echo sesame; exit 3"), {}, "executable sh failed with exit code 3"),
        (plug_in("echo '{token: sesame'"), {}, "no ExecCredential"),
        (plug_in("yes sesame | head -c 2000000"), {}, "bytes or more"),
        (plug_in(printing(clientKeyData="sesame")), {}, "no token or certificate"),
        (plug_in("", command="no-such-login", installHint="ask Jane"), {}, "not found: ask Jane"),
        (plug_in("", interactiveMode="Always"), {}, "not a terminal"),
        ({"token": "ses\name sesame"}, {}, "control character"),
        ({"token": "sesame", "exec": "sesame"}, {}, "not a valid kubeconfig at line 1"),
        (None, {"proxy-url": "ftp://jane:sesame@127.0.0.1"}, "proxy-url must begin with"),
    ],
)
def test_errors_show_no_secret(sh, user, cluster, said):
    configure(sh, user, cluster)
    sh.fails(KUBECTL)
    assert "sesame" not in has(sh.fails(KIJABI), said)


@pytest.mark.parametrize("command", ["at 1s -- true", "scheduler --secure-port=0 --kubeconfig={}"])
def test_other_commands_show_no_secret(sh, command):
    command = "kijabi " + command.format(sh.kubeconfig)
    configure(sh, {"token": "sesame", "exec": "sesame"})
    assert "sesame" not in has(sh.fails(command), "not a valid kubeconfig")
    configure(sh, plug_in("echo sesame; exit 3"))
    assert "sesame" not in has(sh.fails(command), "failed")


def test_a_server_without_a_scheme(hollow, sh):
    configure(sh, cluster={"server": urlsplit(hollow.server).netloc})
    sh.fails(KUBECTL)
    has(sh.fails(KIJABI), "must begin with https://")


class Proxy(socketserver.StreamRequestHandler):
    """Lets jane through to `kubernetes:443`, which only it can resolve, by CONNECT or SOCKS 5."""

    def connect(self):
        head = b" ".join(iter(lambda: self.rfile.readline().strip(), b""))
        assert head.startswith(b"CONNECT kubernetes:443 ") and base64.b64encode(b"jane:p@ss") in head
        self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")

    def socks(self):
        assert 2 in self.rfile.read(self.rfile.read(2)[1])
        for reply, request in [(b"\5\2", b"\1\4jane\4p@ss"), (b"\1\0", b"\5\1\0\3\nkubernetes\1\xbb")]:
            self.wfile.write(reply)
            assert self.rfile.read(len(request)) == request
        self.wfile.write(b"\5\0\0\1" + bytes(6))

    def handle(self):
        if not (first := self.rfile.peek(1)):
            return
        self.socks() if first[0] == 5 else self.connect()
        near = self.request
        with socket.create_connection(self.server.target) as far, contextlib.suppress(OSError):
            while data := (side := select.select([near, far], [], [])[0][0]).recv(65536):
                (far if side is near else near).sendall(data)


@pytest.mark.parametrize("scheme", ["http", "https", "socks5"])
def test_proxy_url(hollow, sh, scheme):
    with Servers() as servers, socketserver.ThreadingTCPServer(("127.0.0.1", 0), Proxy) as proxy:
        proxy.target = "127.0.0.1", urlsplit(hollow.server).port
        if scheme == "https":
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(servers.cert, servers.key)
            proxy.socket = context.wrap_socket(proxy.socket, server_side=True)
        bundle = Path(hollow.ca).read_bytes() + Path(servers.ca).read_bytes()
        cluster = {
            "server": "https://kubernetes",
            "proxy-url": f"{scheme}://jane:p%40ss@127.0.0.1:{proxy.server_address[1]}",
            "certificate-authority-data": base64.b64encode(bundle).decode(),
        }
        configure(sh, cluster=cluster)
        threading.Thread(target=proxy.serve_forever, args=[0.05], daemon=True).start()
        try:
            both_work(sh)
        finally:
            proxy.shutdown()
