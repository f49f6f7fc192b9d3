"""A takeover continues the data of etcd's majority, with the outcome of its last requests."""

import contextlib
import random

import pytest

from harness import eventually
from harness.members import ETCD, KIJABI, cluster, kill, start
from harness.pages import inline
from harness.released import b64
from harness.takeover import PAGE, dry_run, refusal

# Its database lacks all later puts and grants when it is killed.
UNCOMMITTED = "--backend-batch-interval=1h"
EVERYTHING = {"key": "AA==", "range_end": "AA=="}


def terminate(*members):
    for member in members:
        member.process.terminate()
        member.process.wait()


def member_id(member):
    return int(member.call("maintenance/status")["header"]["member_id"])


def contents(member):
    member.keys()
    ttl = eventually(lambda: member.call("lease/timetolive", ID=7))["grantedTTL"]
    return member.call("kv/range", **EVERYTHING)["kvs"], ttl, member.call("auth/role/get", role="app")["perm"]


def filled(servers):
    """Three members of etcd, first the one that equal logs would elect."""
    members = cluster(servers, 3)
    start(ETCD, *members)
    first = members[0]
    first.call("kv/put", key=b64("account"), value=b64("balance=1000"))
    first.call("lease/grant", ID=7, TTL=1 << 21)
    first.call("auth/role/add", name="app")
    first.call("auth/role/grant", name="app", perm={"key": b64("/public")})
    first.put("last")
    return sorted(members, key=member_id, reverse=True), [contents(it) for it in members][0]


def flip(member, old, new):
    database = member.directory / "member/snap/db"
    assert old in database.read_bytes()
    database.write_bytes(database.read_bytes().replace(old, new))


@pytest.mark.parametrize(
    ("what", "old", "new"),
    [
        ("keys", b"balance=1000", b"balance=9000"),
        pytest.param("users", b"/public", b"/secret", marks=pytest.mark.long),
        pytest.param("leases", b"\x10\x80\x80\x80\x01", b"\x10\x80\x80\x80\x03", marks=pytest.mark.long),
    ],
)
def test_a_member_with_other_data_is_outvoted(servers, what, old, new):
    members, expected = filled(servers)
    odd, sound, late = members
    terminate(late, sound, odd)
    flip(odd, old, new)
    for member in (odd, sound):
        member.start(KIJABI)
    sound.says(f"{inline(PAGE, 'have different')} ({what}")
    start(KIJABI, late)
    assert [contents(it) for it in members] == [expected] * 3
    assert "had other data than the majority" in sound.log.read_text() + late.log.read_text()


@pytest.mark.parametrize("is_damaged", [False, pytest.param(True, marks=pytest.mark.long)])
def test_members_are_compared_although_one_lags_and_has_not_compacted(servers, is_damaged):
    (ahead, absent, behind), _ = filled(servers)
    for key in ("gone", "twice", "twice"):
        behind.put(key)
    revision = behind.call("kv/deleterange", key=b64("gone"))["header"]["revision"]
    terminate(behind)
    ahead.put("twice")
    ahead.call("kv/compaction", revision=revision, physical=True)
    ahead.call("lease/grant", TTL=600)
    ahead.call("auth/role/add", name="later")
    expected = contents(ahead)
    kill(ahead, absent)
    if is_damaged:
        flip(ahead, b"balance=1000", b"balance=9000")
    for member in (ahead, behind):
        member.start(KIJABI)
    if is_damaged:
        behind.says(inline(PAGE, "have different"))
        absent.start(KIJABI)
    assert contents(behind) == expected
    assert inline(PAGE, "could confirm") not in ahead.log.read_text()


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_sound_members_agree_wherever_their_databases_end(servers, seed):
    draw, members = random.Random(seed), cluster(servers, 3)
    for member in members:
        member.extra = [f"--backend-batch-interval={draw.choice(['5ms', '100ms', '1h'])}", "--bcrypt-cost=4"]
    start(ETCD, *members)
    first, lagging, absent = members
    revision, stops_at = 1, draw.randrange(135, 150)
    for step in range(150):
        key, number = b64(draw.choice("abcdef")), draw.randint(1, 5)
        requests = {
            "kv/put": {"key": key, "lease": draw.choice([0, number])},
            "kv/deleterange": {"key": key},
            "kv/compaction": {"revision": max(1, revision - number)},
            "lease/grant": {"ID": number, "TTL": 600 + step},
            "lease/revoke": {"ID": number},
            "auth/user/add": {"name": key, "password": "p", "options": {}},
            "auth/user/delete": {"name": key},
        }
        [path] = draw.choices(list(requests), [9, 2, 1, 3, 1, 1, 1])
        with contextlib.suppress(AssertionError):
            revision = int(first.call(path, **requests[path])["header"]["revision"])
        if step == stops_at:
            kill(lagging)
            first.keys()
    expected = first.keys(), first.call("auth/user/list").get("users")
    kill(first, absent)
    # Two of three cannot settle a difference, so they start only if they see none.
    start(KIJABI, first, lagging)
    assert (lagging.keys(), lagging.call("auth/user/list").get("users")) == expected


