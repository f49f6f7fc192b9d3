"""With any one file missing, empty or cut short, a member has all its data or refuses to start."""

import json
import shutil
import subprocess
import tarfile

import pytest

from harness.released import DATA, Member, b64
from harness.servers import Servers, stop
from life import long
from life.damage import KINDS, damage

# RocksDB does not depend on what is in these.
UNREAD = ("LOCK", "LOG", "OPTIONS")


def young(servers, directory):
    """All its data is in the Raft log."""
    return Member(servers, directory)


def old(servers, directory):
    """It has a state, and a log without its beginning."""
    with tarfile.open(DATA / "a474df4/store-directory.tar.xz") as archive:
        archive.extractall(directory.parent)
    return Member(servers, directory, "--snapshot-count=10", "--snapshot-catchup-entries=1")


def keys(member):
    return member.ask("kv/range", key=b64("\0"), range_end=b64("\0"), keys_only=True).get("kvs")


@pytest.mark.parametrize("start", [young, pytest.param(old, marks=long)])
def test_any_damaged_file(start, capfd):
    with Servers() as servers:
        whole, copy = servers.directory / "store", servers.directory / "copy"
        member = start(servers, whole)
        for number in range(35):
            member.ask("kv/put", key=b64(f"n{number}"), value=b64("v" * 100))
        expected = keys(member)
        stop(member.process)
        files = [it.relative_to(whole) for it in whole.rglob("*") if it.is_file()]
        outcomes = {}
        for file, kind in ((file, kind) for file in files for kind in KINDS):
            if file.name.startswith(UNREAD) and kind != "missing":
                continue
            subprocess.run(["cp", "-a", "--sparse=always", whole, copy], check=True)
            damage(copy / file, kind)
            capfd.readouterr()
            try:
                member = Member(servers, copy)
                outcome = "rebuilt" if keys(member) == expected else "DATA LOST"
                stop(member.process)
            except RuntimeError:
                said = capfd.readouterr().err
                outcome = "named" if str(copy) in said and "panicked" not in said else said
            outcomes[f"{file} {kind}"] = outcome
            shutil.rmtree(copy)
        assert set(outcomes.values()) == {"rebuilt", "named"}, json.dumps(outcomes, indent=1)
