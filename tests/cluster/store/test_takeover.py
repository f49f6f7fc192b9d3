"""Moving from etcd as docs/guides/from-etcd.md says. KIJABI_TEST_ETCD names another etcd than Debian's."""

import base64
import contextlib
import random
import shutil
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests

from harness import eventually
from harness.lab import PROGRAMS, run
from harness.members import ETCD, KIJABI, Member, attempt, cluster, kill, start
from harness.pages import inline
from harness.takeover import PAGE, checksums, dry_run, go_back, leads, refusal


def restore(member, file, *flags):
    shutil.rmtree(member.directory)
    run(shutil.which("etcdutl") or "etcdctl", "snapshot", "restore", file, *member.identity(), *flags)


def roster(member):
    member.keys()
    return sorted(member.call("cluster/member/list")["members"], key=lambda it: it["ID"])


def copy(directory):
    run("cp", "-a", "--sparse=always", directory, f"{directory}.copy")
    return f"{directory}.copy"


def test_members_whose_logs_differ_move_without_losing_a_write(servers):
    members = cluster(servers, 3)
    for member in members:
        member.peer, member.cluster = (it.replace("http", "https") for it in (member.peer, member.cluster))
        member.extra = [f"--peer-cert-file={servers.cert}", f"--peer-key-file={servers.key}"]
        member.extra += [f"--peer-trusted-ca-file={servers.ca}", "--peer-client-cert-auth"]
    start(ETCD, *members)
    written = {"first": members[0].put("first")["revision"]}
    code, said = dry_run(members[0])
    assert code == 0 and said.count("runs etcd") == 2, said
    # A leader without followers appends entries that are never committed.
    [stale] = eventually(lambda: [it for it in members if leads(it)])
    early, late = (it for it in members if it is not stale)
    kill(early, late)
    for _ in range(20):
        with contextlib.suppress(requests.Timeout, AssertionError):
            stale.call("kv/put", timeout=0.03, key="bmV2ZXI=")
    kill(stale)
    start(ETCD, early, late)
    lease = eventually(lambda: early.call("lease/grant", TTL=600))["ID"]
    last, listed = early.put("last"), roster(early)
    written["last"] = last["revision"]
    assert "does not answer" in dry_run(early)[1]
    assert "etcd still runs" in attempt(*KIJABI, *early.flags())[1]
    stale.start(KIJABI)
    stale.says(inline(PAGE, "still runs"))
    kill(early, late)
    stale.says(inline(PAGE, "too few"))
    files = [checksums(it.directory / "member") for it in members]
    assert "is ahead" in attempt("kijabi", "import", stale.directory, *late.identity())[1]

    start(KIJABI, early)
    moved = written | {"moved": stale.put("moved")["revision"]}
    start(KIJABI, late)
    assert roster(late) == listed
    kill(*members)
    start(KIJABI, stale, late)
    assert stale.keys() == late.keys() == moved
    now = late.put("key")
    assert now["cluster_id"] == last["cluster_id"] and now["raft_term"] > last["raft_term"]
    assert int(eventually(lambda: late.call("lease/timetolive", ID=lease))["TTL"]) > 0

    go_back(early)
    assert "has run in that cluster" in refusal(early)
    kill(stale, late)
    go_back(*members)
    assert [checksums(it.directory / "member") for it in members] == files
    start(ETCD, *members)
    assert stale.keys() == written


def test_wrong_and_damaged_directories_are_named(servers):
    odd, *sound = members = cluster(servers, 3)
    for member in sound:
        member.extra = [f"--wal-dir={member.directory}.wal", "--snapshot-count=5"]
    start(ETCD, *members)
    odd.put("in-all-logs")
    before = odd.keys()
    kill(odd)
    sound[0].put("in-two-logs")
    written = sound[0].keys()
    kill(*sound)

    saved = copy(odd.directory)
    with next(odd.directory.rglob("*.wal")).open("r+b") as log:
        log.seek(log.read(1 << 20).index(odd.peer.encode()))
        log.write(b"!")
    assert "wrong checksum" in refusal(odd) and "wrong checksum" in dry_run(odd)[1]
    shutil.rmtree(odd.directory)
    odd.start(ETCD, "--initial-cluster-token=another")
    eventually(lambda: dry_run(odd)[1].count("does not answer") == 2)
    kill(odd)
    odd.start(KIJABI)
    odd.says(inline(PAGE, "too few"))
    for member in sound:
        member.start(KIJABI)
    for member in members:
        member.says(inline(PAGE, "has data of"))
        assert (member.directory / "member/snap/db").exists()
    kill(odd)
    assert [it.keys() for it in sound] == [written] * 2
    shutil.rmtree(odd.directory)
    odd.start(KIJABI, "--initial-cluster-state=existing")
    assert odd.keys() == written

    kill(*members)
    odd.directory = saved
    odd.start(KIJABI, "--force-new-cluster")
    assert odd.keys() == before


