"""This build keeps what earlier ones offered and opens what they wrote. See data/README.md."""

import hashlib
import json
import lzma
import subprocess
import tarfile

import pytest

from harness import eventually
from harness.released import DATA, Master, Member, b64, command_line, served
from harness.servers import Servers

releases = pytest.mark.parametrize(
    "release", sorted(DATA.glob("*/store.json")), ids=lambda it: it.parent.name
)


@pytest.fixture
def servers():
    with Servers() as servers:
        yield servers


def recorded(name):
    lines = {line for path in DATA.glob(f"*/{name}") for line in path.read_text().splitlines()}
    assert lines
    return lines


def unpacked(release, servers):
    with tarfile.open(release.with_name("store-directory.tar.xz")) as archive:
        archive.extractall(servers.directory)
    return servers.directory / "store"


def restore(backup, directory):
    command = ["kijabi", "backup", "restore", backup, f"--data-dir={directory}", "--bump-revision=0"]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


def assert_has_everything(member, release):
    expected = json.loads(release.read_text())
    assert member.contents() == expected
    assert int(member.ask("kv/put", key=b64("new"))["header"]["revision"]) == int(expected["revision"]) + 1


def test_no_command_or_flag_is_gone():
    assert recorded("command-line.txt") - command_line() == set()


def test_no_route_or_metric_is_gone(servers):
    assert recorded("served.txt") - served(servers) == set()


@releases
def test_store_directory_opens(release, servers):
    assert_has_everything(Member(servers, unpacked(release, servers)), release)


@releases
def test_store_backup_is_restored(release, servers):
    backup = servers.directory / "backup"
    backup.write_bytes(lzma.decompress(release.with_name("store-backup.xz").read_bytes()))
    restored = restore(backup, servers.directory / "restored")
    assert restored.returncode == 0, restored.stderr
    assert_has_everything(Member(servers, servers.directory / "restored"), release)


@releases
def test_cluster_backup_is_restored_and_runs_with_the_old_settings(release, servers):
    backup = servers.directory / "cluster.tar"
    backup.write_bytes(lzma.decompress(release.with_name("cluster-backup.tar.xz").read_bytes()))
    master = Master(servers)
    master.kijabi("reset", "--force")
    machine = ["--node-name=m-k8s", "--apiserver-advertise-address=192.168.1.10", "--detached"]
    master.kijabi("init", f"--from-backup={backup}", f"--admin-kubeconfig={master.data}.conf", *machine)
    read = ["get", "secret", "kept", "-o", "jsonpath={.data.word}"]
    assert master.kubectl(*read) == b64("sesame")
    master.lab("halt", "m-k8s")
    (master.data / "machine.yaml").write_text(release.with_name("machine.yaml").read_text())
    master.lab("start", "m-k8s")
    assert eventually(lambda: master.kubectl(*read)) == b64("sesame")


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return (crc ^ 0xFFFFFFFF).to_bytes(4, "little")


@releases
def test_newer_store_directory_is_refused_unchanged(release, servers):
    directory = unpacked(release, servers)
    identity = directory / "member" / "identity"
    newer = json.dumps(json.loads(identity.read_bytes()[8:]) | {"format": 99}).encode()
    identity.write_bytes(b"KJS1" + crc32c(newer) + newer)

    def files():
        return {path: (path.stat().st_size, path.stat().st_mtime_ns) for path in directory.rglob("*")}

    before = files()
    for command in (["store"], ["store", "--force-new-cluster"], ["export", servers.directory / "out"]):
        command = ["kijabi", *command, f"--data-dir={directory}"]
        refused = subprocess.run(command, capture_output=True, text=True, timeout=60)
        assert refused.returncode != 0 and "a newer version of Kijabi (format 99" in refused.stderr
        assert files() == before


@releases
def test_newer_store_backup_is_refused(release, servers):
    database = lzma.decompress(release.with_name("store-backup.xz").read_bytes())[:-32]
    database = database.replace(b"storageVersion3.6.0", b"storageVersion4.0.0")
    backup = servers.directory / "backup"
    backup.write_bytes(database + hashlib.sha256(database).digest())
    refused = restore(backup, servers.directory / "restored")
    assert refused.returncode != 0 and "version 4.0.0, which is not known here" in refused.stderr
    assert not (servers.directory / "restored").exists()
