"""Changes of settings: by repeated commands and `kijabi settings`, and when machines fail meanwhile."""

import json

import pytest

from harness import eventually
from harness.machines import kill
from life import long, troubles
from life.cluster import JOIN_MASTER
from life.test_automation import refused
from life.verdicts import complains

pytestmark = pytest.mark.timeout(1200)
POLICY = "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata, users: [guest]}]}"


def in_force(machine):
    return {it["name"]: it for it in json.loads(machine.run("kijabi settings -o json"))["settings"]}


def started(machine):
    return machine.file("kijabi.pid").stat().st_mtime_ns


def login(machine, token):
    ask = "curl -sk --noproxy '*' -o /dev/null -w '%{http_code}' https://127.0.0.1:6443/api"
    return int(machine.run(f"{ask} -H 'Authorization: Bearer {token}'"))


def grow(cluster, masters):
    while len(cluster.masters) < masters:
        cluster.join(cluster.new_machine(), as_master=True)
    eventually(lambda: cluster.masters[0].run("kijabi status"), pause=1)
    return cluster.masters


def test_init_converges_and_a_default_backup_has_the_settings(cluster):
    master, flags = cluster.new_machine(), "--apiserver-arg token-auth-file=/run/tokens --disable-servicelb"
    master.run("echo one,guest,1 >/run/tokens")
    cluster.found(flags, machine=master)
    cluster.load.stop()
    init, before = master.setup_command(f"kijabi init {flags}"), started(master)
    assert "[settings] unchanged" in master.run(init)
    assert "service-cidr cannot change" in refused(master, f"{init} --service-cidr 10.9.0.0/16")
    assert "audit-policy-file" in refused(master, f"{init} --apiserver-arg audit-policy-file=/run/tokens")
    assert "bytes already" in refused(master, f"{init} --etcd-arg quota-backend-bytes=8")
    off = "echo 'disable-servicelb: false' >/run/flags; kijabi init --config /run/flags --dry-run"
    assert "disable-servicelb: true -> (not set)" in master.run(off)
    master.run("echo two,guest,1 >/run/tokens")
    assert "cluster: apiserver-arg:token-auth-file: file " in master.run(f"{init} --dry-run")
    assert started(master) == before and login(master, "one") == 200
    assert "[settings] changed" in master.run(init)
    assert (login(master, "one"), login(master, "two")) == (401, 200)
    assert "cannot be a directory" in refused(master, f"{init} --backup-dir /run/tokens/below")

    master.run("echo torn >/run/tokens")
    assert "is kept as" in refused(master, init)
    master.run("kijabi settings set --kubelet-arg max-pods=50")
    assert login(master, "two") == 200

    # The hour until the first one is over.
    store = "--endpoints unix://$KIJABI_DATA/store.sock /kijabi/local-backups"
    assert master.run(f"kijabi kv get {store}").strip()
    master.run(f"echo torn >/run/tokens; kijabi kv put {store} 0")
    [backup] = eventually(lambda: [*master.file("backups").glob("cluster-*.tar")])
    cluster.reset(master)
    master.run(
        master.setup_command(
            f"kijabi init --service-cidr 10.96.0.0/16 --from-backup $KIJABI_DATA/backups/{backup.name}"
        )
    )
    assert login(master, "two") == 200 and in_force(master)["disable-servicelb"]["value"] == "true"


@long
def test_a_change_goes_back_at_the_first_master_that_fails(cluster, master):
    _, second, third = grow(cluster, 3)
    troubles.configure(master, "apiserver-args", ["--audit-log-maxage", "7"])
    complains(cluster, master, "differ in --audit-log-maxage")
    master.run(f"echo '{POLICY}' >/run/policy")
    second.run("mkdir /run/audit")
    flags = ["audit-policy-file=/run/policy", "audit-log-path=/run/audit", "audit-log-maxage=1"]
    change = "kijabi settings set " + " ".join(f"--apiserver-arg={it}" for it in flags)
    before, untouched = [in_force(it) for it in cluster.masters], started(third)
    assert f"stopped at {second}" in refused(master, change)
    assert [in_force(it) for it in cluster.masters] == before and started(third) == untouched

    second.run("rmdir /run/audit")
    command = master.spawn(f"exec {change}")
    assert any("waiting for" in line for line in command.stdout)
    kill(command)
    command.communicate()
    eventually(
        lambda: in_force(third)["apiserver-arg:audit-log-path"]["source"] == "cluster", timeout=240, pause=2
    )

    # Machines that change their own settings at once take turns, too.
    changes = [it.spawn("kijabi settings set --kubelet-arg max-pods=50") for it in cluster.masters]
    assert all("[settings] changed" in it.communicate()[0] for it in changes)
    times = sorted(map(started, cluster.masters))
    assert min(times[1] - times[0], times[2] - times[1]) > 3e9
    third.power_off()
    assert "would lose its quorum" in refused(master, "kijabi settings set --tls-san late.test")


