"""`kijabi kv du` and `kv top`, and the log of denied requests."""

import http.client
import json
import random
import signal
import subprocess
import threading
from contextlib import contextmanager

import pytest

from harness import eventually
from harness.lab import run
from harness.members import ETCD, KIJABI, attempt, cluster, start
from store.archives import encoded, put

both = pytest.mark.parametrize("program", [KIJABI, ETCD], ids=["kijabi", "etcd"])
ODD = b"/\x1b[2J\n\xff/k"


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    monkeypatch.setenv("ETCDCTL_COMMAND_TIMEOUT", "60s")
    monkeypatch.setenv("ETCDCTL_DIAL_TIMEOUT", "60s")


@pytest.fixture
def program():
    return KIJABI


@pytest.fixture
def member(servers, program, monkeypatch):
    [member] = cluster(servers, 1)
    start(program, member)
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", member.url)
    return member


def kv(*words):
    return json.loads(run("kijabi", "kv", "-o", "json", *words))


def by_prefix(rows):
    return {it["prefix_text"]: it for it in rows}


def ask(member, address, path, token=None, **body):
    link = http.client.HTTPConnection(
        member.url.removeprefix("http://"), timeout=60, source_address=(address, 0)
    )
    link.request("POST", f"/v3/{path}", json.dumps(body), {"Authorization": token} if token else {})
    answer = json.load(link.getresponse())
    link.close()
    return answer


@contextmanager
def repeating(*calls):
    done = threading.Event()

    def repeat():
        while not done.is_set():
            for call in calls:
                call()

    (thread := threading.Thread(target=repeat)).start()
    try:
        yield
    finally:
        done.set()
        thread.join()


@both
def test_du_counts_keys_and_bytes(member, program):
    rng, lease, lengths = random.Random(1), member.call("lease/grant", TTL=600)["ID"], {}
    for batch in range(50):
        pairs = {
            f"/app/{'ab'[number % 2]}/{batch}-{number}": rng.choice([0, 1, 127, 128]) for number in range(100)
        }
        puts = [
            {"key": encoded(key), "value": encoded("v" * size), "lease": rng.choice([0, lease])}
            for key, size in pairs.items()
        ]
        member.call("kv/txn", success=[{"request_put": it} for it in puts])
        lengths |= pairs
    for _ in range(3):
        put(member, "/large/k", "secret" * 200_000)
    put(member, ODD)
    put(member, "/gone/k", "v" * 1000)
    revision = int(member.call("kv/deleterange", key=encoded("/gone/k"))["header"]["revision"])

    report = kv("du")
    rows = by_prefix(report["prefixes"])
    for prefix in ("/app/a/", "/app/b/"):
        own = [len(key) + size for key, size in lengths.items() if key.startswith(prefix)]
        assert (rows[prefix]["keys"], rows[prefix]["bytes"]) == (len(own), sum(own))
    assert next(iter(rows)) == "/large/" and (report["total"]["keys"], report["revision"]) == (5002, revision)
    assert kv("du", "--depth=1", "--limit=1")["others"]["keys"] == 5001
    assert list(by_prefix(kv("du", "/large/")["prefixes"])) == ["/large/k"]
    code, said = attempt("kijabi", "kv", "du")
    assert code == 0 and r"/\u001b[2J\n\xff/" in said and "secret" not in said, said
    if program == ETCD:
        assert rows["/large/"]["old_bytes"] is None and "not counted" in said
        return
    assert rows["/large/"]["old_revisions"] == 2 and 2_400_000 < rows["/large/"]["old_bytes"] < 2_400_100
    assert (rows["/gone/"]["keys"], rows["/gone/"]["old_revisions"]) == (0, 2)
    member.call("kv/compaction", revision=put(member, "last"), physical=True)
    assert kv("du")["total"]["old_bytes"] == 0


