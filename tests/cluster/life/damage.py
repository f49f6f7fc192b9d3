"""A file of a data directory is lost. The machine rebuilds it, or names it in one line."""

import os
import re
from pathlib import Path

from . import recoveries
from .steps import need, power_off

KINDS = ["missing", "empty", "cut short"]
# The test's own, and the content of images and containers, which containerd does not verify.
FOREIGN = re.compile(r"kijabi\.log|agent/images/|agent/containerd/root/.*/(snapshots|blobs)/")
# So that the hundreds of an agent's files do not hide the few others.
AREAS = ["store/", "pki/", "node/", "agent/", "[^/]*$"]


def files(machine):
    """The regular files of the data directory, relative to it."""
    root = machine.file("")
    paths = [Path(directory, name) for directory, _, names in os.walk(root) for name in names]
    # What is mounted inside, such as a pod's namespace, is not on the disk.
    paths = [
        it for it in paths if it.is_file() and not it.is_symlink() and it.stat().st_dev == root.stat().st_dev
    ]
    found = [str(it.relative_to(root)) for it in paths]
    return sorted(it for it in found if not FOREIGN.match(it))


def damage(path, kind):
    """Cuts in the middle of what was written: the rest of a log's file is reserved space."""
    if kind == "missing":
        path.unlink()
    else:
        os.truncate(path, 0 if kind == "empty" else len(path.read_bytes().rstrip(b"\0")) // 2)


def complaint(log, file):
    """The error in a log that names the file; for the store, its directory."""
    place = re.match("store(?=/)|.*", file)[0]
    lines = (line for line in log.splitlines() if line.startswith("kijabi: ") or " ERROR " in line)
    return next((line for line in lines if f"/{place}" in line), None)


def lose_file(cluster):
    area = cluster.rng.choice(AREAS)
    need(cluster, masters=3 if area == "store/" and len(cluster.masters) == 2 else 1)
    machine = cluster.rng.choice(cluster.masters if area in ("store/", "pki/") else cluster.machines)
    if area == "store/" and len(cluster.masters) == 1:
        recoveries.back_up(cluster)
    power_off(cluster, machine)
    machine.boot()
    candidates = [it for it in files(machine) if re.match(area, it)]
    file, kind = candidates[int(cluster.rng.random() * len(candidates))], cluster.rng.choice(KINDS)
    content, logged = machine.file(file).read_bytes(), machine.log.stat().st_size
    damage(machine.file(file), kind)
    cluster.say(f"{machine}: {file} is {kind}")
    machine.start()
    if area == "store/" and len(cluster.masters) > 1:
        return  # The member repairs itself.

    def remedy():
        if not machine.is_on:
            return True
        line = complaint(machine.log.read_bytes()[logged:].decode(errors="replace"), file)
        if not line:
            return False
        cluster.say(f"{machine} says: {line}")
        if area != "store/":
            machine.stop()
            machine.file(file).write_bytes(content)
            machine.start()
        else:
            require("kijabi recover --from-backup" in line, line)
            recoveries.restore_in_place(cluster, cluster.backups[-1], machine)
        return True

    cluster.remedies.append(remedy)


def require(holds, line):
    """Not an assertion, which would only be tried again."""
    if not holds:
        raise RuntimeError(f"no remedy in: {line}")
