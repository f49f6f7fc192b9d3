"""Keys that are damaged while a master runs: `status` tells, no backup has them, a restore mends them."""

import base64
import contextlib
import re

import pytest

from harness import eventually

pytestmark = pytest.mark.timeout(600)
ENCRYPTION = "pki/encryption-config.yaml"


@contextlib.contextmanager
def replaced(machine, name, text):
    file = machine.file(name)
    original = file.read_text()
    file.write_text(text)
    yield
    file.write_text(original)


def refuses(machine, command, why):
    code, said = machine.attempt(command)
    assert code and why in said, said


def test_damaged_keys_are_reported_kept_out_of_backups_and_restored(cluster):
    master, backup = cluster.found("--secrets-encryption"), cluster.lan.directory / "backup.tar"
    cluster.load.stop()
    master.run(f"kijabi backup cluster {backup}")
    other_key, keys = master.file("pki/apiserver.key").read_text(), master.file(ENCRYPTION).read_text()
    damage = {"pki/ca.key": other_key, "pki/etcd/ca.crt": "junk", "pki/sa.key": "junk", ENCRYPTION: "x: ["}
    for name, text in damage.items():
        with replaced(master, name, text):
            refuses(master, "kijabi status", name)
            refuses(master, f"kijabi backup cluster {backup}.new", name)
    # The machine would start with these, and could not read what it has written.
    other_keys = re.sub(r"[A-Za-z0-9+/]{43}=", base64.b64encode(bytes(32)).decode(), keys)
    for name, text in {ENCRYPTION: other_keys, "pki/sa.key": other_key}.items():
        with replaced(master, name, text):
            refuses(master, f"kijabi backup cluster {backup}.new", name)

    originals = {name: master.file(name).read_text() for name in damage}
    for name in ("pki/etcd/ca.crt", "pki/sa.key", ENCRYPTION):
        master.file(name).write_text(damage[name])
    master.run(f"kijabi recover --force --from-backup {backup}")
    assert {name: master.file(name).read_text() for name in damage} == originals
    eventually(lambda: master.run("kijabi status"), pause=1)
