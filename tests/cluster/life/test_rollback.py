"""The ways back from an upgrade, which begins at the release in KIJABI_OLDER_BINARY if that is set."""

import json
import os
import signal
from itertools import dropwhile

import pytest

from harness import eventually
from harness.lab import run
from harness.machines import compiled, kill
from life import checks, long, programs
from life.test_upgrade import impostor, refused, runs

pytestmark = [long, pytest.mark.timeout(1800)]
ETCDCTL = "cd $KIJABI_DATA && etcdctl --endpoints unix://store.sock"
# Ends a program of this size before its `main`, while a file exists.
BUG = """#include <string.h>
#include <sys/stat.h>
#include <unistd.h>
__attribute__((constructor)) static void bug(int n, char **v) {
    struct stat own;
    if (n > 1 && !strcmp(v[1], "run") && !stat("/proc/self/exe", &own) && own.st_size == %d && !access("%s", 0))
        _exit(134);
}"""


@pytest.fixture
def releases(cluster, monkeypatch):
    def install(machine, _):
        os.link(old, machine.directory / "bin/kijabi")
        machine.program = old

    old, new = programs.pair(cluster.lan.directory)
    monkeypatch.setattr("harness.machines.Machine.install", install)
    monkeypatch.setattr("harness.machines.COMMAND_SECONDS", 900)
    return old, new


def leads(cluster, machine):
    leases = cluster.client().within("kube-system").leases
    holders = [
        leases.get(it)["spec"]["holderIdentity"] for it in ("kube-scheduler", "kube-controller-manager")
    ]
    return all(it.startswith(f"{machine}_") for it in holders) and cluster.leader() is machine


def test_a_cluster_goes_there_and_back_under_writes(cluster, releases):
    (old, new), cluster.write_every = releases, 0.5
    cluster.found("--secrets-encryption")
    for as_master in (True, True, False):
        cluster.join(cluster.new_machine(), as_master)
    first, second, third, worker = cluster.machines

    cluster.say("a canary that crashes stops the upgrade")
    with second.spawn(f"exec {new} upgrade {new} --skip {third},{worker}") as command:
        try:
            assert any(f"{first} restarts" in line for line in command.stdout)
            assert f"now at the upgrade of {first}" in third.run("kijabi settings")
            assert any("is the canary" in line for line in command.stdout)
            assert "under way" not in third.run("kijabi settings")
            eventually(lambda: leads(cluster, first), pause=1)
            os.kill(first.pid(), signal.SIGKILL)
            said = command.stdout.read()
        finally:
            kill(command)
    assert "the canary has failed" in said and "the old program runs there again" in said, said
    assert all(runs(it, old) for it in cluster.machines)

    cluster.say("the installed command gets a canary, too")
    print(second.run(f"kijabi upgrade {new} --canary 20s"))
    assert all(runs(it, new) for it in cluster.machines) and leads(cluster, first)
    cluster.client().secrets.create({"metadata": {"name": "new"}, "data": {"a": "Yg=="}})
    lease = first.run(f"{ETCDCTL} lease grant 3600").split()[1]
    third.run(f"{ETCDCTL} put leased value --lease {lease} && {ETCDCTL} lease keep-alive --once {lease}")
    first.run("kijabi backup cluster $KIJABI_DATA/new.tar")

    cluster.say("one machine goes back without an API, and then the others")
    first.stop()
    second.stop()
    assert "only this machine goes back" in third.run("kijabi upgrade --rollback")
    first.start()
    second.start()
    checks.until(cluster, checks.writes_succeed)
    assert "another program" in refused(first, "--finish")
    assert "3 of 4 machines went back" in first.run("kijabi upgrade --rollback")
    assert all(runs(it, old) and os.listdir(it.directory / "bin") == ["kijabi"] for it in cluster.machines)
    checks.check(cluster)
    assert cluster.client().secrets.get("new")["data"] == {"a": "Yg=="}
    assert "leased" in second.run(f"{ETCDCTL} lease timetolive --keys {lease}")
    first.run("kijabi backup status $KIJABI_DATA/new.tar")
    cluster.say(f"all {len(cluster.load.kept)} acknowledged writes are there")


