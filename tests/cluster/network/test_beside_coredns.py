"""Drawn queries to the built-in DNS server and to CoreDNS, with the same upstreams: where it answers, we do."""

import contextlib
import itertools
import json
import os
import random
import socket
import socketserver
import struct
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import eventually, lab, pod
from harness.lab import enter_network
from harness.objects import named
from harness.own_lab import third_party
from harness.ports import free_port
from harness.private_node import NAME, empty_machine
from harness.servers import Servers

pytestmark = pytest.mark.third_party
HERE, SERVICE = "192.0.2.1", "10.96.0.10"
ADDRESS = socket.inet_aton("198.51.100.7")


def record(kind, data, name=b"\xc0\x0c", size=1, ttl=30):
    return name + struct.pack("!HHIH", kind, size, ttl, len(data)) + data


def edns(options=b"", size=1232, ttl=0):
    return record(41, options, b"\0", size, ttl)


def option(code, data):
    return struct.pack("!HH", code, len(data)) + data


def message(number, flags, question, answers=(), extra=(), claimed=0):
    counts = [1, len(answers), 0, len(extra) + claimed]
    return struct.pack("!6H", number, flags, *counts) + b"".join([question, *answers, *extra])


A = record(1, ADDRESS)
# The replies of an upstream server, as changes to a good one.
REPLIES = {
    "good": [{}],
    "silent": [],
    "slow": [{}],
    "losing-the-first": [{}],
    "refusing": [{"flags": 0x8185, "answers": []}],
    "failing": [{"flags": 0x8182, "answers": []}],
    "wrong-number-first": [{"number": 1, "answers": []}, {}],
    "upper-case": [{"question": bytes.upper}],
    "another-class": [{"question": lambda it: it[:-1] + b"\xff"}],
    "no-recursion": [{"flags": 0x8500}],
    "bytes-after-the-end": [{"extra": [b"\0\0\0"], "claimed": -1}],
    "counting-too-many": [{"claimed": 1}],
    "two-opt-records": [{"extra": [edns(), edns()]}],
    "empty-record": [{"extra": [record(16, b"")]}],
    "unknown-record": [{"extra": [record(65400, b"\xc0\xff")]}],
    "odd-caa": [{"extra": [record(257, b"\0\x03a-bvalue")]}],
    "odd-subnet": [{"extra": [edns(option(8, b"\0\0\0\0"))]}],
    "endless-ttl": [{"answers": [record(1, ADDRESS, ttl=0xFFFFFFFF)]}],
    "large": [{"answers": [A] * 200}],
    "truncating": [{"flags": 0x8380, "answers": []}],
}
UPSTREAMS = [[it] for it in REPLIES] + [[it, "good"] for it in ("dead", "silent", "refusing", "slow")]
UPSTREAMS += [["dead", "silent", "good"], ["silent", "silent", "good"]]
# Changes to a query.
CLIENTS = {
    "plain": {},
    "edns": {"extra": [edns()]},
    "small-buffer": {"extra": [edns(size=100)]},
    "dnssec": {"flags": 0x0130, "extra": [edns(size=4096, ttl=0x8000)]},
    "cookie": {"extra": [edns(option(10, b"12345678"))]},
    "unknown-option": {"extra": [edns(option(65001, b"x"))]},
    "subnet": {"extra": [edns(option(8, b"\0\1\x18\0\xc0\0\2"))]},
    "empty-subnet": {"extra": [edns(option(8, b"\0\0\0\0"))]},
    "padded": {"extra": [edns(option(12, bytes(400)))]},
    "no-recursion": {"flags": 0},
    "reserved-bits": {"flags": 0x07C0},
    "bytes-after-the-end": {"extra": [b"\0\0\0"], "claimed": -1},
    "counting-too-many": {"claimed": 1},
}
CHOICES = {
    "source": ["node", "pod"],
    "transport": ["udp", "tcp", "slow-tcp", "pipelined-tcp"],
    "client": [*CLIENTS],
    "label": ["a", "MiXed", "_a", "a b", "\xe9", "a" * 63, "*"],
    "upstream": [*range(len(UPSTREAMS)), "cluster"],
}
PLAIN = {key: choices[0] for key, choices in CHOICES.items()}
NUMBERS = itertools.count(2)


def replies(server, query, is_udp):
    question = query[12 : query.index(0, 12) + 5]
    is_first = question not in server.seen
    server.seen.add(question)
    time.sleep(1.2 if server.fault == "slow" else 0)
    if is_udp and is_first and server.fault == "losing-the-first":
        return
    for changes in [{}] if server.fault == "truncating" and not is_udp else REPLIES[server.fault]:
        good = {"number": int.from_bytes(query[:2]), "flags": 0x8180, "answers": [A]}
        yield message(**good | changes | {"question": changes.get("question", bytes)(question)})


def framed(data):
    return len(data).to_bytes(2) + data


class Udp(socketserver.BaseRequestHandler):
    def handle(self):
        for reply in replies(self.server, self.request[0], True):
            self.request[1].sendto(reply, self.client_address)


