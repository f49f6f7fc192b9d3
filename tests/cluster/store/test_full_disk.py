"""A full follower that the quorum needs, with the default sizes of the log and of RocksDB's files."""

import base64
import os
import shutil
import subprocess

from harness import eventually
from harness.lab import run
from harness.members import KIJABI, cluster, kill, start

MIB = 1 << 20


def key(number):
    return base64.b64encode(b"%03d" % number).decode()


def put(member, number):
    command = ["etcdctl", "--endpoints", member.url, "put", f"{number:03}"]
    eventually(lambda: subprocess.run(command, input=os.urandom(MIB), capture_output=True).returncode == 0)


def delete_and_compact(member, *deletions):
    answer = eventually(
        lambda: member.call("kv/txn", success=[{"request_delete_range": it} for it in deletions])
    )
    revision = answer["header"]["revision"]
    eventually(lambda: member.call("kv/compaction", revision=revision))


def count(member):
    return int(member.call("kv/range", key=key(0), range_end=key(999), count_only=True)["count"])


def is_leader(member):
    status = member.call("maintenance/status")
    return status["leader"] == status["header"]["member_id"]


def is_full(member):
    return "NOSPACE" in str(member.call("maintenance/status").get("errors"))


def restart(member):
    """Its stop flushes the state. Returns what RocksDB has logged."""
    member.process.terminate()
    member.process.wait()
    logged = "".join(it.read_text() for it in member.directory.rglob("LOG"))
    member.start(KIJABI)
    eventually(lambda: count(member))
    return logged


def test_rocksdb_does_not_compact_in_the_room_that_it_has_lent(servers):
    disk = servers.directory / "disk"
    disk.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=250m", "tmpfs", disk)
    servers.callback(run, "umount", "--lazy", disk)
    small, *others = members = cluster(servers, 3)
    small.directory = disk / "data"
    start(KIJABI, *members)
    for number in range(26):
        put(others[0], number)
    eventually(lambda: count(small) == 26)
    restart(small)
    follower, leader = sorted(others, key=is_leader)

    def fill():
        """Leaves the room for a compaction of all files, and 8 MiB. The member may free some of its log."""
        with (disk / "filler").open("ab") as filler:
            filler.write(bytes(max(0, shutil.disk_usage(disk).free - 34 * MIB)))
        return is_full(small)

    eventually(fill)
    for number in range(26, 39):
        put(leader, number)
    kill(follower)
    eventually(lambda: count(small) == 39)

    # The puts have taken half of the room. RocksDB would compact after every fourth flush.
    restart(small)
    for number in range(5):
        delete_and_compact(small, {"key": key(number)}, {"key": key(38 - number)})
        assert "Compacting" not in restart(small)

    delete_and_compact(small, {"key": key(0), "range_end": key(39)})
    put(small, 0)
    run("etcdctl", "--endpoints", small.url, "alarm", "disarm")
    eventually(lambda: not is_full(small))
    eventually(lambda: "disable_auto_compactions: false" in next(small.directory.rglob("LOG")).read_text())
