"""Backups, restores and the loss of the quorum, as backup.md and recovery.md describe them."""

import dataclasses
import re
from pathlib import Path

from harness import eventually

from . import checks
from .steps import need, power_off


@dataclasses.dataclass
class Backup:
    """It has the writes `kept` and none after `tried`, and the Nodes of these workers."""

    file: Path
    kept: set
    undone: set
    tried: int
    workers: list
    volume: tuple


def back_up(cluster):
    master, load = cluster.rng.choice(cluster.working(cluster.masters)), cluster.load
    file, kept = cluster.lan.directory / f"backup-{len(cluster.backups)}.tar", set(load.kept)
    cluster.type(master, f"kijabi backup cluster {file}")
    cluster.backups.append(
        Backup(file, kept, set(load.undone), load.tried, list(cluster.workers), cluster.volume)
    )
    master.run(f"kijabi backup status {file}")


def older_backup(cluster):
    """One that writes, pods and perhaps a worker are newer than."""
    need(cluster)
    if not cluster.backups:
        back_up(cluster)
        need(cluster, workers=cluster.rng.choice([0, 1, min(len(cluster.workers) + 1, 3)]))
        checks.check(cluster)
    return cluster.rng.choice(cluster.backups)


def go_back(cluster, backup, machine, command):
    """Runs a command that restores the backup, and returns its output."""
    load = cluster.load
    later = {it for it in set(load.kept) | load.undone if it > backup.tried}
    said = cluster.type(machine, command)
    load.kept, load.undone = set(backup.kept), backup.undone | later
    cluster.volume = backup.volume
    if machine not in cluster.masters:
        cluster.masters.append(machine)
    for name in {it.name for it in backup.workers} - {it.name for it in cluster.machines}:
        cluster.client().request("DELETE", f"/api/v1/nodes/{name}", check=False)
    return said


def restore_in_place(cluster, backup, master):
    others = [it for it in cluster.masters if it is not master]
    for other in others:
        other.stop()
        cluster.forget(other)
    go_back(cluster, backup, master, f"kijabi recover --force --from-backup {backup.file}")
    return others


def rejoin(cluster, masters):
    for machine in masters:
        if not machine.is_on:
            machine.boot()
        cluster.type(machine, "kijabi reset --force")
    for machine in masters[: cluster.rng.randint(0, len(masters))]:
        cluster.join(machine, as_master=True)
    for machine in masters:
        if machine not in cluster.masters:
            machine.power_off()


def restore(cluster):
    """In place, with the workers running; perhaps the same file twice."""
    backup, master = older_backup(cluster), cluster.rng.choice(cluster.masters)
    others = restore_in_place(cluster, backup, master)
    if cluster.rng.random() < 0.6:
        checks.check(cluster)
        restore_in_place(cluster, backup, master)
    rejoin(cluster, others)


def restore_elsewhere(cluster):
    """All masters are lost. The new one has the address of one of them, or the workers are told."""
    backup, lost = older_backup(cluster), list(cluster.masters)
    power_off(cluster, *lost)
    cluster.masters.clear()
    old = cluster.rng.choice(lost)
    name, address = (cluster.rng.choice([it, None]) for it in (old.name, old.address))
    new = cluster.new_machine(name, address)
    said = go_back(cluster, backup, new, new.setup_command(f"kijabi init --from-backup {backup.file}"))
    for worker in [] if address else cluster.workers:
        cluster.type(worker, worker.setup_command(re.search("kijabi join .*", said)[0]))


def lose_quorum(cluster):
    """Half or more of the masters are lost. One survivor goes on with all that it had received."""
    need(cluster, masters=cluster.rng.choice([2, 3, 3]))
    survivor, *others = cluster.rng.sample(cluster.masters, len(cluster.masters))
    code, said = survivor.attempt("kijabi recover --force")
    assert code != 0 and "nothing to recover" in said, said
    received, _ = cluster.load.list(cluster.client(survivor))
    lost = others[: (len(cluster.masters) + 1) // 2]
    power_off(cluster, *lost)
    eventually(lambda: "kijabi recover" in survivor.attempt("kijabi status")[1], "the remedy in the status")
    for other in others:
        if other not in lost:
            other.stop()
        cluster.forget(other)
    cluster.type(survivor, "kijabi recover --force")
    cluster.load.kept = received
    rejoin(cluster, others)
