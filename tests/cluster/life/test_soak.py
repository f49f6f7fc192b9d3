"""Under churn, a machine's memory, descriptors, metric series and disk level off."""

import os
import statistics
import time
from pathlib import Path

import pytest

from harness import container, eventually, pod
from harness.storage import claim, mounting
from harness.workloads import job
from life import long

SECONDS = int(os.environ.get("KIJABI_SOAK_SECONDS", 7200))
# What the last quarter may have more than the third, beyond a tenth. The Raft log grows by whole files.
SLACK = {"memory KiB": 8 << 10, "descriptors": 10, "series": 0, "disk KiB": 64 << 10}


def churn(admin):
    api, named = admin.new_namespace(), {"metadata": {"name": "a"}}
    api.persistentvolumeclaims.create(claim("data"))
    api.services.create(named | {"spec": {"selector": {"app": "a"}, "ports": [{"port": 80}]}})
    api.ingresses.create(
        named | {"spec": {"defaultBackend": {"service": {"name": "a", "port": {"number": 80}}}}}
    )
    api.networkpolicies.create(named | {"spec": {"podSelector": {}}})
    api.jobs.create(job("once", container("true")))
    api.start(pod("a", metadata={"labels": {"app": "a"}}))
    assert api.exec("a", "echo up") == api.run(mounting("b", {"data": "data"}, "echo up | tee /data/a"))
    admin.namespaces.delete(api.namespace)
    eventually(lambda: api.namespace not in admin.namespaces.names())


def sample(api, master):
    process, paths = Path(f"/proc/{master.pid()}"), ["/metrics", f"/api/v1/nodes/{master}/proxy/metrics"]
    return {
        "memory KiB": int((process / "status").read_text().split("RssAnon:")[1].split()[0]),
        "descriptors": len(list((process / "fd").iterdir())),
        "series": sum(api.request("GET", path).text.count("\n") for path in paths),
        # The history grows until its own limit.
        "disk KiB": int(master.attempt("du -skx --exclude=history $KIJABI_DATA 2>/dev/null")[1].split()[0]),
    }


@long
@pytest.mark.timeout(SECONDS + 900)
def test_use_levels_off(cluster, master):
    api, samples, end = cluster.client(), [], time.monotonic() + SECONDS
    while time.monotonic() < end or len(samples) < 4:
        churn(api)
        samples.append(sample(api, master))
    quarter = len(samples) // 4
    for name, slack in SLACK.items():
        values = [it[name] for it in samples]
        before, last = map(statistics.median, (values[-2 * quarter : -quarter], values[-quarter:]))
        print(f"{name}: {values[0]} at first, then {before}, then {last}")
        assert last <= before * 1.1 + slack, name
