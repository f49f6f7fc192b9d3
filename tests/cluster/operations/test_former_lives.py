"""Machines and data from the past: restored, rolled back, copied, given up for lost, or with a wrong clock."""

import json
import os
import shutil
import signal

import pytest

from harness import ApiError, eventually, pod
from harness.api import Api
from harness.machines import shifted
from harness.own_lab import FIRST, MASTERS, WORKER, private_lab

pytestmark = [pytest.mark.long("KIJABI_OPERATIONS"), pytest.mark.timeout(900)]

FLOATING = "192.168.1.9"
_, SECOND, THIRD = MASTERS


def status(lab, machine):
    return json.JSONDecoder().raw_decode(lab.kijabi(machine, "status -o json", check=None))[0]


def complains(lab, machine, text):
    def check():
        said = lab.kijabi(machine, "status", check=False)
        assert text in said, said
        return said

    return eventually(check)


def through(lab, machine):
    """A client of this machine's own API server."""
    api = Api(lab.data(machine) / "admin.conf")
    api.server = f"https://{(lab.folder / machine / 'net').read_text().split()[0]}:6443"
    return api


def each(lab, command, *machines):
    for machine in machines:
        lab.control(command, machine)


def copy_disk(source, target):
    shutil.rmtree(target / "pki", ignore_errors=True)
    shutil.rmtree(target / "store", ignore_errors=True)
    skipped = shutil.ignore_patterns("agent", "history", "store.sock", "kijabi.*")
    shutil.copytree(source, target, ignore=skipped, dirs_exist_ok=True)


def join(lab, machine, master, as_master=False, flags=""):
    key = f"--certificate-key {lab.kijabi(master, 'certs upload').split()[-1]}" if as_master else ""
    line = lab.kijabi(master, f"token create --print-join-command {key}").removeprefix("kijabi")
    link = lab.folder / machine / "admin.conf"
    lab.kijabi(machine, f"{line} {flags} --node-name {machine} --detached --admin-kubeconfig {link}")


def test_workers_tell_a_restored_cluster_what_has_happened_since(tmp_path):
    with private_lab("r", 1, workers=2) as lab:
        admin, late = lab.admin(), "w2-k8s"
        lab.kijabi(late, "reset --force")
        admin.nodes.delete(late)
        admin.serviceaccounts.wait("default")
        old = admin.start(pod("moves", nodeName=WORKER))["status"]["podIP"]
        lab.kijabi(FIRST, f"backup cluster {tmp_path}/backup.tar")
        lab.control("halt", WORKER)
        lab.control("start", WORKER)
        admin.pods.wait("moves", lambda it: it["status"]["podIP"] != old)
        new = admin.pods.wait_condition("moves", "Ready")["status"]["podIPs"]
        join(lab, late, FIRST)

        for _ in range(2):
            lab.kijabi(FIRST, f"recover --force --from-backup {tmp_path}/backup.tar")
            admin.pods.wait("moves", lambda it: it["status"]["podIPs"] == new, timeout=30)
            admin.nodes.wait_condition(late, "Ready")
        admin.nodes.delete(late)
        complains(lab, late, "Node does not exist")
        join(lab, late, FIRST)


def test_a_master_gets_the_encryption_key_that_it_has_lost(tmp_path):
    with private_lab("r", 3, "--secrets-encryption", workers=0) as lab:
        first, third, file = lab.admin(), through(lab, THIRD), "pki/encryption-config.yaml"
        first.secrets.create({"metadata": {"name": "early"}})
        # It then reads with the new key, but still writes with the old one.
        lab.cut_off(FIRST, "secrets-encrypt rotate-keys", after=f"{THIRD} reads with the new key")
        lab.control("halt", THIRD)
        copy_disk(lab.data(THIRD), tmp_path)
        lab.control("start", THIRD)
        lab.kijabi(FIRST, "secrets-encrypt rotate-keys")
        lab.control("halt", THIRD)
        copy_disk(tmp_path, lab.data(THIRD))
        lab.control("start", THIRD)
        late = eventually(lambda: third.secrets.create({"metadata": {"generateName": "late-"}}))
        assert first.secrets.get(late["metadata"]["name"]) and third.secrets.get("early")

        keys = (lab.data(FIRST) / file).read_text()
        each(lab, "halt", *MASTERS)
        for name in MASTERS:
            (lab.data(name) / file).unlink()
        each(lab, "start", *MASTERS)
        assert "6443 does not answer" in complains(lab, THIRD, "is missing or older")
        assert "is missing or older" in lab.kijabi(THIRD, f"backup cluster {tmp_path}/b.tar", check=False)
        (lab.data(FIRST) / file).write_text(keys)
        lab.healthy(THIRD)
        assert {(lab.data(name) / file).read_text() for name in MASTERS} == {keys}


def test_a_full_store_is_emptied_through_the_floating_address_after_its_holder_is_lost():
    flags = [f"--floating-address={FLOATING}", "--etcd-arg=quota-backend-bytes=8000000"]
    with private_lab("r", 1, *flags, workers=2) as lab:
        masters = [FIRST, WORKER, "w2-k8s"]
        for name in masters[1:]:
            lab.kijabi(name, "reset --force")
            join(lab, name, FIRST, as_master=True, flags=flags[1])
        with pytest.raises(ApiError, match="database space exceeded"):
            api = through(lab, FIRST)
            for number in range(100):
                api.configmaps.create({"metadata": {"name": f"c{number}"}, "data": {"a": "x" * 200_000}})
        complains(lab, FIRST, "NOSPACE: delete objects")
        lost = status(lab, FIRST)["floatingAddress"]["holder"]
        lab.control("halt", lost)
        admin = lab.admin()
        eventually(lambda: admin.request("GET", "/readyz", timeout=2))
        admin.configmaps.delete_collection()
        lab.control("start", lost)
        lab.healthy(lost)
        eventually(lambda: sum(f"{FLOATING}/32" in lab.on(name, "ip address") for name in masters) == 1)
        eventually(lambda: lab.admin().secrets.create({"metadata": {"generateName": "after-"}}))


