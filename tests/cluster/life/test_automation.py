"""Commands as a playbook runs them: at once, again, and without looking at the cluster first."""

import re

import pytest

from harness import eventually
from life import long

pytestmark = pytest.mark.timeout(900)
TOKEN, KEY = "--token=123456.1234567890123456", f"--certificate-key={'1' * 64}"
TRUSTING = f"{TOKEN} --discovery-token-unsafe-skip-ca-verification"


def refused(machine, command):
    code, said = machine.attempt(command)
    assert code == 1, said
    return said


def test_machines_that_start_together_form_a_cluster_with_its_arguments(cluster):
    first, second = cluster.new_machine(), cluster.new_machine()
    join = second.setup_command(f"kijabi join {first.address} {TRUSTING} --control-plane {KEY}")
    assert "cannot read cluster-info" in refused(second, f"{join} --discovery-timeout=1s")
    joining = second.spawn(join)
    assert any("waiting for the cluster" in line for line in joining.stdout)
    flags = ["tls-min-version=VersionTLS13", "profiling=false", "api-audiences=shop"]
    cluster.found(TOKEN, KEY, "--upload-certs", *(f"--apiserver-arg={it}" for it in flags), machine=first)
    cluster.load.stop()
    said = joining.communicate()[0]
    assert joining.returncode == 0, said
    for machine in (first, second):
        ask = "curl -sSk --noproxy '*' https://127.0.0.1:6443/version"
        assert "gitVersion" in machine.run(ask)
        assert "alert" in machine.attempt(f"{ask} --tls-max 1.2")[1]
    status = cluster.status(first)
    assert status["apiServers"][0]["version"].startswith(f"v{status['apiLevel']}.")
    assert not status["upgradeUnfinished"]

    second.stop()
    assert "would lose its quorum" in refused(second, "kijabi reset --force")
    assert second.file("store/member/identity").exists()


@long
def test_no_command_ends_the_quorum(cluster, master):
    for _ in range(2):
        cluster.join(cluster.new_machine(), as_master=True)
    _, second, third = cluster.masters
    eventually(lambda: master.run("kijabi status"), pause=1)
    third.power_off()
    for command in ("reset --force", "certs renew"):
        assert f"first start or `kijabi remove` {third}" in refused(second, f"kijabi {command}")
    second.stop()
    assert "would lose its quorum" in refused(second, "kijabi reset --force")
    second.start()
    eventually(lambda: master.run(f"kijabi remove {third}"), pause=1)
    for reset in [it.spawn("kijabi reset --force") for it in (master, second)]:
        assert "belongs to no cluster" in reset.communicate()[0]


@pytest.mark.parametrize("is_restored", [False, pytest.param(True, marks=long)])
def test_a_cluster_prunes_only_its_own_backups(cluster, is_restored):
    place, seen = cluster.lan.directory / "backups", set()
    flags = f"--backup-dir={place} --backup-every=1s --backup-keep=1"
    master = cluster.found(flags)
    cluster.load.stop()
    eventually(lambda: [*place.glob("*.tar")])
    cluster.reset(master)
    (place / "cluster-20200101T000000Z.tar").write_text("not a backup")
    others = set(place.glob("*.tar"))
    master.run(master.setup_command(f"kijabi init {flags}" + f" --from-backup={max(others)}" * is_restored))

    def has_pruned():
        seen.update(own := set(place.glob("*.tar")) - others)
        return len(own) == 1 and len(seen) > 2

    eventually(has_pruned)
    assert all(it.exists() for it in others)


def test_a_master_joins_through_a_balancer_that_only_the_certificate_names(cluster):
    balancer = cluster.new_machine()
    first = cluster.found(f"--tls-san={balancer.address}")
    cluster.load.stop()
    forward = f"socat TCP-LISTEN:6443,fork,reuseaddr TCP:{first.address}:6443"
    balancer.run(f"setsid --fork {forward} >/dev/null 2>&1")
    cluster.join(second := cluster.new_machine(), as_master=True, server=balancer.address)
    balancer.power_off()
    eventually(lambda: second.run("kijabi status"), pause=1)
    assert len(cluster.status(second)["store"]["members"]) == 2


@long
def test_commands_at_the_endpoint_neither_found_a_second_cluster_nor_restart_a_worker(cluster):
    endpoint = "--control-plane-endpoint=192.168.1.9"
    cluster.found(TOKEN, endpoint, "--floating-address=192.168.1.9")
    cluster.load.stop()
    eventually(lambda: cluster.api.request("GET", "/readyz", timeout=2))
    other = cluster.new_machine()
    assert "ERROR ControlPlaneEndpoint" in refused(other, other.setup_command(f"kijabi init {endpoint}"))
    other.run(join := other.setup_command(f"kijabi join 192.168.1.9 {TRUSTING}"))
    pid = other.file("kijabi.pid").read_text()
    other.run(re.sub(r"123456\.", "abcdef.", join))
    assert other.file("kijabi.pid").read_text() == pid


@long
def test_masters_without_a_quorum_take_their_old_addresses_back(cluster, master):
    cluster.join(cluster.new_machine(), as_master=True)
    eventually(lambda: master.run("kijabi status"), pause=1)
    old = {it: it.address for it in cluster.masters}
    for machine in old:
        machine.power_off()
        machine.address = cluster.lan.new_address()
    for machine in old:
        machine.power_on()
        eventually(lambda: machine.address in machine.run("ss -Hltn sport 2380"))
    for machine, address in old.items():
        machine.set_address(address)
    eventually(lambda: cluster.supervise() or master.run("kijabi status"), pause=1)
