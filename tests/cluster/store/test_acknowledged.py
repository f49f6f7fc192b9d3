"""Acknowledged writes in exports, snapshots, restores and the answers about leases."""

import base64
import json
import random
import re
import shutil

from harness import eventually
from harness.lab import run
from harness.members import KIJABI, attempt, cluster, kill, start
from harness.takeover import leads, refusal
from harness.wait import TIMEOUT

WARNING = "may lack acknowledged writes"


def b64(data):
    return base64.b64encode(data).decode()


def export(member, source=None):
    """The number of keys in its export, and what the command said."""
    file = member.directory.with_suffix(".db")
    file.unlink(missing_ok=True)
    code, said = attempt("kijabi", "export", file, source or f"--data-dir={member.directory}", "-wjson")
    assert code == 0, said
    return json.loads(said.splitlines()[0])["totalKey"], said


def restore(member, *flags):
    """Restores its last export, and returns the revision."""
    shutil.rmtree(member.directory)
    file = member.directory.with_suffix(".db")
    return json.loads(run("kijabi", "backup", "restore", file, *member.identity(), "-wjson", *flags))[
        "revision"
    ]


def exported_single_member(servers):
    [member] = cluster(servers, 1)
    start(KIJABI, member)
    member.put("old")
    kill(member)
    keys, said = export(member)
    assert keys == 1 and WARNING not in said
    return member


def test_exports_of_killed_members_have_their_whole_logs_and_tell_which_is_ahead(servers):
    lagging, *rest = members = cluster(servers, 3)
    start(KIJABI, *members)
    kill(lagging)
    for number in range(5):
        rest[0].put(f"k{number}")
    keys, said = export(rest[1], f"--endpoints={rest[1].url}")
    assert keys == 5 or WARNING in said
    kill(rest[0])
    assert WARNING in export(rest[1], f"--endpoints={rest[1].url}")[1]
    kill(rest[1])
    counts, texts = zip(*map(export, members))
    assert counts == (0, 5, 5) and all(WARNING in it for it in texts)
    ends = [list(map(int, re.search(r"term (\d+), index (\d+)", it).groups())) for it in texts]
    assert ends[0] < min(ends[1:])


def test_a_forced_start_keeps_the_last_change_of_members_and_warns(servers):
    kept, _ = members = cluster(servers, 2)
    start(KIJABI, *members)
    urls, own = [kept.peer, kept.peer.replace("127.0.0.1", "localhost")], kept.put("k")["member_id"]
    eventually(lambda: kept.call("cluster/member/update", ID=own, peerURLs=urls))
    kill(*members)
    start((*KIJABI, "--force-new-cluster"), kept)
    assert [it["peerURLs"] for it in kept.call("cluster/member/list")["members"]] == [urls]
    assert kept.keys().keys() == {"k"}
    kept.says(WARNING)


def test_a_forced_start_abandons_a_separate_log_only_when_told_and_warns(servers):
    [member] = cluster(servers, 1)
    start((*KIJABI, f"--wal-dir={member.directory}.wal"), member)
    member.put("k")
    kill(member)
    assert "check --wal-dir" in refusal(member, "--force-new-cluster")
    forced = ("--force-new-cluster", f"--wal-dir={member.directory}.new")
    assert "no data is left" in refusal(member, *forced)
    # An orderly stop writes the state.
    start((*KIJABI, f"--wal-dir={member.directory}.wal"), member)
    member.process.terminate()
    member.process.wait(TIMEOUT)
    start((*KIJABI, *forced), member)
    member.says(WARNING)
    assert member.keys().keys() == {"k"}


def test_a_time_to_live_needs_a_quorum_and_the_list_of_leases_does_not(servers):
    members = cluster(servers, 2)
    start(KIJABI, *members)
    lease = eventually(lambda: members[0].call("lease/grant", TTL=600))["ID"]
    follower, leader = sorted(members, key=leads)
    leader.keys()
    kill(follower)
    answer = leader.http.post(f"{leader.url}/v3/lease/timetolive", json={"ID": lease}, timeout=TIMEOUT)
    assert "timed out" in answer.text
    assert {"ID": lease} in leader.call("lease/leases")["leases"]


def test_restored_revisions_rise_and_have_14_digits_unless_they_had_more(servers):
    member = exported_single_member(servers)
    assert 10**9 < restore(member) < restore(member) < 10**14
    long = restore(member, f"--bump-revision={10**15}")
    export(member)
    assert long < restore(member) < restore(member)


def test_a_salvage_finds_rows_between_the_gaps_of_two_restores(servers):
    member, draw = exported_single_member(servers), random.Random(1)
    for name in (b"first", b"second"):
        restore(member, f"--bump-revision={10**15}")
        start(KIJABI, member)
        member.call("kv/put", key=b64(name), value=b64(draw.randbytes(6000)))
        member.call("kv/put", key=b64(name + b"-small"), value=b64(draw.randbytes(100)))
        kill(member)
        export(member)
    restore(member, f"--bump-revision={10**15}")
    # One block has the small values and the heads of the large ones, which are in another table.
    small = random.Random(1).randbytes(6100)[6030:6060]
    [table] = [it for it in member.directory.glob("member/snap/state-*/*.sst") if small in it.read_bytes()]
    damaged = table.read_bytes().replace(small, bytes(len(small)))
    table.write_bytes(damaged)
    assert "lost revisions" in export(member)[1] and table.read_bytes() == damaged
    restore(member)
    start(KIJABI, member)
    assert member.keys().keys() == {"first", "second"}


def test_an_operators_alarm_outlasts_compactions(servers):
    [member] = cluster(servers, 1)
    start(KIJABI, member)
    revisions = [member.put("k")["revision"] for _ in range(3)]
    raised = member.call("maintenance/alarm", action="ACTIVATE", alarm="NOSPACE", memberID=1)
    for revision in revisions:
        member.call("kv/compaction", revision=revision, physical=True)
    answer = member.http.post(f"{member.url}/v3/kv/put", json={"key": b64(b"k")}, timeout=TIMEOUT)
    assert raised["alarms"] and "database space exceeded" in answer.text
