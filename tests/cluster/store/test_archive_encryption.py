"""An archive that is encrypted: who opens it, and what its destination shows."""

# ruff: noqa: F811

import shutil
from pathlib import Path

import pytest

from harness import eventually
from harness.bucket import bucket
from harness.lab import run
from harness.members import attempt
from store.archives import Archiver, dump, place, put, refusal, restored, snapshots, source  # noqa: F401

PLACE = "s3://kijabi/archive"
PLANTED = "Xq7-planted-value-9zKw"
AGE = b"age-encryption.org/v1\n"
needs_age = pytest.mark.skipif(not shutil.which("age"), reason="needs age")


def keygen(file: Path) -> tuple[Path, str]:
    """The file, and its public key."""
    return file, run("kijabi", "backup", "keygen", file).strip()


def refused(*words: object) -> str:
    code, said = attempt("kijabi", *words)
    assert code != 0, said
    return said


def test_a_bucket_needs_a_choice_and_shows_nothing(servers, source):
    (key, public), (wrong, _) = (keygen(servers.directory / it) for it in ("key", "wrong"))
    endpoints, text = f"--endpoints={source.url}", key.read_text()
    assert key.stat().st_mode & 0o777 == 0o600
    assert "exists" in refused("backup", "keygen", key) and key.read_text() == text
    with bucket("127.0.0.1") as objects:
        for flags, why in [
            ([], "--recipient unencrypted"),
            ([f"--recipient={public}"], "a key of its own"),
            ([f"--recipient={public},unencrypted", f"--identity={key}"], "not both"),
            ([f"--recipient={public[:-1]}"], "give a public key"),
            ([f"--identity={__file__}"], "line 1 is no private key"),
        ]:
            assert why in refused("backup", "archive", PLACE, endpoints, *flags)
        assert not objects

        put(source, "in-snapshot", PLANTED)
        archiver = Archiver(source, PLACE, f"--identity={key}")
        archiver.reaches(put(source, "first"))
        archiver.reaches(put(source, "in-segment", PLANTED))
        archiver.kill()
        before = dict(objects)
        assert "is encrypted" in refused("backup", "archive", PLACE, endpoints)
        assert "another key" in refused("backup", "archive", PLACE, endpoints, f"--identity={wrong}")
        assert objects == before
        archiver.start()
        deleted = int(source.call("kv/deleterange", key="aW4tc2VnbWVudA==")["header"]["revision"])
        archiver.reaches(deleted)
        archiver.stop()

        assert len([it for it in objects if ".snapshot" in it]) == 1, "it has resumed"
        assert [it for it in objects if not objects[it].startswith(AGE)] == ["archive/kijabi-archive.txt"]
        for word in (PLANTED, "in-segment", text.split()[-1], "KIJABI-SECRET"):
            assert word.encode() not in b"".join(objects.values())

        # As an editor on Windows saves it.
        key.write_bytes(b"\xef\xbb\xbf" + text.strip().replace("\n", "\r\n").encode())
        assert restored(servers, PLACE, f"--identity={key}") == dump(source)
        assert "is encrypted" in refusal(servers, PLACE)
        assert "another key" in refusal(servers, PLACE, f"--identity={wrong}")
        assert "timeline 1" in run("kijabi", "backup", "status", PLACE, f"--identity={key}")
        assert "has not ended" in refused("backup", "drop", PLACE, "--timeline=1", f"--identity={key}")
        said = attempt("kijabi", "backup", "deletions", PLACE, "in-segment", f"--identity={key}")[1]
        advice = said.partition("into the running store: ")[2].splitlines()[0]
        source.call("kv/compaction", revision=put(source, "later"))
        run("sh", "-c", f"{advice} {endpoints} --yes --allow-gap")
        assert PLANTED in run("kijabi", "kv", "get", "in-segment", endpoints)


