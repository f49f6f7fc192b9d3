"""Settings and surroundings in which etcd is commonly deployed."""

import socketserver
import struct
import threading
from pathlib import Path

import pytest

from harness import eventually
from harness.lab import run
from harness.members import KIJABI, Member, attempt, cluster, kill, start
from harness.ports import free_port


def with_names(servers, hosts, name_server=None):
    """The store in a mount namespace with these names and no others."""
    files = {
        "hosts": hosts,
        "resolv.conf": f"nameserver {name_server or '127.0.0.1'}\n",
        "nsswitch.conf": f"hosts: files {'dns' if name_server else ''}\n",
    }
    mounts = "".join(f"mount --bind {servers.file(name, text)} /etc/{name};" for name, text in files.items())
    return ("unshare", "--mount", "sh", "-ec", mounts + 'exec "$@"', "sh", *KIJABI)


def name_server(servers, names):
    """Answers every query with these PTR records, and returns its address."""

    def answer(query, limit):
        question, records = query[12 : query.index(0, 12) + 5], b""
        for name in names:
            data = b"".join(bytes([len(it)]) + it.encode() for it in name.split(".")) + b"\0"
            records += struct.pack("!HHHIH", 0xC00C, 12, 1, 0, len(data)) + data
        if len(records) > limit:
            return query[:2] + struct.pack("!5H", 0x8380, 1, 0, 0, 0) + question
        return query[:2] + struct.pack("!5H", 0x8180, 1, len(names), 0, 0) + question + records

    class Udp(socketserver.DatagramRequestHandler):
        def handle(self):
            self.wfile.write(answer(self.packet, 450))

    class Tcp(socketserver.StreamRequestHandler):
        def handle(self):
            reply = answer(self.rfile.read(int.from_bytes(self.rfile.read(2))), 60_000)
            self.wfile.write(len(reply).to_bytes(2) + reply)
            self.rfile.read()

    # resolv.conf cannot name a port, so the address is what no other test has.
    address = "127.53.{}.{}".format(*divmod(free_port(), 256))
    for kind, handler in ((socketserver.UDPServer, Udp), (socketserver.TCPServer, Tcp)):
        server = servers.enter_context(kind((address, 53), handler))
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        servers.callback(server.shutdown)
    return address


@pytest.mark.skipif(not Path("/proc/net/if_inet6").exists(), reason="the kernel has no IPv6")
def test_the_unspecified_address_takes_both_families(servers):
    [member] = cluster(servers, 1)
    ports = {kind: free_port() for kind in ("client", "peer", "metrics")}
    member.url = f"http://127.0.0.1:{ports['client']}"
    member.extra = [f"--listen-{kind}-urls=http://0.0.0.0:{port}" for kind, port in ports.items()]
    start(KIJABI, member)
    for host in ("127.0.0.1", "[::1]"):
        for kind, port in ports.items():
            assert member.http.get(f"http://{host}:{port}/{kind if kind == 'metrics' else 'version'}").ok


@pytest.mark.parametrize("mode", ["777", "2775"])
def test_the_root_of_a_volume_is_a_data_directory(servers, mode):
    [member] = cluster(servers, 1)
    run("mkdir", "-m", mode, member.directory)
    start(KIJABI, member)
    member.put("kept")
    assert "may be written by others" in member.log.read_text()
    assert not [it for it in member.directory.iterdir() if it.stat().st_mode & 0o077]
    kill(member)
    run("chmod", "-R", "g+rw", member.directory)  # as the kubelet does for fsGroup
    start(KIJABI, member)
    assert list(member.keys()) == ["kept"]


def test_the_value_of_an_unknown_variable_is_not_logged(servers):
    [member] = cluster(servers, 1)
    start(("env", "ETCD_ROOT_PASSWORD=hunter2", *KIJABI, "--log-level=debug"), member)
    said = member.log.read_text()
    assert "ETCD_ROOT_PASSWORD" in said and "hunter2" not in said


def test_peer_urls_are_compared_after_resolving(servers):
    first, second = Member(servers, "first"), Member(servers, "second")
    second.cluster = f"{first.cluster},{second.cluster.replace('127.0.0.1', 'second.test')}"
    first.cluster = first.cluster.replace("127.0.0.1", "first.test")
    code, said = attempt(*with_names(servers, "127.0.0.2 first.test\n"), *first.flags())
    assert code != 0 and "but missing from --initial-advertise-peer-urls" in said, said

    program = with_names(servers, "")
    first.start(program)
    eventually(lambda: "failed to resolve" in first.log.read_text())
    servers.file("hosts", "127.0.0.1 first.test second.test\n")
    first.put("key")
    added = eventually(lambda: first.call("cluster/member/add", peerURLs=[second.peer]))
    second.start(program, "--initial-cluster-state=existing")
    assert second.put("key")["member_id"] == int(added["member"]["ID"])


@pytest.mark.parametrize("source", ["hosts", "udp", "tcp"])
def test_a_wildcard_certificate_may_match_any_name_of_a_peer(servers, source):
    names = [f"pod.service-{it}.test" for it in range(30 if source == "tcp" else 1)] + ["pod.etcd.test"]
    [member] = cluster(servers, 1)
    member.peer, member.cluster = (it.replace("http", "https") for it in (member.peer, member.cluster))
    member.extra = [f"--peer-cert-file={servers.cert}", f"--peer-key-file={servers.key}"]
    member.extra += [f"--peer-trusted-ca-file={servers.ca}", "--peer-client-cert-auth"]
    hosts = f"127.0.0.9 {' '.join(names)} # pod.other.test\n" if source == "hosts" else ""
    start(with_names(servers, hosts, name_server(servers, [] if hosts else names)), member)
    for wildcard, is_admitted in (("*.etcd.test", True), ("*.other.test", False)):
        cert, key = servers.certificate(wildcard)
        curl = ["curl", "-fsS", "--noproxy", "*", "--interface", "127.0.0.9", "--cacert", servers.ca]
        code, said = attempt(*curl, "--cert", cert, "--key", key, f"{member.peer}/version")
        assert (code == 0) == is_admitted, said
