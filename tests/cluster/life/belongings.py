"""What was there before a step is there after it: a Service, Secrets, a volume and a backup."""

import re
import tempfile

from harness import eventually
from harness.lab import run
from harness.storage import claim, mounting

from . import checks, verdicts
from .cluster import Cluster
from .failover import FLOATING

NEWEST = "newest.tar"


def create(cluster: Cluster) -> None:
    spec = {"selector": {"app": "probe"}, "ports": [{"port": 80}]}
    cluster.client().services.create({"metadata": {"name": "probe"}, "spec": spec})
    cluster.client().secrets.create({"metadata": {"name": "first"}, "stringData": {"a": "b"}})


def check(cluster: Cluster) -> None:
    for holds in (service_answers, secrets_read, one_has_the_address, verdicts.are_true):
        checks.until(cluster, holds)
    volume_has_its_data(cluster)
    if not cluster.program:
        backup_restores(cluster)


def service_answers(cluster: Cluster, generation: str = "") -> None:
    address = cluster.client().services.get("probe")["spec"]["clusterIP"]
    fetch = f"for _ in $(seq 10); do timeout 3 busybox wget -Y off -qO- {address} || exit; done"
    for machine in cluster.working(cluster.machines):
        said = machine.run(fetch)
        assert re.fullmatch(f"{checks.MARK}{generation or cluster.generation}\n" * 10, said), (machine, said)


def old_service_answers(cluster: Cluster) -> None:
    """With pods of any generation, since a restore goes back to an earlier one."""
    for machine in cluster.working(cluster.machines):
        checks.registered(cluster, machine)
    service_answers(cluster, r"\d+")


def secrets_read(cluster: Cluster) -> None:
    """Each master writes one, and each reads all."""
    clients = [cluster.client(it).secrets for it in cluster.working(cluster.masters)]
    made = [it.create({"metadata": {"generateName": "s-"}, "stringData": {"a": "b"}}) for it in clients]
    for client in clients:
        found = {it["metadata"]["name"] for it in client.list() if it["data"] == {"a": "Yg=="}}
        assert found >= {"first", *(it["metadata"]["name"] for it in made)}


def one_has_the_address(cluster: Cluster) -> None:
    holders = [it for it in cluster.lan.machines if it.is_on and f"{FLOATING}/32" in it.run("ip -4 address")]
    assert len(holders) == any(FLOATING in it for it in cluster.flags), holders
    assert set(holders) <= set(cluster.masters), holders


def backup_restores(cluster: Cluster) -> None:
    """The store of a new one. `come_back_elsewhere` restores a whole cluster."""
    file, masters = cluster.lan.directory / NEWEST, cluster.working(cluster.masters)
    file.unlink(missing_ok=True)
    masters[cluster.generation % len(masters)].run(f"kijabi backup cluster {file}")
    with tempfile.TemporaryDirectory() as place:
        run("kijabi", "backup", "status", file)
        run("tar", "-xf", file, "-C", place)
        run("kijabi", "backup", "restore", f"{place}/store.snapshot", f"--data-dir={place}/restored")


def come_back_elsewhere(cluster: Cluster) -> None:
    """The end of a life: all machines are lost, and a new one has all writes and Secrets from a backup."""
    cluster.load.stop()
    secrets = cluster.client().secrets.names()
    backup_restores(cluster)
    for machine in cluster.machines:
        machine.power_off()
    new = cluster.new_machine()
    cluster.masters, cluster.workers = [new], []
    cluster.type(new, new.setup_command(f"kijabi init --from-backup {cluster.lan.directory / NEWEST}"))
    assert cluster.client().secrets.names() == secrets
    secrets_read(cluster)
    checks.nothing_is_lost(cluster)


def volume_has_its_data(cluster: Cluster) -> None:
    """A new volume follows one whose machine has left, or whose claim a restore has taken away."""
    api, script = cluster.client(), "cat /data/file"
    machine, name = cluster.volume
    if machine not in cluster.machines:
        machine, name = cluster.working(cluster.machines)[-1], f"data-{cluster.generation}"
        cluster.volume, script = (machine, name), f"echo {name} | tee /data/file; sync -f /data/file"
        api.persistentvolumeclaims.create(claim(name))
    if machine.is_on:
        reader, node = f"reader-{cluster.generation}", {"kubernetes.io/hostname": machine.name}
        assert api.run(mounting(reader, {"data": name}, script, nodeSelector=node)) == f"{name}\n"
        api.pods.delete(reader)
        eventually(lambda: reader not in api.pods.names())
