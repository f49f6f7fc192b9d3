"""Drawn requests to the built-in ingress and to nginx, set up as by ingress-nginx: where it answers, we do."""

import contextlib
import hashlib
import http.client
import itertools
import os
import random
import shutil
import socket
import socketserver
import ssl
import struct
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness import eventually, lab
from harness.network import endpoint_slice, expose
from harness.own_lab import third_party
from harness.ports import free_port
from harness.private_node import empty_machine
from harness.servers import Servers

pytestmark = pytest.mark.third_party
HERE, SILENT = "192.0.2.1", "192.0.2.2"
# What is wrong with the endpoints of a Service. `restarting` resets each connection at its second request.
FAULTS = ["dead", "silent", "resetting", "closing", "hanging", "restarting"]
SERVICES = [["good"], ["restarting"], *([it, "good"] for it in FAULTS), ["dead", "closing", "good"]]
OK = b"HTTP/1.1 200 OK\r\n"
SIZED = b"Content-Length: 32\r\n\r\n@"
# `@` stands for the digest of the request's body, and `|` for a pause.
REPLIES = {
    "plain": OK + SIZED,
    "slow": b"HTTP/1.|1 200 OK\r|\nContent-Le|ngth: 32\r\n\r\n|@",
    "until-close": b"HTTP/1.0 200 OK\r\n\r\n@",
    "bare-newlines": b"HTTP/1.1 200 OK\nContent-Length: 32\n\n@",
    "no-reason": b"HTTP/1.1 200\r\n" + SIZED,
    "two-spaces": b"HTTP/1.1  200 OK\r\n" + SIZED,
    "latin-1": b"HTTP/1.1 200 Tr\xe8s bien\r\nName: \xe9\r\n" + SIZED,
    "folded": OK + b"A: x\r\n y\r\n" + SIZED,
    "space-in-name": OK + b"App Version: 1\r\n" + SIZED,
    "odd-name": OK + b"App(1)/x: 1\r\n" + SIZED,
    "no-colon": OK + b"Hello\r\n" + SIZED,
    "control-in-value": OK + b"A: \x01\x7f\r\n" + SIZED,
    "many-headers": OK + b"A: 1\r\n" * 500 + SIZED,
    "two-lengths": OK + b"Content-Length: 32\r\n" + SIZED,
    "too-long": OK + SIZED + b"\r\nmore",
    "continue": b"HTTP/1.1 100 Continue\r\n\r\n" + OK + SIZED,
    "chunks": OK + b"Transfer-Encoding: chunked\r\n\r\n20;a=b\r\n@\r\n|0\r\nA: 1\r\n\r\n",
    "chunks-and-length": OK + b"Content-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n20\r\n@\r\n0\r\n\r\n",
    "chunks-with-bare-newlines": OK + b"Transfer-Encoding: chunked\r\n\r\n20\n@\n0\n\n",
}
CLOSING = ["until-close", "too-long"]
TARGETS = [
    "/",
    "/a//b/./c",
    "/a%2Fb",
    "/é?é",
    "/a|b^{c}",
    '/?a="<b>"',
    "/<a>`",
    "/?%zz",
    "/a#b",
    "/" + "a" * 7000,
]
# Changes to an HTTP/1.1 request, or arguments of curl for HTTP/2.
CLIENTS = {
    "plain": (b"", b"", []),
    "slow": (b"\r\n", b"\r|\n", []),
    "http-1.0": (b"HTTP/1.1", b"HTTP/1.0", None),
    "bare-newlines": (b"\r\n", b"\n", None),
    "two-spaces": (b" HTTP/", b"  HTTP/", None),
    "latin-1": (b"Host:", b"A: \xe9\r\nHost:", [b"-HA: \xe9"]),
    "large-headers": (b"Host:", b"A: %s\r\n" % (b"a" * 6000) * 3 + b"Host:", ["-HA: " + "a" * 6000] * 3),
    "many-headers": (b"Host:", b"A: 1\r\n" * 500 + b"Host:", ["-HA: 1"] * 500),
    "odd-name": (b"Host:", b"A(1): 1\r\nHost:", None),
    "expect": (b"Host:", b"Expect: 100-continue\r\nHost:", None),
    "host-with-dot": (b".example", b".EXAMPLE.:80", None),
}
BODIES = [
    ("GET", 0),
    ("DELETE", 0),
    ("POST", 0),
    ("POST", 10),
    ("POST", 500_000),
    ("PUT", 10),
    ("PUT", 500_000),
]
WAYS = [("127.0.0.1", "http"), ("::1", "http"), (HERE, "https"), (HERE, "h2")]
PLAIN = {"way": WAYS[0], "client": "plain", "target": "/", "body": BODIES[0], "service": 0, "reply": "plain"}
CHOICES = {
    "way": WAYS,
    "client": [*CLIENTS],
    "target": TARGETS,
    "body": BODIES,
    "service": range(len(SERVICES)),
    "reply": [*REPLIES],
}