class Tcp(socketserver.StreamRequestHandler):
    def handle(self):
        with contextlib.suppress(OSError):
            while size := int.from_bytes(self.rfile.read(2)):
                self.wfile.writelines(map(framed, replies(self.server, self.rfile.read(size), False)))


def upstream(servers, fault):
    address = HERE, free_port()
    kinds = [(socketserver.ThreadingUDPServer, Udp), (socketserver.ThreadingTCPServer, Tcp)]
    for kind, handler in kinds if fault != "dead" else []:
        server = servers.enter_context(kind(address, handler))
        server.fault, server.seen, server.daemon_threads = fault, set(), True
        threading.Thread(target=server.serve_forever, args=[0.1], daemon=True).start()
        servers.callback(server.shutdown)
    return "{}:{}".format(*address)


def answers(server, transport, client, label, upstream):
    """Whether a stub resolver gets the address: it asks twice, and again by TCP after a truncated answer."""
    number = next(NUMBERS)
    name, wanted = f"{label}.n{number}.u{upstream}.example", ADDRESS
    if upstream == "cluster":
        name, wanted = "kubernetes.DEFAULT.svc.cluster.local", socket.inet_aton("10.96.0.1")
    labels = b"".join(bytes([len(it)]) + it.encode("latin-1") for it in name.split("."))
    query = message(
        **{"number": number, "flags": 0x0100, "question": labels + b"\0\0\1\0\1"} | CLIENTS[client]
    )
    for _ in range(2):
        with contextlib.suppress(OSError):
            reply = exchange(server, transport, query)
            if reply and reply[2] & 2:
                reply = exchange(server, "tcp", query)
            if reply[:2] == query[:2] and reply[3] & 15 == 0 and wanted in reply:
                return True
    return False


def exchange(server, transport, query):
    with socket.socket(type=socket.SOCK_DGRAM if transport == "udp" else socket.SOCK_STREAM) as connection:
        connection.settimeout(5)
        connection.connect(server)
        if transport == "udp":
            connection.send(query)
            return connection.recv(65535)
        count = 2 if transport == "pipelined-tcp" else 1
        data = framed(query) * count
        for part in (data[:1], data[1:9], data[9:]):
            connection.sendall(part)
            time.sleep(0.3 if transport == "slow-tcp" else 0)
        with connection.makefile("rb") as stream:
            return [stream.read(int.from_bytes(stream.read(2))) for _ in range(count)][-1]


def cases(seed, count):
    """Each choice alone, then all drawn."""
    draw = random.Random(seed)
    yield from (PLAIN | {key: it} for key, choices in CHOICES.items() for it in choices)
    for _ in range(count):
        yield {key: draw.choice(choices) for key, choices in CHOICES.items()}


def test_where_coredns_answers_we_do():
    program = third_party("bin/coredns")
    with empty_machine() as node, Servers() as servers:
        script = f"ip link add eth0 up type bridge; ip address add {HERE}/24 dev eth0; ip route add default dev eth0"
        lab.run("sh", "-ec", script)
        node.restart()
        node.import_image()
        api, port = node.api.new_namespace(), free_port()
        api.start(pod("client", nodeName=NAME))
        [pods_network] = lab.run(*node.enter, "ls", "/run/netns").split()
        zones = {f"u{n}.example": [upstream(servers, it) for it in all] for n, all in enumerate(UPSTREAMS)}
        api.within("kube-system").configmaps.create(
            named("kube-dns", data={"stubDomains": json.dumps(zones)})
        )
        blocks = [
            f"{zone}:{port} {{\nforward . {' '.join(all)}\ncache 30\n}}\n" for zone, all in zones.items()
        ]
        blocks += [f"cluster.local:{port} {{\nkubernetes {{\nkubeconfig {api.kubeconfig}\n}}\n}}\n"]
        servers.spawn(program, "-quiet", "-conf", servers.file("Corefile", "".join(blocks)))
        mounts = node.enter[1].removeprefix("--mount=").removesuffix("/ns/mnt")
        places = {"node": "/proc/thread-self/ns/net", "pod": f"{mounts}/root/run/netns/{pods_network}"}
        places = {name: servers.enter_context(open(path)) for name, path in places.items()}

        def compare(case):
            query = dict(case)
            enter_network(places[query.pop("source")])
            if not answers((HERE, port), **query):
                return "unanswered"
            if answers((SERVICE, 53), **query):
                return "same"
            # CoreDNS asks a random upstream, so it may have been lucky.
            return "missed" if all(answers((HERE, port), **query) for _ in range(10)) else "unanswered"

        for warm in (PLAIN, PLAIN | {"upstream": "cluster"}):
            eventually(lambda: compare(warm) == "same")
        drawn = list(cases(os.environ.get("KIJABI_SEED", "1"), 400))
        with ThreadPoolExecutor(24) as threads:
            verdicts = list(threads.map(compare, drawn))
    print({it: verdicts.count(it) for it in set(verdicts)})
    missed = [case for case, verdict in zip(drawn, verdicts) if verdict == "missed"]
    names = dict(enumerate(UPSTREAMS))
    assert not missed, "\n".join(f"{case} {names.get(case['upstream'])}" for case in missed)
    assert verdicts.count("same") > len(drawn) / 2
