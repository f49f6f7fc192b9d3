"""Every file of a machine damaged, and commands cut off again and again. Part of `make prove`."""

import itertools
import re

import pytest

from harness import eventually
from life import checks, long, recoveries
from life.damage import KINDS, complaint, damage, files

pytestmark = [long, pytest.mark.timeout(1800)]
# What cannot be made again. The store's own files are in test_damaged_store.py.
NAMED = {
    "master": r"machine\.yaml|pki/.*(ca\.crt|\.key)|store/member/identity|agent/.*\.db$",
    "worker": r"machine\.yaml|node/(ca\.crt|client\.pem)|agent/.*\.db$",
}


def machine_of(cluster, role):
    cluster.found()
    if role == "worker":
        cluster.join(cluster.new_machine(), as_master=False)
    checks.check(cluster)
    return cluster.machines[-1]


@pytest.mark.parametrize("role", NAMED)
def test_damaged_files_are_rebuilt(cluster, role):
    machine = machine_of(cluster, role)
    for kind in KINDS:
        machine.power_off()
        machine.boot()
        for file in files(machine):
            if not re.match(f"store/|{NAMED[role]}", file):
                damage(machine.file(file), kind)
        machine.start()
        checks.check(cluster)


@pytest.mark.parametrize("role", NAMED)
def test_damaged_files_are_named_and_reset_works(cluster, role):
    machine = machine_of(cluster, role)
    machine.stop()
    named = [file for file in files(machine) if re.match(NAMED[role], file) and file[-3:] != ".db"]
    silent = []
    for file, kind in itertools.product(named, KINDS):
        path = machine.file(file)
        content, logged = path.read_bytes(), machine.log.stat().st_size
        others = {it: machine.file(it).read_bytes() for it in named if it != file}
        damage(path, kind)
        machine.start()

        def outcome():
            log = machine.log.read_bytes()[logged:].decode()
            if complaint(log, file):
                return "named"
            if "containerd runs" in log:
                return "rebuilt" if path.exists() and path.stat().st_size else "still lost"
            return "kijabi: " in log and log

        if (found := eventually(outcome, f"{file} {kind}")) not in ("rebuilt", "named"):
            silent.append((file, kind, found))
        machine.stop()
        assert others == {it: machine.file(it).read_bytes() for it in others}, (file, kind)
        if found != "rebuilt":
            path.write_bytes(content)
    assert not silent
    machine.start()
    checks.check(cluster)
    for file, kind in zip(files(machine), itertools.cycle(KINDS)):
        if machine.file(file).exists():
            damage(machine.file(file), kind)
    cluster.reset(machine)
    assert not machine.is_running() and not checks.generations(machine)
    assert not files(machine)


def test_a_worker_without_its_serving_certificate_waits_for_the_cluster(cluster):
    worker = machine_of(cluster, "worker")
    [master] = cluster.masters
    master.stop()
    worker.stop()
    damage(worker.file("node/serving.crt"), "missing")
    worker.start()
    eventually(lambda: "waiting for the node's serving certificate" in worker.log.read_text())
    master.start()
    eventually(worker.file("node/serving.crt").exists)
    checks.check(cluster)


def test_containerds_databases_are_named_and_made_anew(cluster):
    machine = machine_of(cluster, "master")
    databases = [file for file in files(machine) if file.endswith(".db")]
    assert len(databases) >= 2
    for file, kind in itertools.product(databases, ["missing", "cut short"]):
        machine.power_off()
        machine.boot()
        logged = machine.log.stat().st_size
        damage(machine.file(file), kind)
        machine.start()
        if not (file.endswith("/meta.db") and kind == "missing"):
            line = eventually(lambda: complaint(machine.log.read_bytes()[logged:].decode(), file))
            assert "`kijabi down`" in line
            machine.run("kijabi down")
            machine.start()
        checks.check(cluster)


def cut_off_everywhere(machine, command):
    """Kills a command later and later, until a run comes to its end."""
    outputs = (machine.interrupt(command, 0, 0.03 * 1.4**run) for run in range(26))
    return next(said for said in outputs if said is not None)


def test_commands_that_are_cut_off_are_run_again(cluster):
    cluster.type = cut_off_everywhere
    first = cluster.found()
    cluster.join(cluster.new_machine(), as_master=False)
    for _ in range(2):
        cluster.join(cluster.new_machine(), as_master=True)
    checks.check(cluster)
    recoveries.back_up(cluster)
    cluster.reset(cluster.masters[-1])
    checks.check(cluster)
    recoveries.restore_in_place(cluster, cluster.backups[0], first)
    checks.check(cluster)
    recoveries.restore_elsewhere(cluster)
    checks.check(cluster)
