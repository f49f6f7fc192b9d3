"""What was acknowledged survives a power cut, on the only master and in a local volume."""

import contextlib
import itertools
import sys

import websocket

from harness import eventually
from harness.storage import claim, mounting
from life import checks, without_syncs

NUMBERS = itertools.count()


def survivors(cluster, master):
    """Writes an object and a synced file, cuts the power at once, and tells which of them is left."""
    api, name = cluster.client(), f"last-{next(NUMBERS)}"
    api.exec("writer", f"echo kept | dd of=/data/{name} conv=fsync && sync /data")
    api.configmaps.create({"metadata": {"name": name}})
    master.power_off()
    master.power_on()

    def read():
        with contextlib.suppress(websocket.WebSocketException):
            return [api.exec("writer", f"cat /data/{name} || true")]

    [content] = eventually(read, "the pod's return")
    return {"store": name in eventually(api.configmaps.names), "volume": content == "kept\n"}


def test_a_worker_gets_new_pods_after_a_power_cut_of_the_only_master(cluster):
    """The cut leaves the worker's idle watches open, with nobody at the other end."""
    master = cluster.found()
    cluster.join(cluster.new_machine(), as_master=False)
    checks.check(cluster)
    master.power_off()
    master.power_on()
    checks.check(cluster)


def test_power_cut(cluster):
    master = cluster.found()
    api = cluster.client()
    api.serviceaccounts.wait("default")
    api.persistentvolumeclaims.create(claim("data"))
    api.start(mounting("writer", {"data": "data"}))
    # The test can fail: the next boot does not sync.
    master.command_prefix = [sys.executable, "-IS", without_syncs.__file__]
    assert survivors(cluster, master) == {"store": True, "volume": True}
    kept = set(cluster.load.kept)
    assert kept and kept <= cluster.load.list(api)[0]
    # The kernel may just have written the pages by itself, so there are several tries.
    for _ in range(3):
        # This call is not skipped: only the last writes are at stake.
        master.run("sync --file-system $KIJABI_DATA")
        if not any(survivors(cluster, master).values()):
            return
    raise AssertionError("writes survived without a sync: the disk drops nothing")