def is_known(case):
    """The differences that docs/reference/ingress-controller.md lists."""
    return (
        case["reply"] in ("two-spaces", "chunks-with-bare-newlines")
        or case["client"] == "odd-name"
        or (case["way"][1] == "h2" and "<" in case["target"])
    )


def send(connection, data):
    for part in data.split(b"|") if len(data) < 1000 else [data]:
        connection.sendall(part)
        time.sleep(0.02 if part != data else 0)


class Backend(socketserver.StreamRequestHandler):
    def handle(self):
        with contextlib.suppress(OSError, ValueError):
            for count in itertools.count():
                if not self.rfile.readline() or not self.answer(count):
                    return

    def answer(self, count):
        head = dict(it.decode("latin-1").lower().strip().partition(": ")[::2] for it in self.lines())
        body = self.rfile.read(int(head.get("content-length", 0)))
        if self.server.fault == "hanging":
            self.rfile.read()
        if self.server.fault == "resetting" or (self.server.fault == "restarting" and count):
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            return os.close(self.connection.detach())
        if self.server.fault in ("good", "restarting"):
            send(self.connection, REPLIES[head["reply"]].replace(b"@", digest(body)))
            return head["reply"] not in CLOSING

    def lines(self):
        return itertools.takewhile(bytes.strip, self.rfile)


def digest(body):
    return hashlib.md5(body).hexdigest().encode()


def endpoint(servers, fault):
    if fault in ("dead", "silent"):
        return SILENT if fault == "silent" else HERE, free_port()
    server = servers.enter_context(socketserver.ThreadingTCPServer((HERE, 0), Backend))
    server.fault, server.daemon_threads = fault, True
    server.socket.listen(100)
    threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
    servers.callback(server.shutdown)
    return server.server_address


def start_nginx(servers, services, timeout=1):
    ports = free_port(), free_port()
    sites = "".join(
        f"""upstream s{n} {{ {"".join(f"server {at}:{port} max_fails=0;" for at, port in endpoints)} keepalive 320; }}
        server {{ listen {ports[0]}; listen [::1]:{ports[0]}; listen {ports[1]} ssl http2;
            server_name s{n}.example; location / {{ proxy_pass http://s{n}; }} }}"""
        for n, endpoints in enumerate(services)
    )
    settings = f"""ssl_certificate {servers.cert}; ssl_certificate_key {servers.key};
        proxy_http_version 1.1; proxy_set_header Connection ""; proxy_set_header Host $host; proxy_buffering off;
        proxy_next_upstream error timeout; proxy_next_upstream_tries 3;
        proxy_connect_timeout {timeout}s; proxy_read_timeout {timeout}s; {sites}"""
    run_nginx(servers, "proxy", settings)
    return ports


