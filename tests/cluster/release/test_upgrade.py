"""Three masters of the last release are upgraded by hand, as docs/guides/upgrade.md says, under steady writes."""

import functools
import os
import random

import pytest

from harness import eventually
from harness.machines import Lan
from life import belongings, checks, model, steps
from life.cluster import Cluster

HISTORY = "KUBECONFIG=$KIJABI_DATA/admin.conf kijabi history configmap/notes"


def has_history(machine, *words):
    eventually(lambda: all(it in machine.run(HISTORY) for it in words), f"{words} in the history", pause=1)


def test_three_masters_keep_their_history_volumes_and_backups():
    if model.OLDER not in os.environ:
        pytest.skip(f"{model.OLDER} names no older program")
    with Lan() as lan:
        cluster = Cluster(lan, random.Random(0), os.environ[model.OLDER], interruptions=0, write_every=0.5)
        scheduled, old_backup = lan.directory / "scheduled", lan.directory / "old.tar"
        try:
            first = cluster.found("--secrets-encryption", f"--backup-dir={scheduled}", "--backup-every=1m")
            for _ in range(2):
                cluster.join(cluster.new_machine(), as_master=True)
            for machine in cluster.machines:
                eventually(functools.partial(machine.run, model.IMPORT_IMAGE), f"the image on {machine}")
            checks.check(cluster)
            belongings.create(cluster)
            belongings.check(cluster)
            notes = cluster.client().configmaps
            notes.create({"metadata": {"name": "notes"}, "data": {"word": "first"}})
            notes.patch("notes", {"data": {"word": "second"}})
            for machine in cluster.masters:
                has_history(machine, "first", "second")
            first.run(f"kijabi backup cluster {old_backup}")
            eventually(lambda: list(scheduled.glob("*.tar")), "a scheduled backup")

            steps.upgrade(cluster)

            earlier = set(scheduled.glob("*.tar"))
            checks.until(cluster, belongings.old_service_answers)
            checks.check(cluster)
            belongings.check(cluster)
            notes.patch("notes", {"data": {"word": "third"}})
            for machine in cluster.masters:
                has_history(machine, "first", "second", "third")
            eventually(lambda: set(scheduled.glob("*.tar")) - earlier, "a backup by the new program")

            cluster.load.stop()
            for machine in cluster.machines:
                machine.power_off()
            new = cluster.new_machine()
            new.run(new.setup_command(f"kijabi init --from-backup {old_backup}"))
            assert cluster.client(new).secrets.get("first")["data"] == {"a": "Yg=="}
            has_history(new, "first", "second")
            assert "third" not in new.run(HISTORY)
        finally:
            for machine in lan.machines:
                print(f"== {machine}", *machine.log.read_text().splitlines()[-30:], sep="\n")
