"""Settings and surroundings in which etcd is commonly deployed."""

import os
import shutil
import socketserver
import struct
import subprocess
import threading
from pathlib import Path

import pytest

from harness import eventually
from harness.lab import run
from harness.members import ETCD, KIJABI, Member, attempt, cluster, kill, start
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
    """Answers every query with these PTR records, or SRV records for `host:port`, and returns its address."""

    def answer(query, limit):
        question, records = query[12 : query.index(0, 12) + 5], b""
        for name, _, port in (it.partition(":") for it in names):
            data = b"".join(bytes([len(it)]) + it.encode() for it in name.split(".")) + b"\0"
            if port and b"\x15_etcd-server-ssl-blue\x04_tcp\x04test\0" not in question:
                return query[:2] + struct.pack("!5H", 0x8183, 1, 0, 0, 0) + question
            data = struct.pack("!3H", 0, 0, int(port)) + data if port else data
            records += struct.pack("!HHHIH", 0xC00C, 33 if port else 12, 1, 0, len(data)) + data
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
    ports["gateway"] = free_port()
    gateway = [f"--listen-addr=0.0.0.0:{ports['gateway']}", f"--endpoints={member.url}"]
    servers.spawn(*KIJABI, "gateway", "start", *gateway)
    eventually(lambda: member.http.get(f"http://127.0.0.1:{ports['gateway']}/version"))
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


def test_srv_records_give_the_cluster_that_they_give_etcd(servers):
    members, found = cluster(servers, 3), []
    records = [it.peer.replace("http://127.0.0.1", f"{it.name}.test") for it in members]
    hosts = "127.0.0.1 localhost m0.test m1.test m2.test\n"
    inside = with_names(servers, hosts, name_server(servers, records))[: -len(KIJABI)]
    for member in members:
        cert, key = servers.certificate(f"{member.name}.test")
        member.peer, member.cluster = member.peer.replace("http", "https"), ""
        member.extra = ["--discovery-srv=test", "--discovery-srv-name=blue", f"--peer-cert-file={cert}"]
        member.extra += [f"--peer-key-file={key}", f"--peer-trusted-ca-file={servers.ca}"]
    for program in (ETCD, KIJABI):
        for member in members:
            shutil.rmtree(member.directory, ignore_errors=True)
        start((*inside, *program), *members)
        cluster_id = members[0].put("key")["cluster_id"]
        found.append((cluster_id, members[0].call("cluster/member/list")["members"]))
        kill(*members)
    assert found[0] == found[1]
    records.clear()
    start((*inside, *KIJABI), *members)
    assert list(members[2].keys()) == ["key"]


def test_a_discovery_service_matters_only_to_a_new_member(servers):
    [member] = cluster(servers, 1)
    program = (*KIJABI, f"--discovery={member.url}/token")
    assert attempt(*program, *member.flags())[0] == 2
    start(KIJABI, member)
    kill(member)
    start(program, member)
    member.says("a member with data needs none")


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 3])
def test_a_request_of_nearly_100_mib_survives_a_crash(servers, size):
    members, value = cluster(servers, size), os.urandom(99 << 20)
    program = (*KIJABI, "--max-request-bytes=104857600", "--election-timeout=10000")
    kv = ["kijabi", "kv", "--command-timeout=2m", "--endpoints"]
    start(program, *members)
    subprocess.run([*kv, members[0].url, "put", "large"], input=value, check=True)
    kill(*members)
    for member in members:
        member.start(program)
    for member in members:
        member.says("ready to serve")
        is_same = subprocess.check_output([*kv, member.url, "get", "large", "--print-value-only"]) == value
        assert is_same


def test_a_restart_logs_what_bitnamis_script_waits_for(servers):
    """The script stops the member at the first of these, and keeps its data only after `welcome`."""
    welcome, removed = (
        "established TCP streaming connection with remote peer",
        "permanently removed from the cluster",
    )
    foreign, fatal = '"error":"cluster ID mismatch"', '"level":"fatal"'
    member, *others = members = cluster(servers, 3)

    def restart(*flags):
        kill(member)
        member.start(KIJABI, *flags)
        return eventually(
            lambda: [it for it in (welcome, removed, foreign, fatal) if it in member.log.read_text()]
        )

    start((*KIJABI, "--strict-reconfig-check=false"), *members)
    own = member.put("key")["member_id"]
    assert restart() == [welcome]
    assert restart(f"--listen-peer-urls={others[0].peer}") == [fatal]
    others[0].put("key")
    others[0].call("cluster/member/remove", ID=own)
    assert restart() == [removed]
    assert restart(f"--data-dir={member.directory}.other", "--initial-cluster-token=other") == [foreign]


def test_the_series_that_are_new_in_etcd_3_7_count(servers):
    [member] = cluster(servers, 1)
    start((*KIJABI, "--watch-progress-notify-interval=100ms"), member)
    member.put("key")
    assert not member.http.post(f"{member.url}/v3/lease/revoke", json={"ID": 1}).ok
    servers.spawn("kijabi", "kv", "--endpoints", member.url, "watch", "key", "--rev=1")
    series = [
        'etcd_server_request_duration_seconds_count{success="true",type="Put"}',
        'etcd_server_request_duration_seconds_count{success="false",type="LeaseRevoke"}',
    ]
    for it in (
        "watch_stream_duration",
        "watch_stream_duration_per_event",
        "control_stream_duration",
        "progress_duration",
    ):
        series.append(f"etcd_debugging_server_watch_send_loop_{it}_seconds_count")

    def count(name):
        return int(member.http.get(f"{member.url}/metrics").text.split(name)[1].split()[0])

    eventually(lambda: all(map(count, series)))


def test_history_is_compacted_near_the_quota_and_not_before(servers):
    [member] = cluster(servers, 1)
    start((*KIJABI, "--quota-backend-bytes=100000", "--compact-near-quota"), member)

    def write(times):
        for _ in range(times):
            eventually(lambda: member.call("kv/put", key="aw==", value="dnZ2" * 1_000))

    write(20)
    assert member.call("kv/range", key="aw==", revision=2)["kvs"]
    write(8)
    member.says("near its quota")
    assert member.call("kv/range", key="aw==", revision=25)["kvs"]
    write(40)
    with pytest.raises(AssertionError, match="compacted"):
        member.call("kv/range", key="aw==", revision=25)