@pytest.mark.long
def test_a_member_under_an_alarm_is_not_elected(servers):
    members, expected = filled(servers)
    named, alarm = members[0], {"memberID": member_id(members[0]), "alarm": "CORRUPT"}
    for member in members:
        member.call("maintenance/alarm", action="ACTIVATE", **alarm)
    code, said = dry_run(named)
    assert code == 1 and inline(PAGE, "CORRUPT names") in said
    kill(*members)
    for member in members:
        member.start(KIJABI)
    named.says("continues another member's log")
    eventually(lambda: members[1].call("maintenance/alarm", action="DEACTIVATE", **alarm))
    assert contents(named) == expected


def test_a_write_with_a_large_read_is_replayed(servers):
    [member] = cluster(servers, 1)
    start((*ETCD, UNCOMMITTED), member)
    puts = [{"key": b64(f"job{it}"), "value": b64("v" * 10_000)} for it in range(100)]
    member.call("kv/txn", success=[{"request_put": it} for it in puts])
    # Each of these reads 1 MB.
    least = EVERYTHING | {"limit": 1, "sort_order": "ASCEND", "sort_target": "VALUE"}
    member.call("kv/txn", success=[{"request_put": {"key": b64("claim")}}] + [{"request_range": least}] * 120)
    expected = member.call("kv/range", key=b64("claim"))["kvs"]
    kill(member)
    member.start(KIJABI)
    assert eventually(lambda: member.call("kv/range", key=b64("claim"))).get("kvs") == expected


def log_in(member, name):
    member.http.headers.pop("Authorization", None)
    answer = eventually(lambda: member.call("auth/authenticate", name=name, password="p"))
    member.http.headers["Authorization"] = answer["token"]


@pytest.fixture
def guarded(servers):
    """Debian's etcd 3.4 with the users root and app, who may write the key `own`."""
    [member] = cluster(servers, 1)
    member.extra = ["--bcrypt-cost=4"]
    start(("etcd", UNCOMMITTED), member)
    assert "need a login" not in dry_run(member)[1]
    for name in ("root", "app"):
        member.call("auth/user/add", name=name, password="p", options={})
        member.call("auth/role/add", name=name)
        member.call("auth/user/grant", user=name, role=name)
    member.call("auth/role/grant", name="app", perm={"key": b64("own"), "permType": "WRITE"})
    member.call("auth/enable")
    return member


def test_the_last_requests_keep_the_permissions_that_etcd_checked(guarded):
    code, said = dry_run(guarded)
    assert code == 0 and "need a login" in said
    guarded.call("lease/grant", ID=7, TTL=600)
    log_in(guarded, "app")
    guarded.call("kv/put", key=b64("own"), lease=7)
    for path, request in [
        ("kv/put", {"key": b64("other")}),
        ("kv/put", {"key": b64("own"), "prev_kv": True}),
        ("kv/txn", {"success": [{"request_put": {"key": b64("own")}}, {"request_range": EVERYTHING}]}),
        ("auth/disable", {}),
    ]:
        with pytest.raises(AssertionError, match="permission denied"):
            guarded.call(path, **request)
    del guarded.http.headers["Authorization"]
    with pytest.raises(AssertionError, match="user name is empty"):
        guarded.call("lease/revoke", ID=7)
    kill(guarded)
    guarded.start(KIJABI)
    log_in(guarded, "root")
    assert guarded.keys() == {"own": 2}


@pytest.mark.parametrize(
    ("user", "depth"), [("app", 1), *(pytest.param("root", it, marks=pytest.mark.long) for it in (45, 60))]
)
def test_a_request_whose_outcome_only_etcd_knows_stops_the_takeover(guarded, user, depth):
    log_in(guarded, user)
    nested = {"request_put": {"key": b64("other")}}
    for _ in range(depth):
        nested = {"request_txn": {"success": [nested]}}
    with contextlib.suppress(AssertionError):
        guarded.call("kv/txn", success=[nested])
    kill(guarded)
    assert inline(PAGE, "be replayed") in refusal(guarded)
    guarded.start(("etcd",))
    log_in(guarded, "root")
    guarded.put("any")
    expected = guarded.keys()
    terminate(guarded)
    guarded.start(KIJABI)
    log_in(guarded, "root")
    assert guarded.keys() == expected
