"""The built-in ingress in front of HTTPS and gRPC servers and slow ones, in a network namespace of its own."""

import http.client
import multiprocessing
import socket
import subprocess
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest

from harness import eventually, grpc_echo, lab
from harness.commands import Shell, says
from harness.network import endpoint_slice, expose
from harness.private_node import empty_machine

NGINX = "nginx.ingress.kubernetes.io/"
# Endpoints may not be at loopback addresses. Nothing answers at the second.
BACKEND, SILENT = "192.0.2.1", "192.0.2.2"


@pytest.fixture(scope="module")
def cluster():
    with empty_machine():
        lab.run("sh", "-ec", f"""
            ip link add here type veth peer name there; ip link set there up; ip link set here up
            ip address add {BACKEND}/24 dev here; ip neighbour add {SILENT} lladdr 02:00:00:00:00:01 dev here
        """)  # fmt: skip
        with lab.hollow_cluster(1) as api:
            api.ingressclasses.wait("kijabi")
            yield api


def route(api, name, port, annotations, address=BACKEND, **spec):
    """Leads the host NAME.example to this port."""
    expose(api, name, selector=None)
    api.endpointslices.create(endpoint_slice(name, name, [address], port=port))
    backend = {"service": {"name": name, "port": {"number": 80}}}
    paths = [{"path": "/", "pathType": "Prefix", "backend": backend}]
    spec["rules"] = [{"host": f"{name}.example", "http": {"paths": paths}}]
    annotations = {NGINX + key: value for key, value in annotations.items()}
    api.ingresses.create({"metadata": {"name": name, "annotations": annotations}, "spec": spec})


def ask(name, body=None):
    connection = http.client.HTTPConnection("127.0.0.1", timeout=30)
    try:
        connection.request("POST" if body else "GET", "/a", body, {"Host": f"{name}.example"})
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def expect(name, status, text, body=None):
    def check():
        answer = ask(name, body)
        assert answer[0] == status and text in answer[1], answer
        return True

    eventually(check, timeout=60)


def test_https_backend(cluster, servers):
    port = servers.https(lambda request, body: f"{request.headers['Host']} {body}".encode(), BACKEND)
    route(cluster, "tls", port, {"backend-protocol": "HTTPS"})
    route(cluster, "plain", port, {})
    expect("tls", 200, "tls.example [1]", "[1]")
    expect("plain", 502, "backend-protocol HTTP)")


@pytest.mark.parametrize("protocol", ["GRPC", "GRPCS"])
def test_grpc_backend(cluster, servers, protocol):
    apart = servers.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
    name = protocol.lower()
    cert, key = (Path(it).read_bytes() for it in servers.certificate(f"{name}.example"))
    port = apart.submit(grpc_echo.serve, BACKEND, (key, cert) if protocol == "GRPCS" else None).result()
    pair = {"tls.crt": cert.decode(), "tls.key": key.decode()}
    cluster.secrets.create({"metadata": {"name": name}, "stringData": pair})
    tls = [{"hosts": [f"{name}.example"], "secretName": name}]
    route(cluster, name, port, {"backend-protocol": protocol}, tls=tls)

    def converse(*requests):
        ca = Path(servers.ca).read_bytes()
        return apart.submit(grpc_echo.converse, f"{name}.example", ca, *requests).result()

    large = b"x" * 1_000_000
    eventually(lambda: converse(b"a") == ([b"A"], "OK", "all"), timeout=60)
    assert converse(large, b"b") == ([large.upper(), b"B"], "OK", "all")
    assert converse(b"a", b"fail") == ([b"A"], "NOT_FOUND", "no such thing")
    assert converse(b"fail") == ([], "NOT_FOUND", "no such thing")
    apart.submit(grpc_echo.take_peers).result()
    assert all(converse(b"a")[0] == [b"A"] for _ in range(10))
    assert apart.submit(grpc_echo.take_peers).result() < 5


HTTP2_SERVER = """
const sessions = new Set(), large = Buffer.alloc(16 << 20);
let open = 0;
const server = require('http2').createServer({maxSessionMemory: 999, settings: {maxConcurrentStreams: 4}});
server.on('session', it => sessions.add(it)).on('stream', (stream, head) => {
  open++;
  stream.on('error', () => {}).on('close', () => open--).respond();
  if (head[':path'] == '/large') return stream.end(large);
  if (head[':path'] == '/watch') return stream.write('x');
  if (head[':path'] == '/leave') sessions.forEach(it => it.close());
  stream.resume().on('end', () =>
    stream.end(`${head[':authority']} ${head.host}, ${open} open, ${sessions.size} connections`));
}).listen(0, process.argv[1], () => console.log(`${server.address().port}`));
"""


