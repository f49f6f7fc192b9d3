"""`kijabi kv undo` from a store's own history, on etcd and Kijabi."""

import signal
import subprocess

import pytest

from harness import eventually
from harness.lab import run
from harness.ports import free_port
from store.archives import dump, put
from store.undoing import (
    APP,
    VALUE,
    Relay,
    begin,
    contents,
    delete,
    end,
    fill,
    left,
    paste,
    report,
    store,
    stores,
    undo,
)

pytestmark = pytest.mark.timeout(900)


@stores
def test_the_listed_command_undoes_a_deletion_and_can_be_reversed(servers, kind):
    member = store(servers, kind)
    lease = int(member.call("lease/grant", TTL=900)["ID"])
    odd = b"/app/\x1b[2J\n'\xff"
    put(member, odd, "secret", lease=lease)
    fill(member, ["/app/a", "/app/b", "/other"])
    before = contents(member)
    mistake = delete(member, "/app/", "/app0")
    put(member, "/app/lock")
    delete(member, "/app/lock")
    put(member, "/other", before["/other"][0])
    revision = dump(member)[0]

    listed = undo(member.url, *APP).splitlines()
    assert listed[0] == rf"revision {mistake} deleted 3 keys: /app/\u001b[2J\n'\xff and 2 more"
    plan = undo(member.url, *APP, f"--rev={mistake}", "--dry-run")
    assert "3 to restore" in plan and "One transaction" in plan and f"(lease {lease:x})" in plan
    assert "secret" not in plan and "\x1b" not in plan
    assert "before: secret" in undo(member.url, *APP, f"--rev={mistake}", "--dry-run", "--show-values")
    assert "value_before" not in report(member.url, *APP, f"--rev={mistake}", "--dry-run")["changes"][0]
    assert "use --yes" in undo(member.url, *APP, f"--rev={mistake}", code=1)
    assert end(begin(member.url, *APP, f"--rev={mistake}"), "no\n")[0] == 1
    assert dump(member)[0] == revision

    paste(listed[1])
    assert contents(member) == before and dump(member)[0] == revision + 1
    assert "3 already as before" in undo(member.url, *APP, f"--rev={mistake}")
    reversed_ = report(member.url, *APP, f"--rev={revision + 1}", "--yes")
    assert list(contents(member)) == ["/other"] and reversed_["atomic"]
    paste(reversed_["reverse"])
    assert contents(member) == before

    put(member, odd, "wrong")
    paste(report(member.url, odd.decode(errors="surrogateescape"))["overwrites"][0]["command"])
    assert contents(member) == before


@stores
def test_later_changes_and_ended_leases_are_named(servers, kind):
    member = store(servers, kind)
    lease = member.call("lease/grant", TTL=900)["ID"]
    put(member, "/app/lock", lease=lease)
    fill(member, ["/app/back", "/app/gone", "/app/newer"])
    mistake = f"--rev={delete(member, '/app/', '/app0')}"
    member.call("lease/revoke", ID=lease)
    put(member, "/app/gone")
    delete(member, "/app/gone")
    put(member, "/app/newer", "new")

    said = undo(member.url, *APP, mistake, "--yes", code=3)
    assert all(it in said for it in ("gone: deleted later", "newer: written later", "has ended")), said
    assert contents(member) == {"/app/back": (VALUE + "/app/back", 0), "/app/newer": ("new", 0)}
    assert left(report(member.url, *APP, mistake, "--yes", "--overwrite", code=3)) == {
        "/app/lock": "lease-ended"
    }
    assert contents(member) == {it: (VALUE + it, 0) for it in ("/app/back", "/app/gone", "/app/newer")}


