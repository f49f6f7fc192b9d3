"""These tests make machines of their own."""

import os
import random

import pytest

from harness import images, lab
from harness.machines import Lan, ip
from life.cluster import Cluster
from life.packaged import Debian
from life.registries import PLAIN, Registries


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


@pytest.fixture
def registries(cluster, monkeypatch):
    ip("link set lo up", f"addr add {PLAIN}/24 dev lan")
    with Registries() as registries:
        monkeypatch.setattr(images, "REGISTRY", f"{PLAIN}:5000")
        yield registries


@pytest.fixture(scope="session")
def dist(tmp_path_factory):
    """The files of `make dist`: those in KIJABI_DIST, or the program under test packed."""
    if given := os.environ.get("KIJABI_DIST"):
        return given
    directory = tmp_path_factory.mktemp("dist")
    lab.run("env", "DPKG_DEB_COMPRESSOR_TYPE=none", lab.ROOT / "scripts/dist.sh", directory, timeout=600)
    return directory


@pytest.fixture
def debian(cluster, registries, dist):
    """Makes machines, on which `nginx` is a web server that answers with its host name."""
    images.push("nginx:latest", Cmd=["sh", "-c", images.SERVE])
    made = []

    def make(name, address=None):
        made.append(machine := Debian(cluster.lan, name, address, dist))
        machine.write(
            "/etc/kijabi/registries.yaml", f'mirrors: {{"*": {{endpoint: ["http://{PLAIN}:5000"]}}}}'
        )
        return machine

    yield make
    for machine in (it for it in made if it.is_on):
        print(f"== {machine}", machine.run("journalctl -u kijabi -n 30 -o cat | cut -c -250"), sep="\n")
