"""A cluster has one backup schedule, and no change deletes what it would keep."""

import pytest
import yaml

from harness import eventually
from life import long, troubles
from life.test_settings import grow, in_force, started
from life.verdicts import complains

pytestmark = pytest.mark.timeout(1200)


def files(place):
    return set(place.glob("cluster-*.tar"))


def more(place, count=2):
    """Waits for so many new backups. All but the last have been followed by a pruning."""
    before = files(place)
    eventually(lambda: len(files(place) - before) >= count, f"{count} backups in {place}")
    return files(place)


def saved(machine):
    return yaml.safe_load(machine.file("machine.yaml").read_text())["control-plane"].get("backup")


def agree(machines, **wanted):
    eventually(lambda: all(wanted.items() <= (saved(it) or {}).items() for it in machines), str(wanted))


def test_any_master_changes_the_one_schedule(cluster):
    old, new = cluster.lan.directory / "old", cluster.lan.directory / "new"
    first = cluster.found(f"--backup-dir={old} --backup-every=2s --backup-keep=100")
    cluster.load.stop()
    _, second = grow(cluster, 2)
    eventually(lambda: len(files(old)) > 5)
    kept = files(old)
    second.run(f"kijabi settings set --backup-dir {old} --backup-every 3s")
    assert kept <= more(old) and "keep=100" in in_force(first)["backup-dir"]["value"]

    second.run(f"kijabi settings set --backup-dir {new}")
    more(new)
    before = files(old)
    first.restart()
    more(new)
    assert files(old) == before and f"Backups go to {new} every 3s" in first.run("kijabi settings")

    since = started(second)
    troubles.configure(first, "backup", saved(first) | {"keep": 2})
    agree(cluster.masters, keep=2)
    eventually(lambda: len(files(new)) == 2)
    second.run("kijabi backup unschedule")
    eventually(lambda: not saved(first) and not saved(second))
    assert started(second) == since


def test_a_schedule_that_returns_without_a_number_has_its_old_one(cluster):
    place = cluster.lan.directory / "place"
    master = cluster.found(f"--backup-dir={place} --backup-every=1s --backup-keep=100")
    cluster.load.stop()
    eventually(lambda: len(files(place)) > 5)
    kept = files(place)
    master.run("kijabi backup unschedule")
    eventually(lambda: not saved(master))
    master.run(f"kijabi settings set --backup-dir {place} --backup-every 2s")
    assert kept <= more(place) and saved(master)["keep"] == 100
    master.stop()
    master.file("machine.yaml").unlink()
    master.run(master.setup_command(f"kijabi init --backup-dir {place} --backup-every 1s"))
    assert kept <= more(place) and saved(master)["keep"] == 100


def test_every_master_makes_the_default_backups(cluster, master):
    _, second = grow(cluster, 2)
    second.file("backups").write_text("not a directory")
    # The hour until the first one is over.
    master.run("kijabi kv put --endpoints unix://$KIJABI_DATA/store.sock /kijabi/local-backups 0")
    eventually(lambda: files(master.file("backups")))
    complains(cluster, master, f"the last scheduled backup on {second} failed")
    second.file("backups").unlink()
    second.restart()
    eventually(lambda: files(second.file("backups")))
    assert "none known" not in eventually(lambda: second.run("kijabi status"), pause=1)


@long
def test_a_master_that_was_off_and_a_restore_keep_the_longer_retention(cluster):
    place, backup = cluster.lan.directory / "place", cluster.lan.directory / "backup.tar"
    first = cluster.found(f"--backup-dir={place} --backup-every=3s --backup-keep=2")
    cluster.load.stop()
    _, second, third = grow(cluster, 3)
    first.run(f"kijabi backup cluster {backup}")
    third.stop()
    troubles.configure(first, "backup", saved(first) | {"keep": 100})
    agree([second], keep=100)
    kept = more(place, 4)
    third.run(f"kijabi settings set --backup-dir {place} --backup-every 2s")
    agree(cluster.masters, keep=100)
    assert kept <= more(place)

    second.stop()
    third.stop()
    first.run(f"kijabi recover --force --from-backup {backup}")
    assert kept <= more(place, 4) and saved(first)["keep"] == 100
