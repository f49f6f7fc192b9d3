"""Measures what the history adds to the CPU time of a write, and to the API server's memory.

Two API servers with a store each, one with the history and one without, take turns every few requests, so
that the machine's changing speed affects both alike.
"""

import argparse
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness import container, pod
from harness.api import PATCH_TYPES
from harness.bulk import Connections
from harness.servers import Servers

CONNECTIONS = 8
TURN = 500
MAPS, PODS = "/api/v1/namespaces/default/configmaps", "/api/v1/namespaces/default/pods"
MAIN = container(env=[{"name": f"E{n}", "value": "value"} for n in range(10)])
READY = {"status": {"conditions": [{"type": "Ready", "status": "True"}]}}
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

    def cpu_us(self) -> list[float]:
        """Of the API server and the store, once the history has all that was written."""
        self.api.request("GET", "/history/changes?limit=1&namespace=none", check=False)
        return [time.clock_gettime(~pid << 3 | 2) * 1e6 for pid in self.pids]

    def rss_mb(self) -> float:
        return int(Path(f"/proc/{self.pids[0]}/status").read_text().split("VmRSS:")[1].split()[0]) / 1024


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=10_000, help="writes of each sort")
    count = parser.parse_args().count
    with Servers() as one, Servers() as other:
        sides = [Side(one), Side(other, f"--history-dir={other.directory}/history")]
        assert [side.api.request("GET", "/history", check=False).status_code for side in sides] == [404, 200]
        print("API server's memory, off and on: {:.1f} and {:.1f} MB".format(*map(Side.rss_mb, sides)))
        print(f"{'µs':26}{'API server: off, on':>26}{'with the store: off, on':>26}")
        for name, (content_type, request) in WRITES.items():
            before = [side.cpu_us() for side in sides]
            for first in range(0, count, TURN):
                for side in sides:
                    requests = [request(n) for n in range(first, min(first + TURN, count))]
                    side.connections.send(requests, content_type)
            used = [[b - a for a, b in zip(was, side.cpu_us())] for was, side in zip(before, sides)]
            pairs = [[it[0] for it in used], [sum(it) for it in used]]
            cells = [f"{off / count:10.0f}{on / count:8.0f}{on / off - 1:+8.1%}" for off, on in pairs]
            print(f"{name:26}{''.join(cells)}")
        print("API server's memory, off and on: {:.1f} and {:.1f} MB".format(*map(Side.rss_mb, sides)))


if __name__ == "__main__":
    main()
