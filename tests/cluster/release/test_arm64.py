"""The program for arm64 under qemu-user, with the 16 KiB pages of a Raspberry Pi 5 or a Mac."""

import json
import shutil
import tarfile

import pytest

from harness import eventually
from harness.lab import run
from harness.servers import Servers, stop


@pytest.fixture(scope="module")
def kijabi(dist, tmp_path_factory):
    [archive], place = dist.glob("kijabi-*-arm64.tar.gz"), tmp_path_factory.mktemp("arm64")
    with tarfile.open(archive) as files:
        files.extractall(place)
    [program] = place.glob("*/bin/kijabi")
    return ["qemu-aarch64", "-p", "16384", program]


def etcdctl(url, *arguments):
    return run("etcdctl", f"--endpoints={url}", "--command-timeout=60s", *arguments)


def test_a_store_keeps_its_keys_and_its_backup_opens_on_this_architecture(kijabi):
    with Servers() as servers:
        members = servers.store(3, program=[*kijabi, "store"])
        first, second, third = members
        eventually(lambda: etcdctl(first, "put", "large", "x" * 100_000))
        # The others have all that it acknowledges, and so has it after a crash.
        etcdctl(third, "put", "small", "1")
        stop(members[third])
        eventually(lambda: etcdctl(second, "put", "small", "2"))
        servers.spawn(*members[third].args)
        assert eventually(lambda: etcdctl(third, "get", "small")).split() == ["small", "2"]

        backup, restored = servers.directory / "backup", servers.directory / "restored"
        run(*kijabi, "backup", "save", backup, "--endpoints", third)
        run("kijabi", "backup", "restore", backup, f"--data-dir={restored}")
        assert json.loads(run("kijabi", "backup", "status", "-w", "json", backup))["totalKey"] == 2


def test_a_test_cluster_rolls_a_deployment_out(kijabi):
    script = """
        kubectl get --raw /version
        kubectl create deployment web --image=web --replicas=3
        kubectl rollout status deployment web --timeout=10m
    """
    said = run(*kijabi, "test-cluster", "--nodes=2", "--", shutil.which("sh"), "-ec", script, timeout=900)
    assert "linux/arm64" in said and "successfully rolled out" in said