def test_a_wrong_clock_is_named_and_splits_nothing():
    past, future = shifted("-2d"), shifted("+2y")
    with private_lab("r", 3, workers=0) as lab:

        def typed(clock, *words):
            words = ["kijabi", *words, "--data-dir", lab.data(THIRD)]
            return lab.control("exec", THIRD, "env", *clock, *words, check=False)

        for clock in (past, future):
            lab.control("halt", THIRD)
            lab.control("start", THIRD, *clock)
            eventually(lambda: lab.on(THIRD, "ss -Hltn sport 2380"))
            said = typed(clock, "status")
            assert "clock" in said and "kijabi recover" not in said, said
            assert "may have a quorum" in typed(clock, "recover", "--force")
        lab.control("halt", THIRD)
        lab.control("start", THIRD)
        lab.healthy(THIRD)


def test_the_best_survivor_recovers_and_the_lost_masters_return():
    with private_lab("r", 5, f"--floating-address={FLOATING}", workers=0) as lab:
        best, stale = "m4-k8s", "m5-k8s"
        lab.healthy(best)
        lab.control("halt", stale)
        api = through(lab, best)
        kept = eventually(lambda: api.configmaps.create({"metadata": {"generateName": "kept-"}}))
        each(lab, "halt", *MASTERS, best)
        each(lab, "start", best, stale)
        complains(lab, stale, f"kijabi recover on {best}")
        assert f"{best} has writes that this" in lab.kijabi(stale, "recover --force", check=False)
        os.kill(status(lab, stale)["machine"]["pid"], signal.SIGSTOP)
        assert "192.168.1.14:2380" in lab.kijabi(best, "recover --force", check=False)
        lab.control("halt", stale)
        lab.kijabi(best, "recover --force")
        assert api.configmaps.get(kept["metadata"]["name"])

        # One returns alone. Three have a quorum before they reach the survivor.
        lab.control("start", stale)
        complains(lab, stale, "recovered without this machine")
        lab.control("cut", best)
        each(lab, "start", *MASTERS)
        eventually(lambda: through(lab, FIRST).nodes.list())
        lab.control("mend", best)
        for name in (*MASTERS, best):
            complains(lab, name, "the cluster is split")
        for name in MASTERS:
            assert "saved this side" in lab.kijabi(name, "reset --force")
        join(lab, FIRST, best, as_master=True)
        lab.healthy(FIRST)


def test_a_copy_of_a_master_does_not_displace_it():
    with private_lab("r", 3) as lab:
        admin = lab.admin()
        lab.kijabi(WORKER, "reset --force")
        admin.nodes.delete(WORKER)
        lab.control("halt", THIRD)
        copy_disk(lab.data(THIRD), lab.data(WORKER))
        lab.control("start", THIRD)
        lab.healthy(THIRD)
        lab.control("start", WORKER)
        complains(lab, WORKER, "a copy of the one that runs at 192.168.1.12")
        lab.kijabi(WORKER, "reset --force")
        assert "https://192.168.1.12:2380" in lab.healthy(THIRD)

        # While the original is off, the copy is that machine at a new address.
        lab.control("halt", THIRD)
        copy_disk(lab.data(THIRD), lab.data(WORKER))
        lab.control("start", WORKER)
        assert "https://192.168.1.101:2380" in lab.healthy(WORKER)
        lab.control("start", THIRD)
        complains(lab, THIRD, "a copy of the one that runs at 192.168.1.101")


def test_backups_outlive_their_machine_and_their_failures_are_reported(tmp_path):
    place = tmp_path / "backups"
    with private_lab("r", 3, f"--backup-dir={place}", "--backup-every=10s", workers=0) as lab:
        lab.control("halt", FIRST)
        eventually(lambda: lab.kijabi(SECOND, f"remove {FIRST}"))
        assert THIRD in lab.control("exec", SECOND, "kubectl", "get", "nodes")
        lab.control("start", FIRST)
        complains(lab, FIRST, "`kijabi reset` and then `kijabi join`")
        shutil.rmtree(place)
        place.write_text("not a directory")
        for name in (SECOND, THIRD):
            complains(lab, name, "the last scheduled backup on")
        place.unlink()
        complains(lab, THIRD, "is not the directory that was set")
        place.mkdir()
        (place / ".kijabi-destination").touch()
        lab.healthy(THIRD)
        assert list(place.glob("cluster-*.tar"))

        lab.control("halt", THIRD)
        lab.kijabi(SECOND, "recover --force")
        before = set(place.glob("cluster-*.tar"))
        eventually(lambda: set(place.glob("cluster-*.tar")) - before)
        lab.kijabi(SECOND, "backup unschedule")
        leases = through(lab, SECOND).within("kube-system").leases
        leases.wait("kijabi-backup", lambda it: not it["spec"].get("holderIdentity"))
        lab.healthy(SECOND)
