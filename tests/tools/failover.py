"""Prints the seconds until a cluster of three works again after a power cut of its first master."""

import random

from harness.machines import Lan
from life import failover
from life.cluster import Cluster

if __name__ == "__main__":
    with Lan() as lan:
        cluster = Cluster(lan, random.Random(0), interruptions=0)
        for name, seconds in failover.measure(cluster, failover.prepare(cluster)).items():
            print(f"{name:28}{seconds:5} s")
