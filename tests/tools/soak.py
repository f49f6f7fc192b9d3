"""Ages a cluster of three masters on a fast clock, as root, and fails unless what they use levels off.

Usage: scripts/cluster-tests.sh tool soak [--minutes N]
Prints a line of JSON after each round, and then the verdict. It ends with an undo, a failover and a restore.
"""

import argparse
import json
import random
import shlex
import signal
import statistics
import sys
import time
from pathlib import Path

from harness import Api, container, crds, eventually, pod
from harness.machines import Lan, Machine, shifted
from harness.monitoring import Samples
from harness.storage import claim, mounting
from harness.workloads import job
from life.cluster import Cluster

SPEED = 10
ROUND_SECONDS = 10
GROWTH_MAX = 0.02
# Enough for several compactions of each database in the last half.
FILLER_BYTES = 250_000
FLAGS = [
    "--apiserver-arg=history-budget=4Mi",
    "--etcd-arg=snapshot-count=1000",
    "--etcd-arg=snapshot-catchup-entries=500",
    # The network and the disks do not get faster with the clock.
    f"--etcd-arg=heartbeat-interval={100 * SPEED}",
    f"--etcd-arg=election-timeout={1000 * SPEED}",
    "--backup-dir=$KIJABI_DATA/scheduled",
    "--backup-every=10m",
    "--backup-keep=2",
]
MEMORY = [
    "kijabi_allocator_live_bytes",
    "kijabi_store_rocksdb_memory_bytes",
    "kijabi_history_rocksdb_memory_bytes",
]
# By machine and by what is measured.
Sample = dict[str, dict[str, int]]


class Clock:
    """Runs SPEED times as fast as the real one, and shows all machines the same time."""

    def __init__(self) -> None:
        self.began = time.monotonic()

    def variables(self, speed: int = SPEED) -> list[str]:
        ahead = (time.monotonic() - self.began) * (SPEED - 1)
        return shifted(f"+{ahead:.0f}", speed)


def prepare(cluster: Cluster) -> Clock:
    first = cluster.found(*FLAGS)
    cluster.load.stop()
    for _ in range(2):
        cluster.join(cluster.new_machine(), as_master=True)
    eventually(lambda: first.run("kijabi status"))
    for setting in ("--keep 20m", "--budget 4Mi"):
        first.run(f"KUBECONFIG=$KIJABI_DATA/admin.conf kijabi trash {setting} --yes")
    for master in cluster.masters:
        master.stop()
    clock = Clock()
    for master in cluster.masters:
        master.start(*clock.variables())
    eventually(lambda: all(cluster.client(it).request("GET", "/readyz") for it in cluster.masters))
    return clock


def fill(api: Api) -> None:
    """Objects of many kinds and a definition, and a volume whose file `a` says "up"."""
    named, filler = {"metadata": {"name": "a"}}, {"filler": random.randbytes(FILLER_BYTES).hex()}
    crds.install(api, crds.definition(api))[0].create(named)
    api.secrets.create(named | {"stringData": filler})
    api.configmaps.create(named | {"data": filler})
    api.persistentvolumeclaims.create(claim("data"))
    api.services.create(named | {"spec": {"selector": {"app": "a"}, "ports": [{"port": 80}]}})
    backend = {"service": {"name": "a", "port": {"number": 80}}}
    api.ingresses.create(named | {"spec": {"defaultBackend": backend}})
    api.networkpolicies.create(named | {"spec": {"podSelector": {}}})
    api.jobs.create(job("once", container("true")))
    api.start(pod("a", metadata={"labels": {"app": "a"}}))
    assert api.exec("a", "echo up") == api.run(mounting("b", {"data": "data"}, "echo up | tee /data/a"))


def churn(admin: Api) -> str:
    """Makes and deletes a namespace and a definition, both with a new name, which it returns."""
    try:
        fill(api := admin.new_namespace())
    finally:
        admin.clean_up()
    eventually(lambda: api.namespace not in admin.namespaces.names())
    return str(api.namespace)


def sample(api: Api, master: Machine, deleted: list[str]) -> dict[str, int]:
    texts = [api.request("GET", it).text for it in ("/metrics", f"/api/v1/nodes/{master}/proxy/metrics")]
    assert not [name for name in deleted for text in texts if name in text], "series outlive their objects"
    disk = master.attempt("du -sbx $KIJABI_DATA 2>/dev/null")[1]
    return {
        "live bytes": int(sum(map(Samples(texts[0]).sum, MEMORY))),
        "descriptors": len(list(Path(f"/proc/{master.pid()}/fd").iterdir())),
        "disk bytes": int(disk.split()[0]),
    }


