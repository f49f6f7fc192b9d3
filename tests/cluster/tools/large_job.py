"""Runs one Job that wants all its pods at once on hollow nodes, deletes it, and reports the cost."""

import argparse
import os
import re
import time
from pathlib import Path

from harness import container, eventually
from harness.lab import hollow_cluster
from harness.workloads import job

# Creation, binding, status, the finalizer, deletion, and the events of the scheduler and the node.
WRITES_PER_POD_MAX = 16


def revision(api):
    """The store's revision, which grows by one with each write."""
    return int(api.configmaps.create({"metadata": {"generateName": "mark-"}})["metadata"]["resourceVersion"])


def run(api, pods, progress=lambda _: None):
    """Returns the store writes for each pod. Fails unless each index ran once and nothing is left."""
    first, timeout = revision(api), 240 + pods / 50
    main = container(command=["true"])
    api.jobs.create(job("large", main, completions=pods, parallelism=pods, completionMode="Indexed"))

    def ended():
        status = api.jobs.get("large")["status"]
        progress(f"{status.get('active', 0)} active, {status.get('succeeded', 0)} succeeded")
        return any(one["type"] in ("Complete", "Failed") for one in status["conditions"]) and status

    def gone():
        progress("deleting")
        return not api.jobs.names()

    status = eventually(ended, "the end of the Job", timeout)
    assert (status.get("completedIndexes"), status.get("failed")) == (f"0-{pods - 1}", None), status
    api.jobs.delete("large", {"propagationPolicy": "Foreground"})
    eventually(gone, "the deletion of the Job", timeout)
    assert not api.pods.list(limit=1)
    creations = r'apiserver_request_total{code="201",group="",resource="pods",[^}]*subresource=""[^}]*} (\d+)'
    assert sum(map(int, re.findall(creations, api.request("GET", "/metrics").text))) == pods
    writes = (revision(api) - first) / pods
    assert writes <= WRITES_PER_POD_MAX, writes
    return writes


def usage(pid):
    ticks = sum(map(int, Path(f"/proc/{pid}/stat").read_text().split()[13:15]))
    peak = int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1])
    return f"{ticks / os.sysconf('SC_CLK_TCK'):.0f} s of CPU, at most {peak // 1024} MiB"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pods", type=int, default=100_000)
    parser.add_argument("--nodes", type=int, default=20)
    options = parser.parse_args()
    with hollow_cluster(options.nodes, "--ingress-ports=none") as api:
        start = shown = time.monotonic()

        def progress(text, every=15):
            nonlocal shown
            if time.monotonic() - shown >= every:
                shown = time.monotonic()
                print(f"{shown - start:4.0f} s: {text}; {usage(api.process.pid)}", flush=True)

        progress(f"nothing left, {run(api, options.pods, progress):.1f} writes a pod", every=0)


if __name__ == "__main__":
    main()
