"""Members that start without a quorum, run short of descriptors, or apply one entry for long."""

import base64
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import eventually
from harness.lab import run
from harness.members import ETCD, KIJABI, cluster, kill, start
from harness.ports import free_port
from harness.wait import TIMEOUT

HTTP2_GREETING = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"


def connect(servers, url):
    return servers.enter_context(socket.create_connection(("127.0.0.1", int(url.split(":")[2])), TIMEOUT))


def status(servers, url, *flags):
    return run("curl", "-so/dev/null", "-m10", "-w%{http_code}", "--cacert", servers.ca, *flags, url)


@pytest.mark.parametrize("tls", [False, True])
def test_probes_are_answered_without_a_quorum_while_grpc_clients_wait(servers, tls):
    alone, other, _ = cluster(servers, 3)
    if tls:
        alone.url = alone.url.replace("http", "https")
        alone.extra = "--cert-file={} --key-file={}".format(*servers.certificate("member")).split()
    alone.start(KIJABI)
    eventually(lambda: status(servers, f"{alone.url}/metrics") == "200")
    client = connect(servers, alone.url)

    def greet():
        context = ssl.create_default_context(cafile=servers.ca)
        context.set_alpn_protocols(["h2"])
        with context.wrap_socket(client, server_hostname="member") if tls else client as stream:
            stream.sendall(HTTP2_GREETING)
            return stream.recv(1)

    with ThreadPoolExecutor() as pool:
        greeted = pool.submit(greet)
        for flags in ([], ["--http1.1"], ["--no-alpn"]):
            codes = [status(servers, f"{alone.url}/{it}", *flags) for it in ("livez", "readyz", "health")]
            assert codes == ["200", "503", "503"]
        assert not greeted.done()
        start(KIJABI, other)
        assert greeted.result()
    assert status(servers, f"{alone.url}/readyz") == "200"


def test_probes_are_answered_while_a_takeover_waits(servers):
    members = cluster(servers, 3)
    start(ETCD, *members)
    kill(*members)
    members[0].start(KIJABI)
    members[0].says("waiting to take over")
    assert [status(servers, f"{members[0].url}/{it}") for it in ("livez", "readyz")] == ["200", "503"]


def test_two_listeners_share_the_descriptors_and_leave_some_for_files(servers):
    (member,) = cluster(servers, 1)
    second, metrics = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    member.extra = [f"--listen-client-urls={member.url},{second}", f"--listen-metrics-urls={metrics}"]
    start(("prlimit", "--nofile=400", *KIJABI, "--snapshot-count=5"), member)
    for url in (member.url, second) * 240:
        connect(servers, url).sendall(HTTP2_GREETING)
    member.says("too many connections")
    written = {str(it): member.put(str(it))["revision"] for it in range(30)}
    member.says("saved snapshot")
    assert member.keys() == written and status(servers, f"{metrics}/readyz") == "200"


@pytest.mark.long
def test_deleting_many_keys_with_one_worker_thread_costs_no_election(servers):
    members = cluster(servers, 3)
    flags = ("--max-txn-ops=1000", "--corrupt-check-time=1s")
    start(("env", "TOKIO_WORKER_THREADS=1", *KIJABI, *flags), *members)
    for batch in range(150):
        keys = (base64.b64encode(b"%d/%d" % (batch, it)).decode() for it in range(1000))
        puts = [{"request_put": {"key": it}} for it in keys]
        eventually(lambda puts=puts: members[0].call("kv/txn", success=puts))
    term = max(it.put("before")["raft_term"] for it in members)
    eventually(lambda: members[0].call("kv/deleterange", key="AA==", range_end="AA=="))
    assert [it.put("after")["raft_term"] for it in members] == [term] * 3
