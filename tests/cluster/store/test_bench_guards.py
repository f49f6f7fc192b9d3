"""Single loads of `kijabi bench` leave a store that has other users as they found it."""

import json
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from harness import eventually
from harness.lab import run
from harness.members import ETCD, KIJABI, attempt, cluster, start

BENCH = ["kijabi", "bench", "--clients=4", "--conns=2", "--warm-up=0s"]
THEIRS = ["00000007", "/registry/resource0/namespace0/object000000"]


def contents():
    return run("etcdctl", "get", "", "--prefix", "--hex"), run("etcdctl", "lease", "list")


@pytest.fixture(params=[KIJABI, ETCD], ids=["kijabi", "etcd"])
def member(request, servers, monkeypatch):
    [member] = cluster(servers, 1)
    member.extra = [f"--quota-backend-bytes={16 << 20}"]
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", member.url)
    monkeypatch.setenv("ETCDCTL_COMMAND_TIMEOUT", "60s")
    monkeypatch.setenv("ETCDCTL_DIAL_TIMEOUT", "60s")
    start(request.param, member)
    for key in THEIRS:
        run("etcdctl", "put", key, "theirs")
    run("etcdctl", "lease", "grant", "3600")
    return member


def test_keys_and_leases_are_removed_also_after_ctrl_c(member):
    before = contents()
    for load in ("put", "range", "kubernetes", "lease-grant", "lease-keep-alive"):
        code, said = attempt(*BENCH, *load.split(), "--keys=8", "--rate=200", "--duration=200ms")
        assert code == 0 and member.url in said and "errors" not in said, said
        assert contents() == before, load
    with subprocess.Popen([*BENCH, "put", "--rate=50", "--duration=2m"]) as load:
        eventually(lambda: contents() != before)
        load.send_signal(signal.SIGINT)
    assert (load.returncode, contents()) == (1, before)


def test_a_range_of_existing_keys_writes_nothing(member):
    command = [*BENCH, "range", "--filled", "--read=all", "--rate=50", "--duration=200ms", "--json"]
    revision = member.call("kv/range", key="AA==")["header"]["revision"]
    report = json.loads(run(*command))
    assert report["operations"] > 0 and report["errors"] == 0
    assert member.call("kv/range", key="AA==")["header"]["revision"] == revision
    run("etcdctl", "del", THEIRS[0])
    code, said = attempt(*command)
    assert code == 1 and "no keys that are numbers" in said, said


def test_the_quota_is_not_filled(member):
    before = contents()
    command = [*BENCH, "put", "--val-size=50000", "--duration=5m", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "half of its quota (16 MiB)" in done.stderr and json.loads(done.stdout)["seconds"] < 300
    for load in ("kubernetes", "range --keys=1000000"):
        code, said = attempt(*BENCH, *load.split())
        assert code == 1 and "half of its quota" in said, said
    assert contents() == before and not run("etcdctl", "alarm", "list").strip()
    run("etcdctl", "put", "after", "fine")


@pytest.mark.parametrize("program", [KIJABI, ETCD], ids=["kijabi", "etcd"])
def test_syncs_and_the_quota_are_read_over_tls(servers, program):
    [member] = cluster(servers, 1)
    member.url = member.url.replace("http", "https")
    member.start(program, "--auto-tls")
    member.says("ready to serve")
    tls = [f"--endpoints={member.url}", "--insecure-skip-tls-verify"]
    command = ["kijabi", "bench", "put", "--clients=1", "--conns=1", "--warm-up=0s", "--duration=2s", *tls]
    done = subprocess.run([*command, "--json"], capture_output=True, text=True, check=True)
    assert 0.5 < json.loads(done.stdout)["fsyncs_per_operation"] < 4 and "quota" not in done.stderr, done


def test_a_figure_that_cannot_be_read_is_absent():
    class WithoutMetrics(grpc.GenericRpcHandler):
        def service(self, details):
            return grpc.unary_unary_rpc_method_handler(lambda *_: b"")

    server = grpc.server(ThreadPoolExecutor(4), [WithoutMetrics()])
    url = f"http://127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    # Linux has no process ID above 2**22.
    command = [*BENCH, "put", "--duration=500ms", f"--endpoints={url}", f"--server-pid={2**23}"]
    try:
        table, report = run(*command), json.loads(run(*command, "--json"))
    finally:
        server.stop(0).wait()
    assert "operations" in table and "fsyncs" not in table and "server" not in table, table
    assert not report.keys() & {"server_cpu_us", "fsyncs_per_operation", "written_per_operation"}
    assert report["usage"].keys() == {"client_cpu_s", "others_cpu_s"}


def test_the_suite_fails_if_no_put_finishes_in_time(tmp_path):
    class Starved(grpc.GenericRpcHandler):
        def service(self, details):
            delay = 0.6 if details.method.endswith("/Put") else 0
            return grpc.unary_unary_rpc_method_handler(lambda *_: time.sleep(delay) or b"")

    server = grpc.server(ThreadPoolExecutor(4), [Starved()])
    url = f"http://127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    try:
        code, said = attempt(
            "kijabi", "bench", "suite", "--each=100ms", "--endpoints", url, f"--out={tmp_path}"
        )
    finally:
        server.stop(0).wait()
    assert code == 1 and "nothing of `put --clients=1 --conns=1` finished" in said, said