@long
def test_a_master_that_does_not_return_stops_the_change(cluster, master):
    _, second, third = grow(cluster, 3)
    command = master.spawn("kijabi settings set --tls-san new.test")
    eventually(lambda: second.file("settings.trial").exists(), timeout=120)
    second.power_off()
    assert f"stopped at {second}: it has not returned" in command.communicate()[0]
    second.power_on()
    for machine in (third, second, master):
        eventually(lambda: "tls-san:new.test" not in in_force(machine), timeout=120, pause=2)
    grow(cluster, 3)


@long
def test_a_master_that_was_off_catches_up_before_it_serves(cluster, master):
    *_, last = grow(cluster, 5)
    last.power_off()
    master.run(
        "echo one,guest,1 >/run/tokens; kijabi settings set --apiserver-arg token-auth-file=/run/tokens"
    )
    last.power_on()
    assert eventually(lambda: login(last, "one")) != 401


@long
def test_a_master_that_joins_by_an_older_line_catches_up_and_keeps_its_flags(cluster):
    master = cluster.new_machine()
    keys = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources: [{resources: [secrets], providers: [identity: {}]}]"
    master.run(f"echo '{keys}' >/run/keys")
    cluster.found(flag := "--apiserver-arg encryption-provider-config=/run/keys", machine=master)
    cluster.load.stop()
    line = master.run(JOIN_MASTER).strip()
    master.run("kijabi settings set --etcd-arg snapshot-count=7000 --node-monitor-grace-period 70s")
    (late := cluster.new_machine()).run(late.setup_command(f"{line} --etcd-arg snapshot-count=8000"))
    assert in_force(late)["node-monitor-grace-period"]["value"] == "70s"
    assert in_force(late)["etcd-arg:snapshot-count"]["value"] == "8000"
    master.run("sed -i s/secrets/configmaps/ /run/keys")
    assert "cannot change" in refused(master, master.setup_command(f"kijabi init {flag}"))


@long
def test_a_worker_converges_and_is_not_taken_for_its_predecessor(cluster, master):
    cluster.join(worker := cluster.new_machine(), as_master=False)
    cluster.join(worker, False, "--kubelet-arg max-pods=50 --node-label disk=ssd")
    node = cluster.api.nodes.get(worker.name)
    assert (node["status"]["capacity"]["pods"], node["metadata"]["labels"]["disk"]) == ("50", "ssd")
    assert "no free port" in refused(worker, "kijabi settings set --kubelet-port 6444")
    worker.run("busybox httpd -p 7000 -h /run")
    assert "previous settings again" in refused(worker, "kijabi settings set --local-api-port 7000")
    assert "control plane" in refused(worker, "kijabi settings set --tls-san a.test")
    eventually(lambda: worker.run("kijabi status"), pause=1)

    staged = "$(dirname $(command -v kijabi))/.kijabi-upgrade-$(printf $KIJABI_DATA | sha256sum | cut -c-8)"
    worker.run(f"cp --remove-destination {worker.program} $(command -v kijabi); mkdir {staged}")
    cluster.reset(worker)
    worker.run(f"test ! -e {staged}")
    cluster.join(worker, False, "--kubelet-arg max-pods=60")
    assert cluster.api.nodes.get(worker.name)["status"]["capacity"]["pods"] == "60"


@long
def test_an_add_on_comes_when_it_is_enabled_and_edits_stay(cluster):
    cluster.found("--disable coredns", machine=(master := cluster.new_machine()))
    cluster.load.stop()
    system = cluster.api.within("kube-system")
    system.configmaps.patch("kubelet-config", {"data": {"kubelet": "edited"}})
    master.run("kijabi settings unset disable:coredns")
    assert "coredns" in system.deployments.names()
    master.run(master.setup_command("kijabi init"))
    assert system.configmaps.get("kubelet-config")["data"] == {"kubelet": "edited"}


@long
def test_a_join_waits_for_a_name_and_a_repeated_join_names_another_cluster(cluster, master):
    other, line = cluster.new_machine(), master.run(JOIN_MASTER).strip()
    unnamed = line.replace(line.split()[2], "api.invalid") + " --discovery-timeout 45s"
    assert "waiting for the cluster: api.invalid cannot be" in refused(other, other.setup_command(unnamed))
    other.run(other.setup_command("kijabi init"))
    assert "another cluster" in refused(other, other.setup_command(line))


@long
def test_a_trial_ends_although_the_store_never_starts(master):
    assert f"stopped at {master}" in refused(master, "kijabi settings set --etcd-arg max-request-bytes=10")
    assert "etcd-arg:max-request-bytes" not in in_force(master)
