"""What was there before a step is there after it: a Service, Secrets, a volume and a backup."""

import tempfile

from harness import eventually
from harness.lab import run
from harness.storage import claim, mounting

from . import checks
from .cluster import Cluster


def create(cluster: Cluster) -> None:
    spec = {"selector": {"app": "probe"}, "ports": [{"port": 80}]}
    cluster.client().services.create({"metadata": {"name": "probe"}, "spec": spec})
    cluster.client().secrets.create({"metadata": {"name": "first"}, "stringData": {"a": "b"}})


def check(cluster: Cluster) -> None:
    for holds in (service_answers, secrets_read, verdicts_are_true):
        checks.until(cluster, holds)
    volume_has_its_data(cluster)
    if cluster.backups:
        with tempfile.TemporaryDirectory() as place:
            run("kijabi", "backup", "status", cluster.backups[-1].file)
            run("tar", "-xf", cluster.backups[-1].file, "-C", place)
            run("kijabi", "backup", "restore", f"{place}/store.snapshot", f"--data-dir={place}/restored")


def service_answers(cluster: Cluster) -> None:
    address = cluster.client().services.get("probe")["spec"]["clusterIP"]
    for machine in cluster.working(cluster.machines):
        said = machine.run(
            f"for _ in $(seq 10); do timeout 3 busybox wget -Y off -qO- {address} || exit; done"
        )
        assert said == f"{checks.MARK}{cluster.generation}\n" * 10, machine


def secrets_read(cluster: Cluster) -> None:
    """Each master writes one, and each reads all."""
    clients = [cluster.client(it).secrets for it in cluster.working(cluster.masters)]
    made = [it.create({"metadata": {"generateName": "s-"}, "stringData": {"a": "b"}}) for it in clients]
    for client in clients:
        found = {it["metadata"]["name"] for it in client.list() if it["data"] == {"a": "Yg=="}}
        assert found >= {"first", *(it["metadata"]["name"] for it in made)}


def verdicts_are_true(cluster: Cluster) -> None:
    """`status` and `doctor` complain exactly while a machine is off."""
    if cluster.program:
        return
    off, masters = [it for it in cluster.machines if not it.is_on], cluster.working(cluster.masters)
    for machine in masters if off else cluster.machines:
        problems = " ".join(cluster.status(machine)["problems"])
        assert bool(problems) == bool(off) and all(it.name in problems for it in off), (machine, problems)
    # The speed of the disk depends on the load of the host.
    said = masters[0].attempt("kijabi doctor")[1].splitlines()
    assert any(it.startswith("FAIL") and "disk" not in it[:20] for it in said) == bool(off), said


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