def test_clients_of_an_http2_backend_do_not_hold_each_other_up(cluster, servers):
    def begin(path):
        connection = http.client.HTTPConnection("127.0.0.1", timeout=30)
        connection.request("GET", path, headers={"Host": "rpc.example", "Connection": "close"})
        return servers.enter_context(connection.getresponse())

    backend = servers.spawn("node", "-e", HTTP2_SERVER, BACKEND, stdout=subprocess.PIPE)
    port = int(backend.stdout.readline())
    route(cluster, "renamed", port, {"backend-protocol": "GRPC", "upstream-vhost": "inner.example"})
    route(cluster, "rpc", port, {"backend-protocol": "GRPC"})
    expect("rpc", 200, "rpc.example undefined,")
    expect("renamed", 200, "inner.example undefined,")
    answers = [ask("rpc", "body")[1] for _ in range(20)]
    assert int(answers[-1].split()[-2]) < 10, "connections are used again"

    held = [begin("/large") for _ in range(3)]
    assert len(begin("/large").read()) == 16 << 20
    held += [begin("/watch") for _ in range(10)]
    assert ask("rpc")[0] == 200
    for response in held:
        response.close()
    expect("rpc", 200, ", 1 open")

    begin("/leave").read()
    eventually(lambda: not lab.run("ss", "-Htn", "state", "established", f"dport = {port}"))
    assert ask("rpc", "body")[0] == 200


HTTP1_SERVER = """
const sockets = new Set();
let made = 0;
const server = require('http').createServer({keepAliveTimeout: 0}, (request, response) => {
  if (request.url == '/watch') return response.write('x');
  if (request.url == '/leave') return response.end(() => sockets.forEach(it => it.destroy()));
  if (request.url == '/last') response.setHeader('Connection', 'close');
  if (request.url == '/chunked') response.write('in chunks, ');
  request.resume().on('end', () => response.end(`${request.url} after ${made}`));
}).on('connection', it => { made++; sockets.add(it); })
  .listen(0, process.argv[1], () => console.log(`${server.address().port}`));
"""


def test_connections_to_a_backend_are_used_again_only_after_a_whole_exchange(cluster, servers):
    def begin(path, method="GET", body=None):
        connection = http.client.HTTPConnection("127.0.0.1", timeout=30)
        connection.request(method, path, body, {"Host": "kept.example", "Connection": "close"})
        return servers.enter_context(connection.getresponse())

    def connections():
        return lab.run("ss", "-Htn", "state", "established", "state", "close-wait", f"dport = {port}")

    backend = servers.spawn("node", "-e", HTTP1_SERVER, BACKEND, stdout=subprocess.PIPE)
    port = int(backend.stdout.readline())
    route(cluster, "kept", port, {})
    expect("kept", 200, "/a after")
    for request in [("/a", "HEAD"), ("/chunked",), ("/a", "POST", "x" * 100_000), ("/a",)] * 10:
        response = begin(*request)
        assert response.status == 200 and (b" after " in response.read()) == ("HEAD" not in request)
    assert int(ask("kept")[1].split()[-1]) < 10

    # A POST is not sent twice, so it must not meet a connection that is busy or has ended.
    watches = [begin("/watch") for _ in range(10)]
    for path in ["/last", "/b", "/last", "/last", "/c"]:
        assert begin(path, "POST", "x").read().startswith(f"{path} after".encode())
    for watch in watches:
        watch.close()
    eventually(lambda: len(connections().splitlines()) < 5)
    begin("/leave").read()
    eventually(lambda: not connections())
    assert ask("kept", "body")[0] == 200


def test_timeouts(cluster, servers):
    # The kernel accepts connections for it, and nobody reads them.
    deaf = servers.enter_context(socket.create_server((BACKEND, 0))).getsockname()[1]
    # First, so that it is served once the others are.
    route(cluster, "send", deaf, {"proxy-send-timeout": "1", "proxy-connect-timeout": "1"})
    route(cluster, "connect", 80, {"proxy-connect-timeout": "1"}, SILENT)
    route(cluster, "read", deaf, {"proxy-read-timeout": "1"})
    expect("connect", 504, "1 s")
    expect("read", 504, "1 s")
    # The client is let go, although the backend never reads what was sent.
    with socket.create_connection(("127.0.0.1", 80), 30) as client:
        client.sendall(b"POST / HTTP/1.1\r\nHost: send.example\r\nContent-Length: 1000000000\r\n\r\n")
        with pytest.raises(ConnectionError):
            for _ in range(1000):
                client.sendall(bytes(1_000_000))
        assert client.recv(12) == b"HTTP/1.1 504"


def test_why_tells_what_the_ingress_saw(cluster, tmp_path):
    api = cluster.new_namespace()
    sh = Shell(api.kubeconfig, tmp_path, api.namespace)
    route(api, "closed", 9, {})
    api.ingresses.wait("closed", lambda it: it["status"]["loadBalancer"]["ingress"])
    eventually(lambda: ask("closed")[0] == 502 and "got 502" in sh("kijabi why ing/closed"))
    says(sh, "", "has 1 fault", "requests for closed.example/ got 502", "Connection refused")