@stores
@pytest.mark.parametrize("race", ["comparison fails", "comparison holds", "lease ends"])
def test_a_change_just_before_the_write_is_spared(servers, kind, race):
    member = store(servers, kind)
    lease = int(member.call("lease/grant", TTL=900)["ID"])
    put(member, "/app/raced", VALUE, lease=lease)
    fill(member, ["/app/back"])
    mistake = delete(member, "/app/", "/app0")

    def interfere():
        if race == "lease ends":
            return member.call("lease/revoke", ID=lease)
        put(member, "/app/raced", "new")
        return race == "comparison holds" and delete(member, "/app/raced")

    with Relay(member, interfere) as relay:
        result = report(relay.url, *APP, f"--rev={mistake}", "--yes", "--overwrite", code=3)
    reason = {"comparison fails": "written-later", "comparison holds": "deleted-later"}.get(
        race, "lease-ended"
    )
    assert left(result) == {"/app/raced": reason}
    newer = {"/app/raced": ("new", 0)} if race == "comparison fails" else {}
    assert contents(member) == {"/app/back": (VALUE + "/app/back", 0)} | newer
    paste(result["reverse"].replace(relay.url, member.url))
    assert contents(member) == newer


@pytest.mark.parametrize("earlier", [0, 1])
def test_the_first_listed_command_spares_other_clients_deletions(servers, earlier):
    member = store(servers, "kijabi")
    fill(member, ["/app/config/a", "/app/config/b", "/app/job0", "/app/job1"])
    for job in range(earlier):
        delete(member, f"/app/job{job}")
    mistake = delete(member, "/app/config/", "/app/config0")
    for job in range(earlier, 2):
        delete(member, f"/app/job{job}")
    listed = report(member.url, *APP)["deletions"]
    assert [it["revisions"] for it in listed[:2]] == [str(mistake), "3..5"]
    assert str(mistake) not in [it["revisions"] for it in listed[1:]]
    assert "other clients' changes" in undo(member.url, *APP)
    paste(listed[0]["command"])
    assert list(contents(member)) == ["/app/config/a", "/app/config/b"]


@stores
@pytest.mark.parametrize("is_changed", [False, True])
def test_a_compaction_during_the_question_loses_nothing(servers, kind, is_changed):
    member = store(servers, kind)
    fill(member, ["/app/back", "/app/gone"])
    expected = contents(member) | {"/other": ("new", 0)}
    process = begin(member.url, *APP, f"--rev={delete(member, '/app/', '/app0')}")
    assert process.stderr.read(5) == "Write"
    if is_changed:
        put(member, "/app/gone")
        delete(member, "/app/gone")
        del expected["/app/gone"]
    put(member, "/other", "old")
    member.call("kv/compaction", revision=put(member, "/other", "new"))
    code, out, errors = end(process, "y\n")
    assert code == (3 if is_changed else 0), out + errors
    assert contents(member) == expected


@stores
def test_a_lost_reply_is_no_conflict(servers, kind):
    member = store(servers, kind)
    fill(member, ["/app/a", "/app/b"])
    before = contents(member)
    mistake = delete(member, "/app/", "/app0")
    with Relay(member, lambda: None, cut=lambda: eventually(lambda: contents(member))) as relay:
        result = report(relay.url, *APP, f"--rev={mistake}", "--yes")
    assert relay.has_acted and result["written"] == str(mistake + 1)
    assert [it["state"] for it in result["changes"]] == ["written"] * 2 and contents(member) == before


@stores
def test_a_key_that_a_write_without_a_reply_may_have_revived_is_named(servers, kind):
    member = store(servers, kind)
    fill(member, ["/app/back", "/app/raced"])
    mistake = delete(member, "/app/", "/app0")

    def interfere():
        put(member, "/app/raced", "new")
        delete(member, "/app/raced")

    with Relay(member, interfere, cut=lambda: eventually(lambda: contents(member))) as relay:
        result = report(relay.url, *APP, f"--rev={mistake}", "--yes", code=3)
    assert left(result) == {"/app/raced": "perhaps-revived"}


