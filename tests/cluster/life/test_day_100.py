"""What a machine needs long after its setup: files that are gone, retired keys, renewals and a full log."""

import base64
import json

import pytest

from harness import eventually
from harness.machines import shifted
from harness.monitoring import Samples
from life import long
from life.cluster import JOIN_MASTER
from life.test_automation import refused
from life.test_settings import grow, in_force, login, started
from life.verdicts import complains

pytestmark = pytest.mark.timeout(1200)
TOKENS = "apiserver-arg:token-auth-file"


def configured(machine, command, flags):
    """The command with these flags in its --config."""
    machine.run(f"echo '{json.dumps(flags)}' >/run/flags")
    return machine.setup_command(f"{command} --config /run/flags")


def test_a_master_starts_from_its_cached_copies_and_status_says_if_it_would_not(cluster):
    master = cluster.new_machine()
    master.run("echo one,guest,1 >/run/tokens")
    cluster.found("--apiserver-arg token-auth-file=/run/tokens", machine=master)
    cluster.load.stop()
    master.power_off()
    master.power_on()
    master.run("test ! -e /run/tokens")
    eventually(lambda: master.run("kijabi status"), pause=1)
    assert login(master, "one") == 200 and not in_force(master)[TOKENS]["afterRestart"]

    master.run("echo torn >/run/tokens")
    assert "token-auth-file" in complains(cluster, master, "starts with its cached copy")
    master.restart()
    eventually(lambda: login(master, "one") == 200)
    master.run("echo two,guest,1 >/run/tokens")
    master.restart()
    eventually(lambda: login(master, "two") == 200)
    assert login(master, "one") == 401

    settings = master.file("machine.yaml")
    settings.write_text(settings.read_text().replace("/run/tokens", "/run/other"))
    assert "/run/other" in complains(cluster, master, "would not start again")
    master.restart()
    eventually(lambda: not master.is_running())
    master.run(f"kijabi settings unset {TOKENS}")
    assert login(master, "two") == 401


def test_prune_unsets_only_what_has_left_the_file(cluster):
    master, kept = cluster.new_machine(), ["max-requests-inflight=800"]
    master.run("echo one,guest,1 >/run/tokens")
    flags = {"apiserver-arg": [*kept, "token-auth-file=/run/tokens"], "kubelet-arg": ["max-pods=50"]}
    assert "did you mean traefik?" in master.run(configured(master, "kijabi init --disable traefk", flags))
    master.run("kijabi settings set --tls-san by-hand.test; rm /run/tokens")
    init = configured(master, "kijabi init", {"apiserver-arg": kept})
    assert "[settings] unchanged" in master.run(init)
    assert "maxPods: 50 -> (not set)" in master.run(f"{init} --prune --dry-run")
    assert login(master, "one") == 200

    master.stop()
    assert "[settings] changed" in master.run(f"{init} --prune")
    assert login(master, "one") == 401
    names = {it for it in in_force(master) if ":" in it}
    assert names == {"apiserver-arg:max-requests-inflight", "tls-san:by-hand.test"}
    assert "[settings] unchanged" in master.run(f"{init} --prune")


@long
def test_another_master_prunes_and_an_override_gives_way_to_the_clusters_value(cluster):
    first, second, name = cluster.new_machine(), cluster.new_machine(), "etcd-arg:snapshot-count"
    flags = {"etcd-arg": ["snapshot-count=7000"]}
    first.run(configured(first, "kijabi init", flags | {"tls-san": ["old.test"]}))
    join = first.run(JOIN_MASTER).strip()
    second.run(configured(second, join, {"etcd-arg": ["snapshot-count=8000"]}))
    second.run(configured(second, f"{join} --prune", {}))
    assert in_force(second)[name]["value"] == "7000" and "tls-san:old.test" in in_force(second)
    second.run(configured(second, "kijabi init --prune", flags))
    assert "tls-san:old.test" not in in_force(first) and in_force(first)[name]["value"] == "7000"


