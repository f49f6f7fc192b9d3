"""`kijabi kv` beside etcdctl."""

import json
import os
import pty
import subprocess

import pytest

from harness import eventually
from harness.lab import run
from harness.members import ETCD, KIJABI, attempt, cluster, kill, start
from harness.ports import free_port

KV = ("kijabi", "kv")


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    monkeypatch.setenv("ETCDCTL_COMMAND_TIMEOUT", "60s")
    monkeypatch.setenv("ETCDCTL_DIAL_TIMEOUT", "60s")


@pytest.mark.parametrize("program", [KIJABI, ETCD], ids=["kijabi", "etcd"])
def test_it_prints_what_etcdctl_prints(servers, program, monkeypatch):
    [member] = cluster(servers, 1)
    start(program, member)
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", member.url.removeprefix("http://"))
    for key, value in (("a/1", "-1"), ("a/2", "둘"), ("a0", ""), ("a/1", "two\nlines")):
        assert run(*KV, "put", key, value) == "OK\n"
    for words in ("a/1", "none", "a/ --prefix", "a/2 b", "a/1 --rev=2", " --prefix --limit=2"):
        get = ["get", *words.split(" ")]
        assert run(*KV, *get) == run("etcdctl", *get)
        assert json.loads(run(*KV, *get, "-o", "json")) == json.loads(run("etcdctl", *get, "-w", "json"))
    assert run(*KV, "del", "a/", "--prefix") == "2\n"
    assert run(*KV, "get", "", "--prefix", "--keys-only") == "a0\n"
    [status] = json.loads(run(*KV, "-w", "json", "status"))
    assert status["Status"]["leader"] == member.put("key")["member_id"]
    for words, why in {
        "get ": "key is not provided",
        "get a --rev=99": "future revision",
        "put a b --lease=ab": "lease not found",
        "get a --user=ann": "name:password",
        "get a --cacert=/none": "/none",
        f"status --endpoints={member.url},127.0.0.1:{free_port()}": "refused",
    }.items():
        code, said = attempt(*KV, *words.split(" "))
        assert code == 1 and why in said.splitlines()[-1], said


def test_values_are_exact_in_a_pipe_and_harmless_on_a_terminal(servers):
    [member] = cluster(servers, 1)
    member.url = member.url.replace("http", "https")
    member.start(KIJABI, "--auto-tls")
    member.says("ready to serve")
    assert "certificate" in attempt(*KV, "--endpoints", member.url, "status")[1]
    kv = [*KV, "--endpoints", member.url, "--insecure-skip-tls-verify"]
    value = "\x1b[2J\r\0\x9b\u202e한".encode() + b"\xff"
    subprocess.run([*kv, "put", b"\xff"], input=value, check=True)
    assert subprocess.check_output([*kv, "get", b"\xff", "--print-value-only"]) == value
    screen, terminal = (servers.enter_context(os.fdopen(it, "r+b", 0)) for it in pty.openpty())
    subprocess.run([*kv, "get", b"\xff", "--prefix"], stdout=terminal, check=True)
    shown = [screen.readline().decode().strip() for _ in range(2)]
    assert shown == [r"\xff", r"\u001b[2J\u000d\u0000\u009b\u202e한\xff"]


def test_a_watch_goes_on_from_etcd_through_the_loss_of_each_member(servers):
    members, printed = cluster(servers, 3), servers.directory / "printed"
    start(ETCD, *members)
    watch = [*KV, "--endpoints", ",".join(it.url for it in members), "watch", "", "--prefix", "--rev=1"]
    servers.spawn(*watch, "-o", "json", stdout=servers.enter_context(printed.open("w")))

    def write(member):
        last = member.put("key")["revision"]
        eventually(lambda: f'"mod_revision":{last}' in printed.read_text())
        return last

    write(members[0])
    kill(*members)
    start(KIJABI, *members)
    for number, member in enumerate(members):
        kill(member)
        last = write(members[number - 1])
        start(KIJABI, member)
    events = [it for line in printed.read_text().splitlines() for it in json.loads(line)["Events"]]
    assert [it["kv"]["mod_revision"] for it in events] == list(range(2, last + 1))
    members[0].call("kv/compaction", revision=last)
    for member in members:
        member.keys()
    code, said = attempt(*watch)
    assert code == 1 and "has been compacted" in said, said