def test_one_machine_goes_back_by_itself_until_the_upgrade_is_finished(cluster, releases):
    (old, new), master, armed = releases, cluster.found(), cluster.lan.directory / "armed"
    cluster.load.stop()
    cluster.join(worker := cluster.new_machine(), as_master=False)
    with master.spawn(f"exec {new} upgrade {new}") as command:
        assert any(
            "is trying a new program" in it for it in dropwhile(lambda it: "canary" not in it, command.stdout)
        )
        kill(command)
    assert "1 of 2 machines went back" in master.run("kijabi upgrade --rollback")
    worker.power_off()
    bug = compiled(armed.with_name("bug.so"), BUG % (new.stat().st_size, armed), "-shared", "-fPIC")
    master.restart(f"LD_PRELOAD={bug}")
    upgrade, settings = f"{new} upgrade {new} --skip {worker}", master.file("machine.yaml")

    eventually(lambda: "--ignore node" in master.attempt(f"{new} upgrade {new} --dry-run --timeout 1s")[1])
    master.file("scheduler.yaml").write_text("kind: Unknown")
    code, said = master.attempt(upgrade)
    assert code == 1 and "kube-scheduler fails" in said and runs(master, old), said
    assert "these problems remain" in master.run(f"{upgrade} --ignore role")
    master.file("scheduler.yaml").unlink()

    before = settings.read_text()
    settings.write_text(f"{before}of-a-later-release: true\n")
    assert "of-a-later-release" in refused(master, "--rollback --local")
    settings.write_text(before)
    armed.touch()
    # The static program of `make dist` ignores LD_PRELOAD.
    for _ in range(0 if "NEEDED" in run("readelf", "--dynamic", new) else 2):
        os.kill(killed := master.pid(), signal.SIGKILL)
        eventually(lambda: master.pid() != killed and cluster.client().nodes.list(), pause=1)
    os.kill(master.pid(), signal.SIGKILL)
    eventually(lambda: runs(master, old), pause=1)
    armed.unlink()

    assert "has crashed 3 times" in master.run(upgrade)
    assert "cannot be left out" in refused(master, f"--finish --skip {master},{worker}")
    master.run(f"{ETCDCTL} del /kijabi/level && kijabi upgrade --finish --skip {worker}")
    level = json.loads(master.run(f"{ETCDCTL} get --print-value-only /kijabi/level"))
    assert level == json.loads(master.run("kijabi program-versions"))
    assert os.listdir(master.directory / "bin") == ["kijabi"]
    assert "no previous program is kept" in refused(master, "--rollback --local")

    master.run(f"{ETCDCTL} put /kijabi/level '{json.dumps(level | {'kubernetes': 'v1.99.0'})}'")
    master.restart()
    eventually(lambda: "the cluster's level is" in master.file("last-error").read_text())


def test_only_the_last_upgrade_goes_back_and_never_for_an_operators_step(cluster, releases):
    (_, new), master = releases, cluster.found()
    cluster.load.stop()
    cluster.join(worker := cluster.new_machine(), as_master=False)
    master.run(f"{new} upgrade {new} --canary 0s")
    (newest := new.with_name("newest")).write_bytes(new.read_bytes() + b"\0")
    with master.spawn(f"exec kijabi upgrade {newest}") as command:
        eventually(lambda: "duration=360s" in master.log.read_text())
        kill(command)

    def stays_down():
        eventually(lambda: not any("upgrade-task" in it for it in master.processes()))
        return not master.is_running()

    master.stop()
    assert stays_down()
    settings = master.file("machine.yaml")
    before = settings.read_text()
    settings.write_text(before.replace("control-plane:\n", "control-plane:\n  store-args: [--unknown]\n"))
    for _ in range(3):
        assert master.attempt("kijabi run")[0] == 1 and stays_down()
    settings.write_text(before)
    master.start()
    eventually(lambda: master.run("kijabi status"), pause=1)
    assert runs(master, newest)

    assert f"{worker} was no part of the last upgrade" in master.run("kijabi upgrade --rollback")
    assert "Nothing was changed" in refused(master, "--rollback")
    assert runs(master, new) and runs(worker, new)


def test_no_waiver_costs_the_scheduler_or_the_quorum(cluster, releases):
    (_, new), first = releases, cluster.found()
    cluster.load.stop()
    for _ in range(2):
        cluster.join(cluster.new_machine(), as_master=True)
    _, second, third = cluster.masters
    first.file("scheduler.yaml").write_text("kind: Unknown")
    upgrade = f"{new} upgrade {new} --canary 3s --skip {third} --ignore role"
    assert f"{first} is the canary" in first.run(upgrade)
    lease = cluster.client().within("kube-system").leases.get("kube-scheduler")
    assert not lease["spec"]["holderIdentity"].startswith(f"{first}_")

    third.power_off()
    checks.until(cluster, checks.writes_succeed)
    assert "would lose its quorum" in refused(first, "--rollback")
    waived = "--ignore store,api-server,node,network,role --timeout 20s"
    assert "would lose its quorum" in refused(
        first, f"{impostor(new.with_name('any'))} --skip {third} {waived}"
    )
    assert runs(first, new) and runs(second, new)


def test_an_unfinished_upgrade_is_shown(cluster, releases):
    (_, new), master = releases, cluster.found()
    cluster.load.stop()
    master.run(f"{new} upgrade {new}")
    assert "kijabi upgrade --finish" in master.attempt("kijabi status")[1]
    master.run("kijabi upgrade --finish")
    assert not cluster.status(master)["upgradeUnfinished"]
