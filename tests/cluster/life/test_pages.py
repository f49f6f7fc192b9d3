"""Recipes of docs/guides/cluster.md, backup.md and troubleshooting.md that the model does not draw, as they are typed."""

import re

import pytest
import yaml

from harness import Api, ApiError, eventually
from life import checks, long
from life.damage import complaint, damage

pytestmark = [long, pytest.mark.timeout(900)]
KUBECTL = "kubectl --kubeconfig $KIJABI_DATA/admin.conf"


def edit(machine, section, key, change):
    """Changes a setting in `machine.yaml` and restarts."""
    settings = yaml.safe_load(machine.file("machine.yaml").read_text())
    settings[section][key] = change(settings[section].get(key))
    machine.file("machine.yaml").write_text(yaml.safe_dump(settings))
    machine.restart()


def refusal(machine, file):
    """Starts a machine that has lost a file, and returns the line that it ends with."""
    logged = machine.log.stat().st_size
    machine.start()
    line = eventually(lambda: complaint(machine.log.read_bytes()[logged:].decode(), file))
    eventually(lambda: not machine.is_running())
    return line


def test_a_full_store_gets_a_larger_quota(cluster):
    master = cluster.found("--etcd-arg quota-backend-bytes=8388608")
    etcdctl = "cd $KIJABI_DATA && etcdctl --endpoints unix://store.sock"
    with pytest.raises(ApiError, match="database space exceeded"):
        for _ in range(100):
            body = {"metadata": {"generateName": "large-"}, "data": {"text": "x" * 900_000}}
            cluster.client().configmaps.create(body)
    assert "NOSPACE" in master.run(f"{etcdctl} alarm list")
    assert "NOSPACE" in master.attempt("kijabi status")[1]
    edit(master, "control-plane", "store-args", lambda given: [*given, "--quota-backend-bytes=8589934592"])
    eventually(lambda: master.attempt(f"{etcdctl} alarm disarm")[0] == 0)
    checks.check(cluster)
    assert "of 8192 MiB" in master.run("kijabi status")


def test_names_keys_and_settings_are_put_right(cluster):
    master, backup = cluster.found(), cluster.lan.directory / "backup.tar"
    by_name = f"{KUBECTL} --tls-server-name api.example.org get nodes"
    assert "x509: certificate is valid for" in master.attempt(by_name)[1]
    edit(master, "control-plane", "cert-extra-sans", lambda _: ["api.example.org"])
    assert master.name in eventually(lambda: master.run(by_name))

    master.run(f"kijabi backup cluster {backup}")
    unpack = f"mkdir {backup}.d && cd {backup}.d && tar xf {backup} && sha256sum -c SHA256SUMS"
    assert "store.snapshot: OK" in master.run(f"{unpack} && kijabi backup status store.snapshot")
    master.stop()
    damage(master.file("pki/ca.key"), "missing")
    assert "tar xf BACKUP pki" in refusal(master, "pki/ca.key")
    master.run(f"cd $KIJABI_DATA && tar xf {backup} pki")
    assert master.file("pki/ca.key").stat().st_mode & 0o077 == 0
    master.start()
    checks.check(cluster)

    fresh = master.run(f"kijabi init --dry-run --data-dir {backup}.x --ignore-preflight-errors=all")
    assert re.search(f"^node-ip: .?{master.address}", fresh, re.M), fresh
    assert not backup.with_suffix(".tar.x").exists()

    worker = cluster.new_machine()
    cluster.join(worker, as_master=False)
    copied = worker.directory / "local.conf"
    copied.write_bytes(master.file("local.conf").read_bytes())
    assert worker.name in worker.run(f"kubectl --kubeconfig {copied} get nodes")
    keys = f"--cacert {backup}.ca --cert {backup}.crt --key {backup}.key"
    for name, ending in (
        ("ca.crt", "ca"),
        ("healthcheck-client.crt", "crt"),
        ("healthcheck-client.key", "key"),
    ):
        master.run(f"cp $KIJABI_DATA/pki/etcd/{name} {backup}.{ending}")
    assert master.name in worker.run(f"etcdctl --endpoints https://{master.address}:2379 {keys} member list")


def test_a_floating_address_is_added_and_one_of_two_stores_is_damaged(cluster):
    first, floating = cluster.found(), cluster.lan.new_address()
    edit(first, "cluster", "floating-address", lambda _: floating)
    eventually(lambda: Api(first.file("admin.conf")).server == f"https://{floating}:6443")
    laptop = Api(first.file("admin.conf"))
    maps = laptop.within("kube-system").configmaps

    eventually(lambda: maps.patch("kubeadm-config", {"data": {"floatingAddress": floating}}))
    second = cluster.new_machine()
    cluster.join(second, as_master=True)
    assert Api(second.file("admin.conf")).server == laptop.server
    checks.check(cluster)

    received, _ = cluster.load.list(cluster.client(second))
    first.stop()
    # The second has a copy of the first.
    for name in ("identity", "peers"):
        damage(first.file(f"store/member/{name}"), "empty")
    assert "`kijabi reset` and then `kijabi join`" in refusal(first, "store/member/identity")
    cluster.type(second, "kijabi recover --force")
    cluster.load.kept = received
    cluster.reset(first)
    cluster.join(first, as_master=True)
    checks.check(cluster)
    assert len(eventually(lambda: laptop.request("GET", "/api/v1/nodes", timeout=5).json()["items"])) == 2
