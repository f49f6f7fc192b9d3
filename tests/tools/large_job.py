"""Runs one Job that wants all its pods at once on hollow nodes, deletes it, and reports the cost."""

import argparse
import os
import re
import time
from pathlib import Path

from harness import container, eventually
from harness.lab import hollow_cluster
from harness.workloads import job

# Creation, binding, status, the finalizer, deletion, and the events of the scheduler and the node make
# 13. A pod that has to wait for room, and the Leases, add a few.
WRITES_PER_POD_MAX = 20


def revision(api):
    """The store's revision, which grows by one with each write."""
    return int(api.configmaps.create({"metadata": {"generateName": "mark-"}})["metadata"]["resourceVersion"])


def run(api, pods, delete_after=None, progress=lambda _: None):
    """Returns a summary. Fails if a pod fails, runs twice or is left behind, or if writes are too many."""
    first, timeout = revision(api), 240 + pods / 50
    main = container(command=["true"])
    api.jobs.create(job("large", main, completions=pods, parallelism=pods, completionMode="Indexed"))

    def ended():
        status = api.jobs.get("large")["status"]
        progress(f"{status.get('active', 0)} active, {status.get('succeeded', 0)} succeeded")
        if delete_after and status["succeeded"] >= delete_after:
            return status
        return any(one["type"] in ("Complete", "Failed") for one in status["conditions"]) and status

    def gone():
        progress("deleting")
        return not api.jobs.names() and not api.pods.list(limit=1)

    status = eventually(ended, "the end of the Job", timeout)
    assert "failed" not in status, status
    api.jobs.delete("large", {"propagationPolicy": "Foreground"})
    eventually(gone, "the deletion of the Job", timeout)
    creations = r'apiserver_request_total{code="201",group="",resource="pods",[^}]*subresource=""[^}]*} (\d+)'
    created = sum(map(int, re.findall(creations, api.request("GET", "/metrics").text)))
    assert delete_after or (created, status["completedIndexes"]) == (pods, f"0-{pods - 1}")
    writes = (revision(api) - first) / created
    assert writes <= WRITES_PER_POD_MAX, writes
    return f"{created} pods created, {writes:.1f} writes for each, none left"


def usage(pid):
    ticks = sum(map(int, Path(f"/proc/{pid}/stat").read_text().split()[13:15]))
    peak = int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1])
    return f"{ticks / os.sysconf('SC_CLK_TCK'):.0f} s of CPU, at most {peak // 1024} MiB"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pods", type=int, default=100_000)
    parser.add_argument("--nodes", type=int, default=20)
    parser.add_argument("--delete-after", type=int, help="delete the Job once so many pods have succeeded")
    options = parser.parse_args()
    with hollow_cluster(options.nodes, "--ingress-ports=none") as api:
        start = shown = time.monotonic()

        def progress(text, every=15):
            nonlocal shown
            if time.monotonic() - shown >= every:
                shown = time.monotonic()
                print(f"{shown - start:4.0f} s: {text}; {usage(api.process.pid)}", flush=True)

        progress(run(api, options.pods, options.delete_after, progress), every=0)


if __name__ == "__main__":
    main()
