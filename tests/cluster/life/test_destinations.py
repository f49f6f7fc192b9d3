"""Backups and the archive go only to the directories that were set, and go on after a restore."""

import os
import shutil

import pytest

from harness import eventually
from life import long
from life.model import OLDER
from life.test_backup_schedule import files, more, saved
from life.verdicts import complains

pytestmark = pytest.mark.timeout(1200)
ABSENT = "is not the directory that was set"


class Disk:
    """A disk that machines mount. Here, `point` shows what they have written without it."""

    def __init__(self, cluster, name):
        self.disk, self.point = cluster.lan.directory / f"{name}-disk", cluster.lan.directory / name
        self.disk.mkdir()
        self.point.mkdir()

    def mount(self, machine):
        machine.run(f"mount --bind {self.disk} {self.point}")
        return machine

    def unmount(self, machine):
        machine.run(f"umount --lazy {self.point}")

    def is_bare(self):
        return not list(self.point.iterdir())


def grows(place):
    before = set(place.glob("*.segment"))
    eventually(lambda: set(place.glob("*.segment")) - before, f"a segment in {place}")


def both_fail(cluster, machine):
    for text in ("the last scheduled backup", "the archive fails"):
        eventually(lambda text=text: ABSENT in complains(cluster, machine, text), pause=1)
    assert machine.attempt("kijabi status")[0] != 0


def test_a_missing_mount_is_an_error_also_after_a_restore(cluster):
    nas = Disk(cluster, "nas")
    # The archive is the mount point itself, which exists without its disk.
    flags = f"--backup-dir={nas.point}/backups --backup-every=2s --backup-keep=77 --archive-dir={nas.point}"
    master = cluster.found(flags, machine=nas.mount(cluster.new_machine()))
    cluster.load.stop()
    more(nas.disk / "backups")
    grows(nas.disk)

    nas.unmount(master)
    both_fail(cluster, master)
    master.run(f"kijabi settings set {flags} --archive-keep=100h")
    both_fail(cluster, master)
    assert nas.is_bare()
    nas.mount(master)
    backup = max(more(nas.disk / "backups"))
    grows(nas.disk)
    eventually(lambda: master.run("kijabi status"), pause=1)

    schedule = saved(master)
    master.power_off()
    heir = cluster.new_machine()
    heir.run(heir.setup_command(f"kijabi init --from-backup {backup}"))
    both_fail(cluster, heir)
    assert nas.is_bare() and saved(heir) == schedule
    nas.mount(heir)
    more(nas.disk / "backups")
    grows(nas.disk)
    eventually(lambda: heir.run("kijabi status"), pause=1)


@long
def test_a_master_that_joins_without_the_mount_and_a_clone_write_nothing(cluster):
    nas = Disk(cluster, "nas")
    flags = f"--backup-dir={nas.point}/backups --backup-every=1h --archive-dir={nas.point}/archive"
    first = cluster.found(flags, machine=nas.mount(cluster.new_machine()))
    cluster.load.stop()
    [backup] = eventually(lambda: files(nas.disk / "backups"))
    cluster.join(second := cluster.new_machine(), as_master=True)
    assert ABSENT in complains(cluster, first, f"the archive fails on {second}") and nas.is_bare()
    second.run(complains(cluster, second, ABSENT).split("`")[1])
    grows(nas.point / "archive")

    clone = cluster.new_machine()
    waiver = "--ignore-preflight-errors=ClusterRunning"
    said = clone.run(clone.setup_command(f"kijabi init --from-backup {backup} {waiver}"))
    assert said.count("not resumed") == 2 and str(nas.point) not in clone.file("machine.yaml").read_text()

    # Long before the next backup is due.
    nas.unmount(first)
    complains(cluster, first, "the last scheduled backup")


@long
@pytest.mark.skipif(OLDER not in os.environ, reason=f"{OLDER} names no older program")
def test_the_directory_of_an_earlier_release_goes_on_once_it_is_mounted(cluster):
    nas, cluster.program = Disk(cluster, "nas"), os.environ[OLDER]
    master = nas.mount(cluster.new_machine())
    cluster.found(f"--backup-dir={nas.point} --backup-every=2s --backup-keep=77", machine=master)
    cluster.load.stop()
    backup = max(more(nas.disk))
    master.stop()
    nas.unmount(master)
    master.install(shutil.which("kijabi"))
    master.start()
    complains(cluster, master, ABSENT)
    assert nas.is_bare()
    nas.mount(master)
    more(nas.disk)

    master.power_off()
    cluster.program = None
    heir = nas.mount(cluster.new_machine())
    heir.run(heir.setup_command(f"kijabi init --from-backup {backup}"))
    assert more(nas.disk) and saved(heir)["keep"] == 77