@pytest.mark.parametrize("snapshots", [1000, pytest.param(2, marks=pytest.mark.long)])
def test_learners_and_users_continue_and_rejected_members_do_not(servers, snapshots):
    first, *later = members = [Member(servers, name) for name in ("first", "voter", "learner")]
    for member in members:
        member.extra = ["--strict-reconfig-check=false", f"--snapshot-count={snapshots}", "--bcrypt-cost=4"]
    start(ETCD, first)
    for known, member in zip(members, later):
        added = first.call("cluster/member/add", peerURLs=[member.peer], isLearner=True)["member"]
        member.cluster = f"{known.cluster},{member.cluster}"
        member.start(ETCD, "--initial-cluster-state=existing")
        eventually(lambda: member.call("maintenance/status"))
        if member.name == "voter":
            eventually(lambda: first.call("cluster/member/promote", ID=added["ID"]))
            member.put("key")
    with pytest.raises(AssertionError, match="already exists"):
        first.call("cluster/member/add", peerURLs=[first.peer])
    listed = roster(first)
    for words in ("user add root:r", "user add ann:a", "role add reader", "user grant-role ann reader",
                  "role grant-permission reader read key", "auth enable"):  # fmt: skip
        run("etcdctl", "--endpoints", first.url, "--command-timeout=60s", *words.split())
    kill(*members)
    for member in members:
        member.start(KIJABI)
    for member in members:
        member.says("ready to serve")
    ann = ("kijabi", "kv", "--endpoints", later[0].url, "--user=ann:a")
    eventually(lambda: attempt(*ann, "get", "key") == (0, "key\n\n"))
    eventually(lambda: "permission denied" in attempt(*ann, "del", "key")[1])
    first.http.headers["Authorization"] = first.call("auth/authenticate", name="root", password="r")["token"]
    assert roster(first) == listed


def test_writes_that_etcd_took_after_a_takeover_are_not_dropped(servers):
    stays, returns, absent = members = cluster(servers, 3)
    start(ETCD, *members)
    kill(*members)
    start(KIJABI, stays, returns)
    kill(returns)
    # As it was before the leader's snapshot arrived.
    run(
        "rm",
        "-r",
        *(it for it in (returns.directory / "member").iterdir() if it.name not in ("identity", "origin")),
    )
    assert "has not received the data" in refusal(returns, "--force-new-cluster")
    go_back(returns)
    start(ETCD, returns, absent)
    absent.put("only in etcd")
    absent.put("known to be committed")
    kill(returns, absent)
    assert "etcd has committed entries" in refusal(absent)


@pytest.mark.parametrize("seed", [0, *(pytest.param(it, marks=pytest.mark.long) for it in range(1, 12))])
def test_etcd_is_killed_under_load_and_the_takeover_is_cut_off(servers, seed):
    draw, members, written = random.Random(seed), cluster(servers, (3, 5, 2, 4)[seed % 4]), {}
    for member in members:
        member.extra = [f"--snapshot-count={draw.choice([50, 10_000])}"]
        member.extra += draw.choice([[], [f"--wal-dir={member.directory}.wal"]])
    start(ETCD, *members)

    def write(writer):
        member = members[writer % len(members)]
        for key in (f"{writer}/{it}" for it in range(100_000) if member.process.poll() is None):
            with contextlib.suppress(AssertionError, OSError, RuntimeError):
                answer = member.call("kv/put", key=base64.b64encode(key.encode()).decode())
                written[key] = int(answer["header"]["revision"])

    with ThreadPoolExecutor(8) as pool:
        pool.map(write, range(8))
        try:
            eventually(lambda: len(written) > 200)
        finally:
            kill(*draw.sample(members, len(members)))
    for member in members:
        member.start(KIJABI)
    for _ in range(12):
        time.sleep(draw.uniform(0, 0.3))  # the moment of the next fault
        victim = draw.choice(members)
        assert victim.process.poll() is None, victim.log.read_text()
        kill(victim)
        victim.start(KIJABI)
    first, *others = (it.keys() for it in members)
    assert first.items() >= written.items() and all(it == first for it in others)