@stores
def test_old_values_are_read_in_pages_also_between_other_keys(servers, kind):
    member = store(servers, kind)
    names = [f"/app/{it:04}" for it in range(3000)]
    fill(member, names)
    before = contents(member)
    first = delete(member, "/app/1000", "/app0")
    last = [delete(member, it) for it in names[:1000:37]][-1]

    def reads():
        lines = member.http.get(f"{member.url}/metrics", timeout=30).text.splitlines()
        return next(float(it.split()[1]) for it in lines if it.startswith("etcd_mvcc_range_total "))

    earlier = reads()
    report(member.url, *APP, f"--rev={first}..{last}", "--dry-run")
    assert reads() - earlier < 200
    report(member.url, *APP, f"--rev={first}..{last}", "--yes")
    assert contents(member) == before


@stores
def test_an_interrupted_undo_goes_on_and_its_reverse_spares_other_writers(servers, kind):
    member = store(servers, kind)
    fill(member, [f"/app/{it}" for it in range(3000)])
    before = contents(member)
    mistake = f"--rev={delete(member, '/app/', '/app0')}"
    with Relay(member, lambda: process.send_signal(signal.SIGKILL), cut=lambda: process.wait()) as relay:
        process = begin(relay.url, *APP, mistake, "--yes")
        assert end(process)[0] == -signal.SIGKILL
    assert "This is not atomic" in undo(member.url, *APP, mistake, "--dry-run")
    with Relay(member, lambda: put(member, "/app/theirs", "new")) as relay:
        result = report(relay.url, *APP, mistake, "--yes")
        assert not result["atomic"] and contents(member) == before | {"/app/theirs": ("new", 0)}
        paste(result["reverse"])
    earlier = {it["key_text"] for it in result["changes"] if it["state"] == "unneeded"}
    assert contents(member).keys() == earlier | {"/app/theirs"}


@stores
@pytest.mark.parametrize(
    ("limit", "keys", "size", "is_atomic"),
    [
        ("--max-txn-ops=1", 20, 0, False),
        ("--max-txn-ops=500", 300, 0, True),
        ("--max-request-bytes=3000", 20, 1000, False),
        ("--max-request-bytes=3000", 100, 2700, False),
        ("--max-txn-ops=128", 6, 900_000, False),
    ],
)
def test_it_keeps_within_the_servers_limits(servers, kind, limit, keys, size, is_atomic):
    member = store(servers, kind, limit)
    names = [f"/app/{it}" for it in range(keys)]
    fill(member, names, size, together=keys if is_atomic else 1)
    mistake = f"--rev={delete(member, '/app/', '/app0')}"
    assert report(member.url, *APP, mistake, "--dry-run")["atomic"] == is_atomic
    assert report(member.url, *APP, mistake, "--yes")["atomic"] == is_atomic
    values = run("kijabi", "kv", "get", *APP, "--print-value-only", f"--endpoints={member.url}")
    assert values.splitlines() == [(VALUE + it).ljust(size) for it in sorted(names)]


