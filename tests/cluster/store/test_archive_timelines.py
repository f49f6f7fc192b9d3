"""The last moment of a store that was lost outlasts the window, until a command drops it."""

# ruff: noqa: F811

import shutil

import pytest

from harness import eventually
from harness.bucket import bucket
from harness.lab import run
from harness.members import KIJABI, attempt, kill, start
from store.archives import (
    Archiver,
    dump,
    place,  # noqa: F401
    put,
    refusal,
    restored,
    snapshots,
    source,  # noqa: F401
    spans,
    status,
)

pytestmark = pytest.mark.timeout(900)


def lose(source, archiver):
    """Starts the store again, empty. Returns what it had."""
    archiver.reaches(put(source, "a"))
    archiver.reaches(put(source, "b"))
    lost = dump(source)
    gaps = archiver.log.read_text().count("begins again")
    kill(source)
    shutil.rmtree(source.directory)
    start(KIJABI, source)
    eventually(lambda: archiver.log.read_text().count("begins again") > gaps)
    eventually(lambda: archiver.metric("revision") == 1)
    return lost


def pass_window(names):
    """Waits until the newest snapshot is pruned."""
    newest = max(it for it in names() if it.endswith(".lz4"))
    eventually(lambda: newest not in names(), "the window's end")


@pytest.mark.parametrize("kind", ["directory", "bucket"])
def test_a_lost_store_stays_until_it_is_dropped(servers, source, place, kind):
    with bucket("127.0.0.1") as objects:
        where = place if kind == "directory" else "s3://kijabi"

        def names():
            return [it.name for it in place.iterdir()] if kind == "directory" else list(objects)

        archiver = Archiver(source, where, "--keep=3s")
        first = lose(source, archiver)
        assert "give --timeline" in refusal(servers, where)
        pass_window(names)
        put(source, "second")
        second = lose(source, archiver)
        archiver.stop()
        archiver.start()
        pass_window(names)
        archiver.stop()

        assert [it[::2] for it in spans(where)] == [(1, first[0]), (2, second[0]), (3, 1)]
        assert status(where)["ended"] == [1, 2] and sum("-t1-" in it for it in names()) == 1
        assert restored(servers, where, "--timeline=1") == first
        assert "has not ended" in attempt("kijabi", "backup", "drop", where, "--timeline=3")[1]
        assert "does not have" in attempt("kijabi", "backup", "drop", where, "--timeline=4")[1]

        assert "are removed" in run("kijabi", "backup", "drop", where, "--timeline=1")
        assert not any("-t1-" in it for it in names()) and status(where)["ended"] == [2]
        assert "give --timeline" in refusal(servers, where)
        archiver.start()
        eventually(lambda: not any(it.endswith(".dropped") for it in names()))
        archiver.stop()
        assert restored(servers, where, "--timeline=2") == second


def test_a_timeline_that_is_dropped_within_the_window_goes_with_it(servers, source):
    with bucket("127.0.0.1") as objects:
        archiver = Archiver(source, where := "s3://kijabi")
        lost = lose(source, archiver)
        assert "stay until" in run("kijabi", "backup", "drop", where, "--timeline=1")
        assert restored(servers, where) == dump(source) and restored(servers, where, "--timeline=1") == lost
        archiver.stop()
        Archiver(source, where, "--keep=2s")
        eventually(lambda: not any("-t1-" in it or it.endswith(".dropped") for it in list(objects)))


def test_the_last_snapshot_that_is_whole_stays(servers, source, place):
    archiver = Archiver(source, place)
    archiver.reaches(1)
    run("etcdctl", f"--endpoints={source.url}", "user", "add", "bob:pw")
    eventually(lambda: len(snapshots(place)) == 2)
    lost = lose(source, archiver)
    archiver.stop()
    whole, damaged, _ = snapshots(place)
    damaged.write_bytes(damaged.read_bytes()[:-40])
    archiver = Archiver(source, place, "--keep=2s")
    pass_window(lambda: [it.name for it in place.iterdir()])
    archiver.stop()
    assert restored(servers, place, "--timeline=1") == lost
    whole.unlink()
    assert whole.name in str(status(place, 1)["faults"]) and "give --timeline" in refusal(servers, place)