def test_a_restore_names_the_key_that_it_lacks_and_changes_nothing(cluster):
    master, backup = cluster.new_machine(), cluster.lan.directory / "backup.tar"

    def write_keys(**secrets):
        keys = [{"name": k, "secret": base64.b64encode(v * 32).decode()} for k, v in secrets.items()]
        rule = {"resources": ["secrets"], "providers": [{"aescbc": {"keys": keys}}]}
        head = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration"}
        master.run(f"echo '{json.dumps(head | {'resources': [rule]})}' >/run/keys")

    write_keys(old=b"a")
    cluster.found(flag := "--apiserver-arg encryption-provider-config=/run/keys", machine=master)
    cluster.load.stop()
    cluster.client().secrets.create({"metadata": {"name": "kept"}, "data": {"a": "Yg=="}})
    master.run(f"kijabi backup cluster {backup}")
    recover, before = f"kijabi recover --force --from-backup {backup}", started(master)
    for keys in ({"new": b"b"}, {"old": b"b"}):
        write_keys(**keys)
        assert 'keys that /run/keys lacks: "aescbc old"' in refused(master, recover)
    assert started(master) == before and not master.file("store/restore.new").exists()
    write_keys(new=b"b", old=b"a")
    master.run(recover)
    assert eventually(lambda: cluster.client().secrets.get("kept"))["data"] == {"a": "Yg=="}

    cluster.reset(master)
    write_keys(new=b"b")
    init = f"kijabi init --from-backup {backup}"
    assert '"aescbc old"' in refused(master, master.setup_command(f"{init} {flag}"))
    assert not master.file("machine.yaml").exists() and not master.file("pki/ca.key").exists()


@long
def test_masters_renew_in_turns_and_down_tells_of_a_lost_quorum(cluster, master):
    masters = _, second, third = grow(cluster, 3)

    def issued():
        return [it.file("pki/apiserver.crt").stat().st_mtime for it in masters]

    def check_turns(before):
        first, middle, last = eventually(
            lambda: min(now := issued()) > max(before) and sorted(now), timeout=180
        )
        assert min(middle - first, last - middle) > 1
        eventually(lambda: "under way" not in master.run("kijabi settings"), pause=1)

    before, commands = issued(), [it.spawn("kijabi certs renew") for it in masters]
    said = [it.communicate()[0] for it in commands]
    assert all("renewed" in it for it in said) and sum("waiting for" in it for it in said) >= 2, said
    check_turns(before)

    assert "quorum" not in third.run("kijabi down")
    assert "no quorum now: 1 of 3" in second.run("kijabi down")

    (clock := cluster.lan.directory / "clock").write_text("+0")
    variables = [it for it in shifted("") if it != "FAKETIME="]
    for machine in masters:
        machine.restart(*variables, f"FAKETIME_TIMESTAMP_FILE={clock}", "FAKETIME_CACHE_DURATION=1")
    eventually(lambda: master.run("kijabi status"), pause=1)
    before = issued()
    clock.write_text("+340d")
    check_turns(before)


def test_the_log_is_rotated_and_memory_is_exported(cluster, master):
    master.stop()
    log = master.file("kijabi.log")
    log.unlink()
    log.write_text("old\n" * (9 << 20))
    master.run("setsid --fork kijabi run >>$KIJABI_DATA/kijabi.log 2>&1 </dev/null")
    eventually(lambda: log.stat().st_size < 1 << 20 and "containerd runs" in log.read_text())
    assert master.file("kijabi.log.1").read_text().count("old\n") >= 9 << 20

    def has_memory():
        samples = Samples(cluster.client().request("GET", "/metrics").text)
        names = ["allocator_live_bytes", "store_rocksdb_memory_bytes", "history_rocksdb_memory_bytes"]
        sizes = [samples.sum(f"kijabi_{it}") for it in names]
        assert min(sizes) > 0 and 1 << 20 < sizes[0] < samples.sum("process_resident_memory_bytes"), sizes
        return True

    eventually(has_memory, pause=1)
    cluster.reset(master)
    assert not master.file("kijabi.log.1").exists()
