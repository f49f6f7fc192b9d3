"""An archive goes on exactly if its source has the same keys: after a promotion, but not a restore."""

# ruff: noqa: F811

import json
import os
import shutil
import subprocess

import pytest

from harness import eventually
from harness.lab import run
from harness.members import ETCD, KIJABI, Member, attempt, kill, start
from store.archives import (
    Archiver,
    both,
    dump,
    place,  # noqa: F401
    put,
    restored,
    snapshots,
    source,  # noqa: F401
    spans,
    status,
)

pytestmark = pytest.mark.timeout(900)

OLDER = os.environ.get("KIJABI_OLDER_BINARY", "")
# That of the same release as the etcd.
RESTORER = shutil.which(os.path.join(os.path.dirname(ETCD[0]), "etcdutl")) or "etcdctl"


def lengthen_log(member):
    """Raises its Raft index without a revision."""
    for _ in range(100):
        member.call("lease/revoke", ID=member.call("lease/grant", TTL=600)["ID"])


def follow(standby, source):
    standby.start(KIJABI, f"--standby-of={source.url}")
    eventually(lambda: run("kijabi", "standby", "status", f"--endpoints={standby.url}"), pause=0.5)


def promote(standby, source):
    stop = f"kill -9 {source.process.pid}" if source.program == ETCD else "true"
    run("kijabi", "standby", "promote", f"--endpoints={standby.url}", f"--stop-command={stop}")


@both
@pytest.mark.parametrize("is_compacted", [False, True], ids=["behind", "compacted"])
def test_an_archive_goes_on_across_a_promotion(servers, source, place, is_compacted):
    standby = Member(servers, "standby")
    archiver = Archiver(source, place, f"--endpoints={source.url},{standby.url}")
    archiver.reaches(1)
    lengthen_log(source)
    archiver.reaches(revision := put(source, "a"))
    if is_compacted:
        source.call("kv/compaction", revision=revision)
    follow(standby, source)
    if not is_compacted:
        archiver.stop()
        put(source, "only the successor gives this")
    before = dump(source)
    promote(standby, source)
    if not is_compacted:
        archiver.start()
    archiver.reaches(last := put(standby, "b"))
    assert archiver.metric("last_gap_timestamp_seconds") == 0, archiver.log.read_text()
    archiver.stop()
    assert spans(place) == [(1, 1, last)]
    assert restored(servers, place, f"--to-revision={before[0]}") == before
    assert restored(servers, place) == dump(standby)


@pytest.mark.parametrize("state", ["following", "behind", "with a login"])
def test_an_archive_goes_on_on_the_way_back_to_etcd(servers, source, place, state):
    etcd, file, login = Member(servers, "etcd"), servers.directory / "back.db", []
    if state == "with a login":
        for words in ("user add root:pw", "user grant-role root root", "auth enable"):
            run("etcdctl", f"--endpoints={source.url}", *words.split())
        login = ["--user=root:pw"]

    def write(member, key):
        answer = run("etcdctl", f"--endpoints={member.url}", *login, "put", key, "v", "-wjson")
        return json.loads(answer)["header"]["revision"]

    archiver = Archiver(source, place, f"--endpoints={source.url},{etcd.url}", *login)
    archiver.reaches(1)
    archiver.reaches(write(source, "a"))
    if state == "behind":
        archiver.stop()
    write(source, "b")
    run("kijabi", "standby", "fence", file, f"--successor={etcd.url}", f"--endpoints={source.url}", *login)
    run(RESTORER, "snapshot", "restore", file, *etcd.identity())
    etcd.start(ETCD)
    last = eventually(lambda: write(etcd, "c"))
    if state == "behind":
        archiver.start()
    archiver.reaches(last)
    assert archiver.metric("last_gap_timestamp_seconds") == 0, archiver.log.read_text()
    archiver.stop()
    assert spans(place) == [(1, 1, last)]
    if not login:
        assert restored(servers, place) == dump(etcd)
    undo = ("kv", "undo", "a", "--rev=2", "--dry-run", f"--archive={place}", f"--endpoints={etcd.url}")
    assert "from timeline 1" in run("kijabi", *undo, *login)


@pytest.mark.parametrize("difference", ["keys", "users", "revision"])
def test_a_store_with_another_cluster_id_and_any_difference_begins_a_timeline(
    servers, source, place, difference
):
    heir, file = Member(servers, "heir"), servers.directory / "early.db"
    archiver = Archiver(source, place)
    archiver.reaches(1)
    end = put(source, "a")
    run("kijabi", "backup", "save", file, f"--endpoints={source.url}")
    if difference == "keys":
        put(source, "order", "paid")
        end = put(source, "heartbeat")
    elif difference == "users":
        source.call("auth/role/add", name="later")
    archiver.reaches(end)
    archiver.stop()
    bump = f"--bump-revision={100 if difference == 'revision' else 0}"
    run("kijabi", "backup", "restore", file, *heir.identity(), bump, "--mark-compacted=false")
    start(KIJABI, heir)
    if difference == "keys":
        put(heir, "order", "open")
        put(heir, "heartbeat")
    Archiver(heir, place).says("begins again")
    eventually(lambda: [it[::2] for it in spans(place)] == [(1, end), (2, dump(heir)[0])])


