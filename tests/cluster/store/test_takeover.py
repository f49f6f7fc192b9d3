"""Moving from etcd as docs/backup.md says. KIJABI_TEST_ETCD names another etcd than Debian's."""

import contextlib
import re
import shutil

import pytest
import requests

from harness import eventually
from harness.lab import run
from harness.members import ETCD, KIJABI, Member, attempt, cluster, kill, start
from harness.pages import example, inline

PAGE = "backup.md"


def refusal(member):
    """Step 2: the end of the member's log, and the command that its start names."""
    code, said = attempt(*KIJABI, *member.flags())
    assert code == 1 and "one of 3 members of an etcd cluster" in said, said
    line = said.splitlines()[-1]
    position = re.search(re.sub(r"\d+", r"(\\d+)", inline(PAGE, "Its log ends")), line)
    return tuple(map(int, position.groups())), line.split("run here: ")[1]


def typed(command, **places):
    return attempt(*(places.get(word, word) for word in command.split()))


def import_by_page(member, newest, members=None):
    places = {"DIR": member.directory, "NAME": member.name, "PEER_URL": member.peer}
    return typed(example(PAGE, "sh", "NEWEST"), NEWEST=newest, CLUSTER=members or member.cluster, **places)


def leads(member):
    status = member.call("maintenance/status")
    return status["leader"] == status["header"]["member_id"]


def copy(directory):
    run("cp", "-a", "--sparse=always", directory, f"{directory}.copy")
    return f"{directory}.copy"


def test_members_whose_logs_differ_move_without_losing_a_write(servers):
    members = cluster(servers, 3)
    start(ETCD, *members)
    written = {"first": members[0].put("first")["revision"]}
    # A leader without followers appends entries that are never committed.
    [stale] = eventually(lambda: [it for it in members if leads(it)])
    others = [it for it in members if it is not stale]
    kill(*others)
    for _ in range(20):
        with contextlib.suppress(requests.Timeout, AssertionError):
            stale.call("kv/put", timeout=0.03, key="bmV2ZXI=")
    kill(stale)
    start(ETCD, *others)
    assert "is in use" in import_by_page(others[0], stale.directory)[1]
    last = others[0].put("last")
    written["last"] = last["revision"]
    kill(*others)

    newest = copy(max(members, key=lambda it: refusal(it)[0]).directory)
    for member in others:
        code, said = import_by_page(member, stale.directory)
        assert code == 1 and inline(PAGE, "is ahead") in said, said
    assert "has 3 members" in import_by_page(stale, newest, f"{stale.name}={stale.peer}")[1]
    # The wrong choice is taken back where it was accepted.
    assert import_by_page(stale, stale.directory)[0] == 0
    for step in ("member.kijabi", "mv DIR/member.etcd"):
        run(*inline(PAGE, step).replace("DIR", str(stale.directory)).split())
    for member in members:
        code, said = import_by_page(member, newest)
        assert code == 0, said
    for _ in range(2):
        start(KIJABI, *members)
        assert [it.keys() for it in members] == [written] * 3
        assert int(stale.call("maintenance/status")["raftTerm"]) > last["raft_term"]
        kill(*members)


def test_a_majority_moves_by_the_commands_that_its_starts_name(servers):
    lost, *left = members = cluster(servers, 3)
    for member in members:
        member.extra = [f"--wal-dir={member.directory}.wal"]
    start(ETCD, *members)
    lost.put("all")
    before = lost.keys()
    kill(lost)
    left[0].put("two")
    written = left[0].keys()
    # etcd 3.4 logs the password itself, and every import must make the same hash of it.
    left[0].call("auth/user/add", name="ann", password="secret")
    kill(*left)

    chosen = max(left, key=lambda it: refusal(it)[0])
    places = {"NEWEST": copy(chosen.directory), "NEWEST_WAL": copy(f"{chosen.directory}.wal")}
    for member in left:
        code, said = typed(refusal(member)[1], **places)
        assert code == 0, said
    start(KIJABI, *left)
    assert [it.keys() for it in left] == [written] * 2
    assert left[1].call("auth/user/list")["users"] == ["ann"]
    kill(*left)

    stranger = Member(servers, "stranger")
    start(ETCD, stranger)
    kill(stranger)
    places = {"NEWEST": stranger.directory, "NEWEST_WAL": stranger.directory / "member/wal"}
    assert "it is of cluster" in typed(refusal(lost)[1], **places)[1]
    assert "not empty" in import_by_page(stranger, stranger.directory)[1]
    lost.start(KIJABI, "--force-new-cluster")
    assert lost.keys() == before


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

    def restore(member, name):
        shutil.rmtree(member.directory)
        tool = shutil.which("etcdutl") or "etcdctl"
        run(tool, "snapshot", "restore", servers.directory / name, *member.identity())

    for member in members:
        restore(member, "early" if member is odd else "late")
    odd.start(KIJABI)
    start(KIJABI, *same)
    eventually(lambda: "cluster ID mismatch" in odd.log.read_text())
    kill(odd)
    restore(odd, "late")
    start(KIJABI, odd)
    assert [it.keys() for it in members] == [written] * 3
    new = odd.put("new")
    assert new["member_id"] == old["member_id"] and new["cluster_id"] != old["cluster_id"]


@pytest.mark.parametrize("where", ["nowhere", "log", "snapshot"])
def test_v2_keys_are_not_left_behind_in_silence(servers, where):
    [member] = cluster(servers, 1)
    start(("etcd", "--enable-v2", f"--snapshot-count={1000 if where == 'log' else 1}"), member)
    if where != "nowhere":
        assert member.http.put(f"{member.url}/v2/keys/old", data={"value": "1"}).ok
    for _ in range(5):
        member.put("/1/new")
    if where == "snapshot":
        eventually(lambda: any(b"/1/old" in it.read_bytes() for it in member.directory.rglob("*.snap")))
    kill(member)
    source = copy(member.directory)
    if where == "snapshot":
        run("find", source, "-name", "*.wal", "-delete")
    _, said = attempt("kijabi", "import", source, "--data-dir", servers.directory / "imported")
    start(KIJABI, member)
    assert ["v2 API" in it for it in (said, member.log.read_text())] == [where != "nowhere"] * 2
    assert list(member.keys()) == ["/1/new"]
