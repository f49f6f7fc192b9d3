"""An archive in a bucket that lists wrongly, falls silent, or wants checksums."""

# ruff: noqa: F811

import itertools
import random
import re

import pytest

from harness import eventually
from harness.bucket import bucket
from harness.members import attempt
from store.archives import Archiver, dump, put, refusal, restored, source, spans  # noqa: F401

pytestmark = pytest.mark.timeout(900)

PLACE = "s3://kijabi/archive"
ERROR = "<Error><Code>InternalError</Code><Message>Try again.</Message></Error>"
EMPTY = "<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>"
TOKEN = "<NextContinuationToken>.*</NextContinuationToken>"


@pytest.fixture
def objects():
    with bucket("127.0.0.1") as found:
        yield found


def segment(number):
    return f"archive/{number:012}.segment"


def without(page, keys):
    return re.sub("<Contents><Key>(.*?)</Key>.*?</Contents>", lambda it: "" if it[1] in keys else it[0], page)


def test_a_restore_has_the_last_revision_or_fails(servers, source, objects):
    archiver = Archiver(source, PLACE)
    for number in range(8):
        archiver.reaches(put(source, f"k{number}"))
    archiver.stop()
    objects.page_keys = 4
    for spoil, why in [
        (lambda page: page if segment(1) in page else ERROR, "InternalError"),
        (lambda page: page if segment(1) in page else "<html></html>", "cannot list"),
        (lambda page: page if segment(1) in page else EMPTY, "is incomplete"),
        (lambda page: re.sub(TOKEN, "", page), "ListObjectsV2"),
        (lambda page: re.sub(TOKEN, "<NextContinuationToken>a</NextContinuationToken>", page), "not end"),
    ]:
        objects.spoil = spoil
        assert why in refusal(servers, PLACE)
        assert attempt("kijabi", "backup", "status", PLACE)[0] == 1
    for unlisted in (range(3, 1000), range(2, 6)):
        objects.spoil = lambda page, unlisted=unlisted: without(page, set(map(segment, unlisted)))
        assert restored(servers, PLACE) == dump(source)


@pytest.mark.parametrize("reply", [ERROR, EMPTY], ids=["error", "empty"])
def test_an_archiver_goes_on_at_the_end_after_a_bad_listing(servers, source, objects, reply):
    archiver = Archiver(source, PLACE, "--keep=2s")
    archiver.reaches(put(source, "a"))
    eventually(lambda: segment(1) not in objects, "pruning")
    archiver.stop()
    pages = itertools.count()
    objects.spoil = lambda page: page if next(pages) else reply
    archiver = Archiver(source, PLACE, "--keep=1h")
    archiver.reaches(put(source, "b"))
    archiver.stop()
    assert segment(1) not in objects and restored(servers, PLACE) == dump(source)


def test_an_archiver_lists_once_and_still_prunes_and_misses_a_snapshot(servers, source, objects):
    def snapshots():
        return sorted(it for it in list(objects) if it.endswith(".lz4"))

    archiver = Archiver(source, PLACE, "--keep=20s")
    archiver.reaches(put(source, "a"))
    archiver.stop()
    objects.listings = 0
    archiver.start()
    archiver.reaches(put(source, "b"))
    eventually(lambda: segment(1) not in objects, "pruning", timeout=120)
    assert "is missing" not in archiver.log.read_text()
    del objects[lost := snapshots()[-1]]
    archiver.says(f"{lost} is missing")
    eventually(lambda: snapshots()[-1] > lost)
    archiver.stop()
    assert objects.listings == 1 and restored(servers, PLACE) == dump(source)


def test_a_silent_reply_is_logged_and_given_up(source, objects):
    archiver = Archiver(source, PLACE)
    archiver.reaches(put(source, "a"))
    objects.stall = ("GET", 404)
    eventually(lambda: objects.stall is None)
    last = put(source, "b")
    archiver.says("the archive is behind")
    eventually(lambda: archiver.metric("revision") == last, "a new connection", timeout=180)
    archiver.says("has caught up")
    assert "stopped responding" in archiver.log.read_text() and spans(PLACE)[-1][2] == last


@pytest.mark.parametrize("is_locked", [True, False])
def test_uploads_have_checksums_if_the_bucket_asks(servers, source, objects, is_locked):
    objects.needs_checksums, objects.refuses_checksums = is_locked, not is_locked
    # Its snapshot takes several parts.
    for number in range(10):
        put(source, f"large{number}", random.randbytes(1_000_000))
    archiver = Archiver(source, PLACE)
    archiver.reaches(put(source, "a"))
    archiver.stop()
    assert "has failed" not in archiver.log.read_text() and restored(servers, PLACE) == dump(source)
