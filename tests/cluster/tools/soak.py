"""Churns a cluster of three masters, as root, and fails unless what each of them uses levels off.

Usage: scripts/cluster-tests.sh tool soak [--minutes N]
Prints a line of JSON after each round, and then the verdict.
"""

import argparse
import json
import random
import signal
import statistics
import sys
import time
from pathlib import Path

from harness import Api, container, crds, eventually, pod
from harness.machines import Lan, Machine
from harness.storage import claim, mounting
from harness.workloads import job
from life import failover
from life.cluster import Cluster

ROUND_SECONDS = 30
# Of the history and the trash, which would otherwise grow for days.
RETENTION = "20m"
# What the last quarter may have more than the third, beyond a twentieth. The Raft log goes by whole files.
SLACK = {
    "memory KiB": 2 << 10,
    "descriptors": 5,
    "series": 0,
    "disk KiB": 4 << 10,
    "Raft log KiB": 64 << 10,
    "volumes in the trash": 1,
}
# By machine and by the keys of SLACK.
Sample = dict[str, dict[str, int]]


def prepare(cluster: Cluster) -> None:
    first = cluster.found(*failover.FLAGS, f"--apiserver-arg=history-retention={RETENTION}")
    cluster.load.stop()
    for _ in range(2):
        cluster.join(cluster.new_machine(), as_master=True)
    eventually(lambda: first.run("kijabi status"))
    first.run(f"KUBECONFIG=$KIJABI_DATA/admin.conf kijabi trash --keep {RETENTION}")


def churn(admin: Api) -> None:
    """Makes and deletes a namespace and a definition, both with new names."""
    try:
        api, named = admin.new_namespace(), {"metadata": {"name": "a"}}
        crds.install(api, crds.definition(api))[0].create(named)
        api.secrets.create(named | {"stringData": {"a": "b"}})
        api.persistentvolumeclaims.create(claim("data"))
        api.services.create(named | {"spec": {"selector": {"app": "a"}, "ports": [{"port": 80}]}})
        backend = {"service": {"name": "a", "port": {"number": 80}}}
        api.ingresses.create(named | {"spec": {"defaultBackend": backend}})
        api.networkpolicies.create(named | {"spec": {"podSelector": {}}})
        api.jobs.create(job("once", container("true")))
        api.start(pod("a", metadata={"labels": {"app": "a"}}))
        assert api.exec("a", "echo up") == api.run(mounting("b", {"data": "data"}, "echo up | tee /data/a"))
    finally:
        admin.clean_up()
    eventually(lambda: api.namespace not in admin.namespaces.names())


def sample(api: Api, master: Machine) -> dict[str, int]:
    process, paths = Path(f"/proc/{master.pid()}"), ["/metrics", f"/api/v1/nodes/{master}/proxy/metrics"]
    # du counts nothing twice.
    sizes = master.attempt("cd $KIJABI_DATA; du -skx --exclude=.trash $(find store -name wal) . 2>/dev/null")[
        1
    ].split()
    return {
        "memory KiB": int((process / "status").read_text().split("RssAnon:")[1].split()[0]),
        "descriptors": len(list((process / "fd").iterdir())),
        "series": sum(api.request("GET", path).content.count(b"\n") for path in paths),
        "disk KiB": int(sizes[2]),
        "Raft log KiB": int(sizes[0]),
        "volumes in the trash": len(list(master.file("agent/volumes").glob(".trash/*"))),
    }


def is_level(samples: list[Sample]) -> bool:
    """Prints the median of each quarter. Machines are summed, because pods and roles move among them."""
    grown, count = [], len(samples)
    for name, slack in SLACK.items():
        values = [sum(machine[name] for machine in it.values()) for it in samples]
        medians = [statistics.median_low(values[count * n // 4 : count * (n + 1) // 4]) for n in range(4)]
        grown.append(medians[3] > medians[2] * 1.05 + slack * len(samples[0]))
        print(f"{name}, by quarter: {medians} {'GROWS' if grown[-1] else 'level'}")
    return not any(grown)


def soak(cluster: Cluster, seconds: int) -> bool:
    samples: list[Sample] = []
    failures, began = 0, time.monotonic()
    while (start := time.monotonic()) < began + seconds:
        try:
            churn(cluster.client(cluster.masters[len(samples) % 3]))
            samples.append({it.name: sample(cluster.client(it), it) for it in cluster.masters})
            print(json.dumps({"seconds": round(start - began), **samples[-1]}), flush=True)
        except Exception as error:
            failures += 1
            cluster.say(f"a round failed: {error!r}")
        time.sleep(max(0, start + ROUND_SECONDS - time.monotonic()))
    panics = sum(it.log.read_text().count("panicked at") for it in cluster.masters)
    print(f"{len(samples)} rounds, {failures} failed rounds, {panics} panics")
    return len(samples) >= 4 and is_level(samples) and not failures and not panics


def main() -> None:
    parser = argparse.ArgumentParser(prog="soak", description=__doc__)
    parser.add_argument("--minutes", type=int, default=120)
    minutes = parser.parse_args().minutes
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with Lan() as lan:
        prepare(cluster := Cluster(lan, random.Random(0), interruptions=0))
        passed = soak(cluster, minutes * 60)
    print("PASSED" if passed else "FAILED")
    sys.exit(not passed)


if __name__ == "__main__":
    main()