@stores
def test_rights_on_the_prefix_are_enough(servers, kind, monkeypatch):
    member = store(servers, kind)
    shared = member.call("lease/grant", TTL=900)["ID"]
    own = member.call("lease/grant", TTL=900)["ID"]
    put(member, "/other", lease=shared)
    put(member, "/app/shared", lease=shared)
    put(member, "/app/own", lease=own)
    member.call("kv/compaction", revision=put(member, "/app/plain"))
    mistake = delete(member, "/app/", "/app0")
    put(member, "/elsewhere")
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", member.url)
    monkeypatch.setenv("ETCDCTL_COMMAND_TIMEOUT", "60s")
    for name, right in (("ann", "readwrite"), ("bob", "read")):
        run("etcdctl", "user", "add", f"{name}:hidden")
        run("etcdctl", "role", "add", name)
        run("etcdctl", "role", "grant-permission", name, right, *APP)
        run("etcdctl", "user", "grant-role", name, name)
    for line in ("user add root:hidden", "user grant-role root root", "auth enable"):
        run("etcdctl", *line.split())

    def keys():
        return run("kijabi", "kv", "get", *APP, "--keys-only", "--user=bob:hidden").split()

    listed = undo(member.url, *APP, "--user=bob:hidden")
    assert f"--rev {mistake} " in listed and "--user bob" in listed and "hidden" not in listed
    assert "3 to restore" in undo(member.url, *APP, f"--rev={mistake}", "--dry-run", "--user=bob:hidden")
    assert "denied" in undo(member.url, *APP, f"--rev={mistake}", "--yes", "--user=bob:hidden", code=1)
    assert "denied" in undo(
        member.url, "/", "--prefix", f"--rev={mistake}", "--yes", "--user=ann:hidden", code=1
    )
    assert "compacted" in undo(member.url, *APP, "--rev=3", "--yes", "--user=ann:hidden", code=1)
    assert keys() == []
    code, said, errors = end(begin(member.url, *APP, f"--rev={mistake}", "--yes", "--user=ann:hidden"))
    # Older releases of etcd do not check the leases of a transaction.
    is_refused = "/app/shared: you may not write it" in said
    assert code == (3 if is_refused else 0), said + errors
    assert keys() == ["/app/own", "/app/plain", "/app/shared"][: 2 if is_refused else 3]


@stores
def test_a_long_history_is_read_to_its_end(servers, kind):
    """etcd sends 1,000 revisions at a time."""
    member = store(servers, kind, *(["--unsafe-no-fsync"] * (kind != "kijabi")))
    fill(member, ["/app/back", "/app/gone"])
    mistake = delete(member, "/app/", "/app0")
    for _ in range(999):
        put(member, "/app/busy")
    put(member, "/app/gone")
    delete(member, "/app/gone")
    put(member, "/other")
    assert left(report(member.url, *APP, f"--rev={mistake}", "--dry-run")) == {"/app/gone": "deleted-later"}


@stores
def test_bad_input_writes_nothing(servers, kind):
    member = store(servers, kind)
    put(member, "/app/a")
    mistake = delete(member, "/app/a")
    member.call("kv/compaction", revision=mistake)
    last = put(member, "/other")
    for words, code, why in [
        (f"/app/a --rev={mistake} --yes", 1, f"before revision {mistake} are compacted"),
        (f"/app/a --rev={last} --yes", 1, "none of these keys"),
        ("/app/a --rev=99 --yes", 1, "no revision 99"),
        (f"/z /a --rev={last}", 1, "ends before"),
        (f"/other --rev={last} -wjson", 1, "needs --yes"),
        (f"/other --rev={last} --yes --archive={servers.directory}/none", 1, "no segment"),
        ("/other --rev=5..4", 2, "give a revision"),
        ("/other --since=2027-01-04T14:30:00Z", 2, "--archive"),
        ("/other --yes", 2, "--rev"),
    ]:
        assert why in undo(member.url, *words.split(), code=code)
    assert "give the store's --archive" in undo(member.url, *APP)
    assert dump(member)[0] == last


@pytest.mark.third_party
def test_it_works_through_etcds_proxy_which_reports_no_progress(servers):
    member = store(servers, "current-etcd")
    fill(member, ["/app/a"])
    mistake = delete(member, "/app/a")
    put(member, "/other")
    before, url = contents(member), f"127.0.0.1:{free_port()}"
    flags = [f"--endpoints={member.url}", f"--listen-addr={url}", f"--data-dir={servers.directory}/proxy"]
    servers.spawn(*member.program, "grpc-proxy", "start", *flags, stderr=subprocess.DEVNULL)
    eventually(lambda: run("kijabi", "kv", "get", "/other", f"--endpoints={url}"))
    undo(url, *APP, f"--rev={mistake}", "--yes")
    assert contents(member) == before | {"/app/a": (VALUE + "/app/a", 0)}