def test_a_new_key_opens_the_whole_archive_and_the_old_one_nothing_new(servers, source, place):
    (old, _), (new, _), (offline, public) = (keygen(servers.directory / it) for it in ("a", "b", "c"))
    (both := servers.directory / "both").write_text(new.read_text() + old.read_text())
    moments = []
    for flags in ([], [f"--identity={old}"], [f"--identity={both}", f"--recipient={public}"]):
        archiver = Archiver(source, place, *flags)
        archiver.reaches(put(source, f"key{len(moments)}"))
        archiver.stop()
        moments.append(dump(source))
    for moment in moments:
        assert restored(servers, place, f"--identity={offline}", f"--to-revision={moment[0]}") == moment
    assert "another key" in refusal(servers, place, f"--identity={old}")

    # The file of secrets only saves giving the old key.
    (place / "keys.age").write_bytes((place / "keys.age").read_bytes()[:-1])
    assert restored(servers, place, f"--identity={old}", f"--identity={new}") == moments[-1]


def test_damage_is_told_from_a_wrong_key_and_old_files_are_pruned(servers, source, place):
    key, _ = keygen(servers.directory / "key")
    archiver = Archiver(source, place, f"--identity={key}")
    archiver.reaches(put(source, "a"))
    archiver.reaches(put(source, "b"))
    archiver.stop()
    last = max(place.glob("*.segment"))
    for file in (snapshots(place)[0], last):
        whole = file.read_bytes()
        for damaged in (whole[:-1], whole[:40] + b"?" + whole[41:]):
            file.write_bytes(damaged)
            assert f"{file} is damaged" in refused("backup", "status", place, f"--identity={key}")
        file.write_bytes(whole)
    last.write_bytes(damaged)
    archiver = Archiver(source, place, f"--identity={key}", "--keep=2s")
    eventually(lambda: not last.exists(), "pruning")
    archiver.stop()
    assert restored(servers, place, f"--identity={key}") == dump(source)


@needs_age
def test_stock_age_makes_the_key_and_opens_the_files(servers, source, place):
    run("age-keygen", "-o", key := servers.directory / "key")
    archiver = Archiver(source, place, f"--identity={key}")
    archiver.reaches(put(source, "a"))
    archiver.stop()
    for file, start in (
        (snapshots(place)[0], b"\x04\x22\x4d\x18"),
        (max(place.glob("*.segment")), b"KJBARCH"),
    ):
        run("age", "-d", "-i", key, "-o", opened := servers.directory / file.name, file)
        assert opened.read_bytes().startswith(start)


def test_a_private_key_in_the_place_of_a_public_one_or_a_file_is_not_printed(servers, place):
    text = keygen(servers.directory / "key")[0].read_text()
    private = text.split()[-1]
    (config := servers.directory / "config.yaml").write_text(f"backup-recipient: {private}\n")
    for words in (
        ("backup", "archive", place, f"--recipient={private}"),
        ("backup", "archive", place, "--identity", private),
        ("backup", "deletions", place, "a", "--identity", text),
        ("backup", "cluster", place, "--backup-recipient", private),
        ("init", f"--data-dir={place}", f"--config={config}"),
    ):
        said = refused(*words)
        assert "AGE-SECRET-KEY-(hidden)" in said and private[-20:] not in said, words


@needs_age
def test_a_snapshot_that_stock_age_has_encrypted_is_not_called_damaged(servers, source, place):
    key, public = keygen(servers.directory / "key")
    run("kijabi", "backup", "save", plain := servers.directory / "plain", f"--endpoints={source.url}")
    run("age", "-r", public, "-o", file := servers.directory / "snapshot.age", plain)
    for words in (
        ("backup", "status", file, f"--identity={key}"),
        ("backup", "restore", file, f"--identity={key}", f"--data-dir={place}"),
        ("backup", "hash", file),
        ("import", file, f"--data-dir={place}"),
    ):
        said = refused(*words)
        assert "age --decrypt" in said and "damaged" not in said, said