def run_nginx(servers, name, settings):
    temporary = (
        f"{it}_temp_path {name}-{it};" for it in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    config = f"""daemon off; master_process off; pid {name}.pid; events {{}}
        http {{ access_log off; client_max_body_size 0; {"".join(temporary)} {settings} }}"""
    files = ["-p", servers.directory, "-e", "errors", "-c", servers.file(f"{name}.conf", config)]
    servers.spawn(third_party("bin/nginx"), *files)


def add_ingress(api, name, endpoints, timeout=1):
    expose(api, name, selector=None)
    for n, (address, port) in enumerate(endpoints):
        api.endpointslices.create(endpoint_slice(f"{name}-{n}", name, [address], port=port))
    notes = {f"nginx.ingress.kubernetes.io/proxy-{it}-timeout": str(timeout) for it in ("connect", "read")}
    paths = [
        {"path": "/", "pathType": "Prefix", "backend": {"service": {"name": name, "port": {"number": 80}}}}
    ]
    rules = [{"host": f"{name}.example", "http": {"paths": paths}}]
    api.ingresses.create({"metadata": {"name": name, "annotations": notes}, "spec": {"rules": rules}})


def answers(ports, way, client, target, body, service, reply):
    """Whether the answer is the backend's, to the whole body."""
    (address, protocol), (method, size), (old, new, arguments) = way, body, CLIENTS[client]
    content, port = b"x" * size, ports[protocol != "http"]
    if protocol == "h2":
        curl = ["curl", "-sfgkm20", "--http2", "-X", method, "--request-target", target, *(arguments or [])]
        curl += [f"-HHost: s{service}.example", f"-HReply: {reply}", *["--data-binary", "@-"] * (size > 0)]
        done = subprocess.run([*curl, f"https://{address}:{port}"], input=content, capture_output=True)
        return (done.returncode, done.stdout) == (0, digest(content))
    head = f" HTTP/1.1\r\nHost: s{service}.example\r\nReply: {reply}\r\nContent-Length: {size}\r\n\r\n"
    with contextlib.suppress(OSError, http.client.HTTPException), contextlib.ExitStack() as stack:
        connection = stack.enter_context(socket.create_connection((address, port), 20))
        if protocol == "https":
            connection = stack.enter_context(ssl._create_unverified_context().wrap_socket(connection))
        connection.sendall(f"{method} {target}".encode())
        send(connection, head.encode().replace(old, new))
        connection.sendall(content)
        response = stack.enter_context(http.client.HTTPResponse(connection))
        response.begin()
        return (response.status, response.read()) == (200, digest(content))
    return False


def cases(seed, count):
    """Each choice alone, each body to each Service, then several choices at once."""
    draw = random.Random(seed)
    yield from (PLAIN | {key: it} for key, choices in CHOICES.items() for it in choices)
    yield from (PLAIN | {"service": n, "body": it} for n in CHOICES["service"] for it in BODIES)
    for _ in range(count):
        yield PLAIN | {key: draw.choice(CHOICES[key]) for key in draw.sample([*CHOICES], 4)}


def test_where_nginx_answers_we_do(monkeypatch):
    third_party("bin/nginx")
    monkeypatch.setattr(http.client, "_MAXHEADERS", 1000)
    with empty_machine(), Servers() as servers:
        lab.run("sh", "-ec", f"""
            ip link add here type veth peer name there; ip link set there up; ip link set here up
            ip address add {HERE}/24 dev here; ip neighbour add {SILENT} lladdr 02:00:00:00:00:01 dev here
        """)  # fmt: skip
        api = servers.enter_context(lab.hollow_cluster(1))
        api.ingressclasses.wait("kijabi")
        services = [[endpoint(servers, it) for it in faults] for faults in SERVICES]
        for n, endpoints in reversed([*enumerate(services)]):
            add_ingress(api, f"s{n}", endpoints)
        nginx, ours = start_nginx(servers, services), (80, 443)
        eventually(lambda: answers(nginx, **PLAIN) and answers(ours, **PLAIN))

        def compare(case):
            # Which endpoint is asked first is chance, so nginx must answer many times before we are wrong.
            def always(ports, times):
                return all(answers(ports, **case) for _ in range(times))

            if not always(nginx, 1):
                return "unanswered"
            return "same" if always(ours, 4) else "missed" if always(nginx, 24) else "unanswered"

        drawn = [it for it in cases(os.environ.get("KIJABI_SEED", "1"), 200) if not is_known(it)]
        with ThreadPoolExecutor(12) as threads:
            verdicts = list(threads.map(compare, drawn))
    print({it: verdicts.count(it) for it in set(verdicts)})
    missed = [case for case, verdict in zip(drawn, verdicts) if verdict == "missed"]
    unusual = [str({key: it for key, it in case.items() if it != PLAIN[key]})[:200] for case in missed]
    assert not missed, "\n".join(unusual)
    assert verdicts.count("same") > len(drawn) / 2


BACKENDS = Path(__file__).with_name("backends")


def start_backend(servers, kind):
    """An application server that reports each request. Returns its port."""
    port = free_port()
    if kind == "node":
        servers.spawn("node", BACKENDS / "report.js", HERE, str(port))
    elif kind == "go":
        program = f"{servers.directory}/report"
        lab.run(
            shutil.which("go") or pytest.skip("needs Go"),
            "build",
            "-o",
            program,
            BACKENDS / "report.go",
            timeout=600,
        )
        servers.spawn(program, f"{HERE}:{port}")
    elif kind == "gunicorn":
        servers.spawn(third_party("bin/gunicorn"), f"--bind={HERE}:{port}", f"--chdir={BACKENDS}", "report")
    else:
        fpm = f"{servers.directory}/fpm"
        pool = f"[global]\nerror_log={fpm}.log\n[www]\nlisten={fpm}\npm=static\npm.max_children=1\n"
        servers.spawn(
            third_party("bin/php-fpm"),
            "-nFR",
            "-denable_post_data_reading=0",
            "-y",
            servers.file("fpm.conf", pool),
        )
        passed = "".join(
            f"fastcgi_param {it.upper()} ${it};"
            for it in ("request_method", "content_length", "server_protocol")
        )
        run_nginx(
            servers,
            "php",
            f"""server {{ listen {HERE}:{port}; location / {{ fastcgi_pass unix:{fpm}; {passed}
            fastcgi_param SCRIPT_FILENAME {BACKENDS}/report.php; }} }}""",
        )
    return port


def received(ports, method, version, header, size):
    """What the backend says that it has got."""
    url = f"https://{HERE}:{ports[1]}" if version == "2" else f"http://{HERE}:{ports[0]}"
    curl = ["curl", "-sfkm20", "--noproxy", "*", f"--http{version}", "-X", method, "-H", header, url]
    curl += ["-HHost: s0.example", "-HSOAPAction: a", "--data-binary", "@-"]
    return subprocess.run(curl, input=random.Random(size).randbytes(size), capture_output=True).stdout


@pytest.mark.parametrize("kind", ["node", "go", "gunicorn", "php-fpm"])
def test_a_backend_receives_what_it_does_from_nginx(kind):
    third_party("bin/nginx")
    with empty_machine(), Servers() as servers:
        lab.run("ip", "address", "add", f"{HERE}/32", "dev", "lo")
        api = servers.enter_context(lab.hollow_cluster(1))
        api.ingressclasses.wait("kijabi")
        endpoints = [(HERE, start_backend(servers, kind))]
        add_ingress(api, "s0", endpoints, timeout=20)
        both = start_nginx(servers, [endpoints], timeout=20), (80, 443)
        eventually(lambda: all(received(it, "POST", "1.1", "A: b", 1) for it in both))
        headers = ["A: b", "Transfer-Encoding: chunked", "Expect: 100-continue"]
        ways = [("1.0", "A: b"), *(("1.1", it) for it in headers), *(("2", it) for it in headers[:2])]
        methods = ["GET", "POST", "PUT", "DELETE", "PROPFIND"]
        different = []
        for method, way, size in itertools.product(methods, ways, [0, 5, 70_000, 3_000_000]):
            theirs, ours = (received(it, method, *way, size) for it in both)
            if digest(random.Random(size).randbytes(size)) not in theirs or theirs != ours:
                different.append((method, way, size, theirs, ours))
        assert not different, "\n".join(map(str, different))
