"""A cluster with `--archive-dir` returns to any moment, on a new machine or in place."""

import base64
import json
import os

import pytest
import yaml

from harness import eventually
from harness.api import Api
from harness.lab import run
from harness.objects import named
from life import long
from life.test_settings import grow
from life.verdicts import complains
from store.archives import now, settled

pytestmark = pytest.mark.timeout(1500)


def write(api, name):
    data = {"word": base64.b64encode(name.encode()).decode()}
    eventually(lambda: api.secrets.create(named(name, data=data)))


def words(machine):
    secrets = eventually(lambda: Api(machine.file("admin.conf")).within("default").secrets.list())
    return sorted(base64.b64decode(it["data"]["word"]).decode() for it in secrets)


@pytest.mark.parametrize("masters", [1, pytest.param(3, marks=long)])
def test_all_masters_are_lost_after_a_rotation_of_the_encryption_key(cluster, masters):
    place = cluster.lan.directory / "archive"
    first = cluster.found(f"--secrets-encryption --archive-dir={place}")
    cluster.load.stop()
    grow(cluster, masters)
    write(cluster.client(), "early")
    before = settled(place, 2)
    first.run("kijabi secrets-encrypt rotate-keys")
    write(cluster.client(), "late")
    settled(place, 2)
    assert len(json.loads(run("kijabi", "backup", "status", place, "-wjson"))["spans"]) == 1
    for master in cluster.masters:
        master.power_off()

    heir = cluster.new_machine()
    said = heir.run(heir.setup_command(f"kijabi init --from-backup {place}"))
    assert words(heir) == ["early", "late"] and f"archive-dir is {place}, as before" in said, said
    heir.run(f"kijabi recover --force --from-backup {place} --to {before}")
    assert words(heir) == ["early"]


@long
def test_it_is_one_setting_and_its_failure_shows_in_the_status(cluster, master):
    place = cluster.lan.directory / "archive"
    assert "need --from-backup" in master.attempt(f"kijabi recover --force --to {now()}")[1]
    master.run(f"kijabi settings set --archive-dir {place} --archive-keep 100h")
    assert "unchanged" in master.run(f"kijabi settings set --archive-dir {place}")
    write(cluster.client(), "kept")
    before = settled(place, 2)
    write(cluster.client(), "mistake")
    settled(place, 2)
    master.run(f"kijabi backup drill {place} --to {before}")
    master.run(f"kijabi recover --force --from-backup {place} --to {before}")
    assert words(master) == ["kept"]
    settled(place, 2)
    assert "timeline 2" in master.run(f"kijabi backup status {place}")
    assert "give --timeline" in master.attempt(f"kijabi recover --force --from-backup {place}")[1]
    assert words(master) == ["kept"]

    place.rename(place.with_name("moved"))
    place.write_text("no directory")
    complains(cluster, master, "the archive fails")
    master.run("kijabi settings unset archive-dir")
    eventually(lambda: master.run("kijabi status"), pause=1)


@long
def test_a_recovery_keeps_the_archive_and_an_unfinished_rotation(cluster, master):
    place, backup = (cluster.lan.directory / it for it in ("archive", "backup.tar"))
    master.run(f"kijabi backup cluster {backup}")
    master.run(f"kijabi settings set --archive-dir {place} --archive-keep 1h")
    before = settled(place, 2)
    master.run(f"kijabi settings set --archive-dir {place} --archive-keep 100h")
    master.run("kijabi certs rotate-ca")
    for source in (f"{place} --to {before}", backup):
        master.run(f"kijabi recover --force --from-backup {source}")
        assert "100h" in master.run("kijabi settings")
        assert "unchanged" in master.run(f"kijabi settings set --archive-dir {place} --archive-keep 100h")
    assert master.file("pki/ca.crt").read_text().count("BEGIN") == 2
    master.run("kijabi certs rotate-ca --finish")
    assert master.file("pki/ca.crt").read_text().count("BEGIN") == 1
    assert "no rotation" in master.run("kijabi certs rotate-ca --finish")

    # The moment had a window of one hour, which must not return.
    settled(place, 2)
    master.power_off()
    heir = cluster.new_machine()
    heir.run(heir.setup_command(f"kijabi init --from-backup {place} --to {before} --archive-dir {place}/"))
    assert "keep" not in yaml.safe_load(heir.file("machine.yaml").read_text())["control-plane"]["archive"]
    unreachable = "AWS_ENDPOINT_URL=http://127.0.0.1:1 AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b"
    refusal = heir.attempt(f"{unreachable} kijabi backup drill s3://bucket/archive --to {before}")[1]
    assert "refused" in refusal and "is none" not in refusal, refusal


@long
def test_damaged_keys_and_a_failing_destination_do_no_harm(cluster):
    place = cluster.lan.directory / "archive"
    master = cluster.found(f"--secrets-encryption --archive-dir={place}")
    cluster.load.stop()
    write(cluster.client(), "secret")
    settled(place, 2)
    for key in map(master.file, ("pki/ca.key", "pki/encryption-config.yaml")):
        good = key.read_bytes()
        key.write_bytes(good[:40])
        settled(place, 2)
        master.run(f"kijabi backup drill {place}")
        key.write_bytes(good)
    # Without this file, the machine stops its roles, and the archiver writes a last segment.
    key.write_bytes(b"")
    eventually(lambda: b"the API server waits" in master.log.read_bytes())
    master.run(f"kijabi backup drill {place}")
    key.write_bytes(good)
    settled(place, 2)

    assert "--archive-dir" in master.attempt("kijabi settings set --archive-dir /proc/archive")[1]
    place.rename(place.with_name("unmounted"))
    master.run(complains(cluster, master, "is not the directory that was set").split("`")[1])

    # Opening a pipe hangs, like a dead mount.
    last = eventually(lambda: max(place.glob("*.segment"), default=None))
    os.mkfifo(last.with_stem(str(int(last.stem) + 2).zfill(len(last.stem))))
    complains(cluster, master, "s behind")
    master.run("kijabi settings unset archive-dir")
    eventually(lambda: master.run("kijabi status"), pause=1)