@pytest.mark.parametrize("source", [ETCD], indirect=True, ids=["etcd"])
def test_a_gap_does_not_hide_a_restored_etcd_that_only_lacks_keys(servers, source, place):
    archiver, file = Archiver(source, place), servers.directory / "early.db"
    archiver.reaches(1)
    for number in range(100):
        put(source, f"old{number}")
    run("kijabi", "backup", "save", file, f"--endpoints={source.url}")
    archiver.reaches(end := put(source, "lost"))
    archiver.stop()
    entries = int(source.call("maintenance/status")["raftIndex"])
    kill(source)
    shutil.rmtree(source.directory)
    run(RESTORER, "snapshot", "restore", file, *source.identity())
    start(ETCD, source)
    for _ in range(entries):
        last = put(source, "new")
    source.call("kv/compaction", revision=last)
    archiver.start()
    archiver.reaches(last)
    assert spans(place) == [(1, 1, end), (2, last, last)] and "Raft log" in status(place)["gaps"][0]


def test_a_forced_promotion_begins_a_timeline(servers, source, place):
    standby = Member(servers, "standby")
    archiver = Archiver(source, place, f"--endpoints={source.url},{standby.url}")
    archiver.reaches(put(source, "a"))
    follow(standby, source)
    kill(source)
    run("kijabi", "standby", "promote", "--force", f"--endpoints={standby.url}")
    archiver.reaches(put(standby, "b"))
    assert [it[0] for it in spans(place)] == [1, 2]


@pytest.mark.parametrize("source", [ETCD], indirect=True, ids=["etcd"])
@pytest.mark.parametrize("disguise", ["repeats", "compacts", "compacts further"])
@pytest.mark.parametrize(
    "first", ["kijabi", pytest.param(OLDER, id="older", marks=pytest.mark.skipif(not OLDER, reason="unset"))]
)
def test_a_restored_etcd_with_other_keys_begins_a_timeline(servers, source, place, disguise, first):
    archiver, file = Archiver(source, place, program=first), servers.directory / "early.db"
    archiver.reaches(1)
    put(source, "a")
    run("kijabi", "backup", "save", file, f"--endpoints={source.url}")
    put(source, "order", "paid")
    archiver.reaches(end := put(source, "heartbeat"))
    old = dump(source)
    archiver.stop()
    kill(source)
    shutil.rmtree(source.directory)
    run(RESTORER, "snapshot", "restore", file, *source.identity())
    start(ETCD, source)
    put(source, "order", "open")
    assert put(source, "heartbeat") == end
    last = put(source, "later")
    if disguise != "repeats":
        source.call("kv/compaction", revision=end if disguise == "compacts" else last)
    for _ in range(3):
        lengthen_log(source)
    archiver = Archiver(source, place)
    archiver.reaches(last)
    assert spans(place) == [(1, 1, end), (2, last, last)] and "other keys" in status(place)["gaps"][0]
    assert restored(servers, place, "--timeline=1") == old
    assert restored(servers, place, "--timeline=2") == dump(source)


@pytest.mark.skipif(not OLDER, reason="KIJABI_OLDER_BINARY is not set")
def test_archivers_of_two_versions_take_turns(servers, source, place):
    for program in (OLDER, "kijabi", OLDER, "kijabi"):
        archiver = Archiver(source, place, program=program)
        archiver.reaches(last := put(source, program, "v"))
        archiver.stop()
    assert len(spans(place)) == len(snapshots(place)) == 1
    heir = Member(servers, "heir")
    run(OLDER, "backup", "restore", place, *heir.identity(), "--bump-revision=0")
    start(KIJABI, heir)
    assert dump(heir) == dump(source) and dump(heir)[0] == last


def test_the_moment_of_a_raised_revision_ends_with_a_row_for_etcdutl(servers, source, place):
    put(source, "a")
    run("kijabi", "backup", "save", file := servers.directory / "saved", f"--endpoints={source.url}")
    kill(source)
    shutil.rmtree(source.directory)
    run("kijabi", "backup", "restore", file, *source.identity())
    start(KIJABI, source)
    Archiver(source, place).reaches(raised := dump(source)[0])
    run("kijabi", "backup", "restore", place, f"--snapshot={(moment := servers.directory / 'moment')}")
    # The key of a row is its revision, an underscore, and its place in that revision.
    row = raised.to_bytes(8) + b"_" + bytes(8)
    assert moment.read_bytes().count(row) == 3, "the row, and the two marks of the compaction"
    assert restored(servers, place) == dump(source)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to mount a disk")
def test_nothing_is_written_while_the_disk_is_not_mounted(servers, source, place):
    (disk := servers.directory / "disk").mkdir()
    place.mkdir()
    run("mount", "--bind", disk, place)
    servers.callback(subprocess.run, ["umount", "-lq", place])
    archiver = Archiver(source, place / "store")
    archiver.reaches(1)
    run("umount", "-l", place)
    archiver.says("is not mounted")
    last = put(source, "meanwhile")
    second = Archiver(source, place / "store")
    assert second.process.wait(60) == 1 and "is not mounted" in second.log.read_text()
    assert list(place.iterdir()) == []
    run("mount", "--bind", disk, place)
    archiver.reaches(last)
    assert spans(place / "store") == [(1, 1, last)]


def test_credentials_that_expire_are_refused(source, monkeypatch):
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"):
        monkeypatch.setenv(name, "x")
    monkeypatch.setenv("AWS_ENDPOINT_URL", source.url)
    code, said = attempt("kijabi", "backup", "archive", "s3://kijabi", f"--endpoints={source.url}")
    assert code == 1 and "AWS_SESSION_TOKEN expire" in said, said