def test_a_database_that_etcd_had_received_but_not_renamed_is_used(servers):
    [member] = cluster(servers, 1)
    start((*ETCD, "--snapshot-count=2"), member)
    written = {key: member.put(key)["revision"] for key in "abcdef"}
    member.process.terminate()
    member.process.wait()
    snap = member.directory / "member/snap"
    (snap / "db").rename(snap / f"{max(snap.glob('*.snap')).name.split('-')[1]}.db")
    (snap / "db").write_text("outdated")
    start(KIJABI, member)
    assert member.keys() == written


def test_the_term_of_several_members_rises_from_restore_to_restore(servers):
    members, saved, terms = cluster(servers, 3), servers.directory / "saved", []
    start(KIJABI, *members)
    members[0].put("kept")
    run("kijabi", "backup", "save", saved, "--endpoints", members[0].url)
    for _ in range(2):
        kill(*members)
        eventually(lambda: time.time() > max(terms, default=0))
        for member in members:
            shutil.rmtree(member.directory)
            run("kijabi", "backup", "restore", saved, *member.identity())
        start(KIJABI, *members)
        terms.append(members[0].put("key")["raft_term"])
    assert terms[0] < terms[1]
    # The way back with all writes.
    kill(*members)
    for member in members:
        restore(member, saved, "--initial-cluster-token=back")
    start(ETCD, *members)
    assert list(members[2].keys()) == ["kept"]


def test_the_term_never_falls_under_one_cluster_id(servers):
    [member] = cluster(servers, 1)
    member.extra = ["--heartbeat-interval=20", "--election-timeout=200"]
    terms = {}

    def serve(program):
        start(program, member)
        header = member.put("key")
        assert header["raft_term"] > terms.get(header["cluster_id"], 0)
        terms[header["cluster_id"]] = header["raft_term"]
        kill(member)

    for program in (ETCD, ETCD, ETCD, KIJABI, KIJABI):
        serve(program)
    assert len(terms) == 1
    saved = servers.directory / "saved"
    run("kijabi", "export", saved, "--data-dir", member.directory)
    for _ in range(2):
        shutil.rmtree(member.directory)
        run("kijabi", "import", saved, *member.identity())
        serve(KIJABI)
    first, *imported = terms.values()
    assert min(imported) > first


def test_members_that_etcd_restored_form_a_cluster_if_their_data_is_the_same(servers):
    odd, *same = members = cluster(servers, 3)
    start(ETCD, *members)
    for name in ("early", "late"):
        old = odd.put(name)
        run("etcdctl", "--endpoints", odd.url, "snapshot", "save", servers.directory / name)
    written = odd.keys()
    kill(*members)

    for member in members:
        restore(member, servers.directory / ("early" if member is odd else "late"))
        member.start(KIJABI)
    odd.says(inline(PAGE, "not restored"))
    kill(odd)
    assert same[0].keys() == written
    restore(odd, servers.directory / "late")
    start(KIJABI, odd)
    assert [it.keys() for it in members] == [written] * 3
    new = odd.put("new")
    assert new["member_id"] == old["member_id"] and new["cluster_id"] != old["cluster_id"]


@pytest.mark.parametrize("where", ["nowhere", "log", "snapshot"])
def test_v2_keys_are_not_left_behind_in_silence(servers, where):
    [member] = cluster(servers, 1)
    member.extra = ["--enable-v2", f"--snapshot-count={1000 if where == 'log' else 1}"]
    start((shutil.which("etcd", path=f"/usr/bin:{PROGRAMS}/bin"),), member)
    if where != "nowhere":
        assert member.http.put(f"{member.url}/v2/keys/old", data={"value": "1"}).ok
    for _ in range(5):
        member.put("/1/new")
    if where == "snapshot":
        eventually(lambda: any(b"/1/old" in it.read_bytes() for it in member.directory.rglob("*.snap")))
    kill(member)
    code, said = dry_run(member)
    assert (code, "v2 API" in said) == ((0, False) if where == "nowhere" else (1, True)), said
    source = copy(member.directory)
    if where == "snapshot":
        run("find", source, "-name", "*.wal", "-delete")
    _, said = attempt("kijabi", "import", source, "--data-dir", servers.directory / "imported")
    start(KIJABI, member)
    assert ["v2 API" in it for it in (said, member.log.read_text())] == [where != "nowhere"] * 2
    assert list(member.keys()) == ["/1/new"]
