"""Measures what the history adds to the CPU time of a write, and to the API server's memory.

Two API servers with a store each, one with the history and one without, take turns every few requests, so
that the machine's changing speed affects both alike.
"""

import argparse
import statistics
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness import container, pod
from harness.api import PATCH_TYPES
from harness.bulk import Connections
from harness.servers import Servers, cpu_seconds

CONNECTIONS = 8
TURN = 500
MAPS, PODS = "/api/v1/namespaces/default/configmaps", "/api/v1/namespaces/default/pods"
MAIN = container(env=[{"name": f"E{n}", "value": "value"} for n in range(10)])
READY = {"status": {"conditions": [{"type": "Ready", "status": "True"}]}}
MEMORY = "the API server's memory afterwards, MB"
Request = tuple[str, str, Any]


def config_map(n: int, **data: str) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": f"m{n}"}, "data": data}


WRITES: dict[str, tuple[str, Callable[[int], Request]]] = {
    "create ConfigMap of 1 KB": ("application/json", lambda n: ("POST", MAPS, config_map(n, a="x" * 1024))),
    "create Pod": ("application/json", lambda n: ("POST", PODS, pod(f"p{n}", MAIN))),
    "patch Pod status": (PATCH_TYPES["strategic"], lambda n: ("PATCH", f"{PODS}/p{n}/status", READY)),
    "apply ConfigMap": (
        PATCH_TYPES["apply"],
        lambda n: ("PATCH", f"{MAPS}/m{n}?fieldManager=cost", config_map(n, applied="yes")),
    ),
}


class Side:
    def __init__(self, servers: Servers, *flags: str) -> None:
        store = servers.store()
        self.api = servers.apiserver(*flags, store=store)
        self.pids = [self.api.process.pid, *(process.pid for process in store.values())]
        self.api.serviceaccounts.create({"metadata": {"name": "default"}})
        self.connections = servers.enter_context(Connections(self.api, CONNECTIONS))

    def cpu_us(self) -> float:
        """Of the API server and the store, once the history has all that was written."""
        self.api.request("GET", "/history/changes?limit=1&namespace=none", check=False)
        return sum(map(cpu_seconds, self.pids)) * 1e6

    def rss_mb(self) -> float:
        return int(Path(f"/proc/{self.pids[0]}/status").read_text().split("VmRSS:")[1].split()[0]) / 1024


def one_round(count: int) -> dict[str, list[float]]:
    """Microseconds for each sort of write, and at last the API server's memory: without and with."""
    figures = {}
    with Servers() as one, Servers() as other:
        sides = [Side(one), Side(other, f"--history-dir={other.directory}/history")]
        assert [side.api.request("GET", "/history", check=False).status_code for side in sides] == [404, 200]
        for name, (content_type, request) in WRITES.items():
            before = [side.cpu_us() for side in sides]
            for turn, first in enumerate(range(0, count, TURN)):
                requests = [request(n) for n in range(first, min(first + TURN, count))]
                for side in sides[:: -1 if turn % 2 else 1]:
                    side.connections.send(requests, content_type)
            figures[name] = [(side.cpu_us() - was) / count for was, side in zip(before, sides)]
        figures["the mean of these"] = [statistics.mean(side) for side in zip(*figures.values())]
        return figures | {MEMORY: [side.rss_mb() for side in sides]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=10_000, help="writes of each sort")
    parser.add_argument("--rounds", type=int, default=3, help="each with new servers")
    arguments = parser.parse_args()
    rounds = [one_round(arguments.count) for _ in range(arguments.rounds)]
    print("| | history off | on | added | range |\n|---|---|---|---|---|")
    for name in rounds[0]:
        pairs = [it[name] for it in rounds]
        added = sorted(on - off if name == MEMORY else (on / off - 1) * 100 for off, on in pairs)
        off, on = (statistics.median(side) for side in zip(*pairs))
        middle = f"{statistics.median(added):.1f} {'MB' if name == MEMORY else '%'}"
        print(f"| {name} | {off:.0f} | {on:.0f} | {middle} | {added[0]:.1f} to {added[-1]:.1f} |")


if __name__ == "__main__":
    main()