def growth(samples: list[Sample], name: str) -> float:
    """Over the last half, on all machines. It is a fitted line's, because compactions come in waves."""
    totals = [sum(it[name] for it in sample.values()) for sample in samples[len(samples) // 2 :]]
    slope = statistics.linear_regression(range(len(totals)), totals).slope
    return slope * len(totals) / statistics.mean(totals)


def is_level(samples: list[Sample]) -> bool:
    growths = {name: growth(samples, name) for name in next(iter(samples[0].values()))}
    for name, value in growths.items():
        print(f"{name}: {value:+.1%} over the last half{', which is too much' * (value >= GROWTH_MAX)}")
    return max(growths.values()) < GROWTH_MAX


def age(cluster: Cluster, seconds: int) -> bool:
    samples: list[Sample] = []
    deleted: list[str] = []
    failures, began = 0, time.monotonic()
    while (start := time.monotonic()) < began + seconds:
        try:
            deleted.append(churn(cluster.client(cluster.masters[len(samples) % 3])))
            samples.append({it.name: sample(cluster.client(it), it, deleted[:-3]) for it in cluster.masters})
            print(json.dumps({"seconds": round(start - began), **samples[-1]}), flush=True)
        except Exception as error:
            failures += 1
            cluster.say(f"a round failed: {error!r}")
        time.sleep(max(0, start + ROUND_SECONDS - time.monotonic()))
    print(f"{len(samples)} rounds, {failures} failed rounds")
    return len(samples) >= 4 and is_level(samples) and not failures


def undo_a_deletion(cluster: Cluster, clock: Clock) -> Api:
    admin = cluster.client()
    fill(api := admin.new_namespace())
    secret = api.secrets.get("a")["data"]
    admin.namespaces.delete(api.namespace)
    eventually(lambda: api.namespace not in admin.namespaces.names())
    variables = shlex.join(clock.variables(speed=1))
    undo = f"kijabi undo namespace/{api.namespace} --yes"
    cluster.masters[0].run(f"env {variables} KUBECONFIG=$KIJABI_DATA/admin.conf {undo}")
    assert api.secrets.get("a")["data"] == secret
    assert api.run(mounting("c", {"data": "data"}, "cat /data/a")) == "up\n"
    return api


def fail_over(cluster: Cluster, clock: Clock) -> None:
    (lost := cluster.leader()).power_off()
    api = cluster.client()
    eventually(lambda: api.configmaps.create({"metadata": {"generateName": "after-"}}))
    eventually(lambda: api.nodes.patch(lost.name, {"spec": {"unschedulable": True}}))
    assert api.run(pod("after", container("echo up"))) == "up\n"
    lost.boot()
    lost.start(*clock.variables())
    assert eventually(lambda: cluster.client(lost).pods.get("after"))["spec"]["nodeName"] != lost.name


def restore(cluster: Cluster, clock: Clock, namespace: str) -> None:
    first, backup = cluster.masters[0], cluster.lan.directory / "backup.tar"
    api = cluster.client(first).within(namespace)
    secret = api.secrets.get("a")["data"]
    first.run(f"kijabi backup cluster {backup}")
    api.secrets.delete("a")
    for master in cluster.masters[1:]:
        master.power_off()
    first.run(f"env {shlex.join(clock.variables(speed=1))} kijabi recover --force --from-backup {backup}")
    assert eventually(lambda: api.secrets.get("a"))["data"] == secret


def main() -> None:
    parser = argparse.ArgumentParser(prog="soak", description=__doc__)
    parser.add_argument("--minutes", type=int, default=24, help="real ones; default: %(default)s")
    minutes = parser.parse_args().minutes
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with Lan() as lan:
        clock = prepare(cluster := Cluster(lan, random.Random(0), interruptions=0))
        passed = age(cluster, minutes * 60)
        namespace = undo_a_deletion(cluster, clock).namespace
        fail_over(cluster, clock)
        restore(cluster, clock, namespace)
        print("the undo, the failover and the restore have worked")
        assert not [it for it in cluster.masters if "panicked at" in it.log.read_text()], "a panic"
    print("PASSED" if passed else "FAILED")
    sys.exit(not passed)


if __name__ == "__main__":
    main()
