"""These tests make machines of their own."""

import random

import pytest

from harness.machines import Lan
from life.cluster import Cluster


@pytest.fixture
def cluster():
    """One that has no machine yet, and whose commands are not interrupted."""
    with Lan() as lan:
        yield Cluster(lan, random.Random(0), interruptions=0)
        for machine in lan.machines:
            print(f"== {machine}", *machine.log.read_text().splitlines()[-30:], sep="\n")


@pytest.fixture
def master(cluster):
    """The only machine of a cluster without a writer."""
    master = cluster.found()
    cluster.load.stop()
    return master
