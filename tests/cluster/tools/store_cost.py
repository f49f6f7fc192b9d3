"""Measures the store beside etcd, on the disk of TMPDIR, with etcd's own load generator.

Usage: scripts/cluster-tests.sh tool store_cost DIR [--rounds N]
DIR holds `etcd` and `benchmark` (tools/benchmark of etcd's repository). The two stores take turns.
"""

import argparse
import re
import statistics
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from harness import eventually
from harness.lab import run
from harness.servers import Servers, cpu_seconds

MANY = ["--conns=100", "--clients=1000"]
# Keys after which the memory is read.
SIZES = [2_000, 52_000, 252_000]
Figures = Iterator[tuple[str, float]]


class Store:
    def __init__(self, servers: Servers, program: list[str], members: int, benchmark: Path) -> None:
        self.processes = servers.store(members, program=program)
        self.command = [str(benchmark), "--endpoints=" + ",".join(self.processes)]
        eventually(lambda: run("etcdctl", self.command[1], "--command-timeout=1s", "get", "none") is not None)

    def rate(self, *arguments: str) -> float:
        """Of the load's last phase."""
        return float(re.findall(r"Requests/sec:\s*([\d.]+)", run(*self.command, *arguments))[-1])

    def put(self, count: int, *clients: str) -> float:
        keys = ["--key-size=8", "--val-size=256", "--key-space-size=2000000000"]
        return self.rate(*clients, "put", f"--total={count}", *keys)

    def cpu_us(self) -> float:
        return sum(cpu_seconds(it.pid) for it in self.processes.values()) * 1e6

    def rss_mib(self) -> float:
        texts = [Path(f"/proc/{it.pid}/status").read_text() for it in self.processes.values()]
        return max(int(it.split("VmRSS:")[1].split()[0]) for it in texts) / 1024


def measure(store: Store, sizes: list[int]) -> Figures:
    yield "MiB, empty", store.rss_mib()
    yield "puts/s, 1 client", store.put(sizes[0])
    yield f"MiB, {sizes[0]:,} keys", store.rss_mib()
    for before, size in zip(sizes, sizes[1:]):
        began = store.cpu_us()
        rate = store.put(size - before, *MANY)
        if size == sizes[1]:
            yield "puts/s, 1,000 clients", rate
            yield "µs of CPU a put, 1,000 clients", (store.cpu_us() - began) / (size - before)
        yield f"MiB, {size:,} keys", store.rss_mib()
    watch = ["watch", "--streams=100", "--watch-per-stream=10", "--put-total=300"]
    yield "events/s to 1,000 watchers", store.rate("--conns=100", "--clients=100", *watch)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--members", type=int, nargs="+", default=[1, 3])
    arguments = parser.parse_args()
    programs = [["kijabi", "store"], [str(arguments.directory / "etcd")]]
    print("| members | figure | Kijabi | etcd | ratio | range |\n|---|---|---|---|---|---|")
    for members in arguments.members:
        figures: dict[str, list[list[float]]] = defaultdict(lambda: [[], []])
        for _ in range(arguments.rounds):
            for side, program in enumerate(programs):
                with Servers() as servers:
                    store = Store(servers, program, members, arguments.directory / "benchmark")
                    for name, value in measure(store, SIZES if members == 1 else SIZES[:2]):
                        figures[name][side].append(value)
        for name, (ours, theirs) in figures.items():
            ratios = [one / other for one, other in zip(ours, theirs)]
            medians = [statistics.median(it) for it in (ours, theirs, ratios)]
            cells = "{:,.0f} | {:,.0f} | {:.2f}".format(*medians)
            print(f"| {members} | {name} | {cells} | {min(ratios):.2f} to {max(ratios):.2f} |", flush=True)


if __name__ == "__main__":
    main()
