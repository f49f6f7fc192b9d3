"""Measures the memory and the CPU of `kijabi run` on each machine of an idle cluster of three, as root."""

import argparse
import random
import time
from pathlib import Path

from harness.machines import Lan
from harness.servers import cpu_seconds
from life.cluster import Cluster


def status(pid: int, field: str) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) * 1024 / 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--settle", type=int, default=70, help="seconds before the measurement")
    parser.add_argument("--seconds", type=int, default=60)
    arguments = parser.parse_args()
    with Lan() as lan:
        cluster = Cluster(lan, random.Random(0), interruptions=0)
        cluster.found()
        cluster.load.stop()
        for _ in range(2):
            cluster.join(cluster.new_machine(), as_master=True)
        pids = {machine.name: machine.pid() for machine in cluster.masters}
        time.sleep(arguments.settle)
        before = {name: cpu_seconds(pid) for name, pid in pids.items()}
        time.sleep(arguments.seconds)
        for name, pid in pids.items():
            share = (cpu_seconds(pid) - before[name]) / arguments.seconds
            memory = f"{status(pid, 'VmRSS'):.0f} MB resident, {status(pid, 'RssAnon'):.0f} of it anonymous"
            print(f"{name}: {memory}, {share:.2%} of a core")


if __name__ == "__main__":
    main()