def test_top_names_clients_and_prefixes_on_all_members(servers):
    members = cluster(servers, 3)
    start(KIJABI, *members)
    first, second, third = members
    put(first, "/busy/key", "secret")
    watch = ["kijabi", "kv", "watch", "/written/", "--prefix", f"--endpoints={third.url}"]
    servers.spawn(*watch, stdout=subprocess.DEVNULL)
    everyone = "--endpoints=" + ",".join(it.url for it in [*members, first])
    with repeating(
        *[lambda: ask(first, "127.0.0.77", "kv/range", key=encoded("/busy/key"))] * 4,
        lambda: ask(second, "127.0.0.78", "kv/put", key=encoded("/written/k"), value=encoded("secret")),
        lambda: ask(second, "127.0.0.79", "kv/put", key=encoded(ODD), lease=1),
        lambda: ask(second, "127.0.0.80", "lease/revoke", ID=1),
    ):

        def complete():
            sample = kv("top", "-n1", everyone)
            clients, prefixes = {it["address"]: it for it in sample["clients"]}, by_prefix(sample["prefixes"])
            assert clients["127.0.0.80"]["calls"] > 2 and prefixes["/written/"]["watches"] == 1
            return sample, clients, prefixes

        sample, clients, prefixes = eventually(complete)
        text = run("kijabi", "kv", "top", "-n1", f"--endpoints={second.url}")
        assert {it["address"] for it in kv("top", "/busy/", "-n1", everyone)["clients"]} <= {"127.0.0.77"}
    reader, writer = clients["127.0.0.77"], clients["127.0.0.78"]
    assert sample["notes"] == [] and sample["clients"][0] == reader and reader["prefix_text"] == "/busy/"
    assert reader["writes"] == reader["refusals"] == 0 and reader["calls"] == prefixes["/busy/"]["calls"]
    assert writer["writes"] == writer["calls"] > 0 and writer["received_bytes"] == 20 * writer["calls"]
    assert (
        clients["127.0.0.79"]["refusals"] == clients["127.0.0.79"]["calls"]
        and clients["127.0.0.80"]["refusals"]
    )
    assert clients["127.0.0.1"]["watches"] == 1 and clients["127.0.0.1"]["sent_bytes"] > 0
    assert "1 of 3 members" in text and "\x1b" not in text and "secret" not in text + json.dumps(sample), text


@pytest.mark.parametrize("program", [ETCD])
def test_top_on_etcd_shows_writes_and_says_so(member):
    with repeating(lambda: put(member, "/written/k", "secret")):
        sample = eventually(lambda: (it := kv("top", "-n1", "--interval=500ms"))["prefixes"] and it)
        text = run("kijabi", "kv", "top", "-n2", "--interval=500ms")
    [row] = sample["prefixes"]
    assert (sample["source"], sample["clients"], row["prefix_text"]) == ("watch", None, "/written/")
    assert row["received_bytes"] == 16 * row["writes"] and text.count("what a watch can tell") == 2


@pytest.mark.parametrize("program", [ETCD], ids=["etcd"])
def test_top_does_not_take_a_frozen_etcd_for_an_idle_one(servers, member):
    command = ("kijabi", "kv", "top", "-o", "json", "--interval=200ms", "-n30")
    top = servers.spawn(*command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    assert top.stdout.readline()
    member.process.send_signal(signal.SIGSTOP)
    servers.callback(member.process.send_signal, signal.SIGCONT)
    assert top.wait(60) == 1


def enable_logins():
    for words in (
        "user add root:pw",
        "user grant-role root root",
        "user add ann:pw",
        "role add reader",
        "role grant-permission reader read / --from-key",
        "user grant-role ann reader",
        "auth enable",
    ):
        run("etcdctl", *words.split())


@both
def test_both_need_the_role_root(member):
    enable_logins()
    for words in (["du", "/"], ["top", "/", "-n1", "--interval=100ms"]):
        assert attempt("kijabi", "kv", *words, "--user=root:pw")[0] == 0
        for login, why in (([], "user name is empty"), (["--user=ann:pw"], "permission denied")):
            code, said = attempt("kijabi", "kv", *words, *login)
            assert code == 1 and (why in said or "role root" in said), said


def test_denied_requests_are_logged_with_their_client_at_a_bounded_rate(member):
    enable_logins()
    token = ask(member, "127.0.0.1", "auth/authenticate", name="ann", password="pw")["token"]
    ask(member, "127.0.0.70", "auth/authenticate", name="ann", password="wrong")
    ask(member, "127.0.0.71", "kv/put", token, key=encoded("/k\n"), value=encoded("secret"))
    ask(member, "127.0.0.72", "lease/grant", "outdated.1", TTL=9)
    attempt("kijabi", "kv", "watch", "!", "--user=ann:pw")
    for _ in range(100):
        ask(member, "127.0.0.73", "kv/range", "outdated.1", key=encoded("/k"))

    def lines(address):
        found = [json.loads(it) for it in member.log.read_text().splitlines() if "request denied" in it]
        return [it for it in found if it["remote"].startswith(f"{address}:")]

    assert "authentication failed" in lines("127.0.0.70")[0]["error"]
    [write], [watch] = lines("127.0.0.71"), lines("127.0.0.1")
    assert (write["user"], write["request content"]) == ("ann", r'key:"/k\n"')
    assert (watch["user"], watch["error"]) == ("ann", "etcdserver: permission denied")
    assert "token" in lines("127.0.0.72")[0]["error"] and 29 <= len(lines("127.0.0.73")) <= 35
    assert "secret" not in member.log.read_text() and "outdated" not in member.log.read_text()
    with repeating(lambda: ask(member, "127.0.0.74", "kv/range", token, key=encoded("/k"))):
        eventually(lambda: kv("top", "/", "-n1", "--user=root:pw")["clients"][0]["user"] == "ann")
