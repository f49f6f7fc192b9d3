"""This build keeps what earlier ones offered and opens what they wrote. See data/README.md."""

import hashlib
import io
import json
import lzma
import re
import signal
import subprocess
import tarfile

import grpc
import pytest

from harness import eventually, lab, peer_calls
from harness.csi import Message
from harness.machines import Lan, ip
from harness.pods import container_status
from harness.private_node import private_node
from harness.records import POD, Plugins
from harness.released import (
    DATA,
    KEEP_HISTORY,
    Master,
    Member,
    b64,
    client_of,
    command_line,
    hollow_cluster_in,
    rewrite,
    served,
    wait_for_history,
)
from harness.servers import Servers
from tools.stages.table import PREVIOUS


def recordings(name):
    paths = sorted(DATA.glob(f"*/{name}"))
    assert paths, name
    return pytest.mark.parametrize("release", paths, ids=lambda it: it.parent.name)


releases = recordings("store.json")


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
    machine.append(f"--apiserver-arg={KEEP_HISTORY}")
    master.kijabi("init", f"--from-backup={backup}", f"--admin-kubeconfig={master.data}.conf", *machine)
    read = ["get", "secret", "kept", "-o", "jsonpath={.data.word}"]
    assert master.kubectl(*read) == b64("sesame")
    if "history.dump" in lab.run("tar", "-tf", backup):
        wait_for_history(master.inspect, "first", "second")
    master.lab("halt", "m-k8s")
    (master.data / "machine.yaml").write_text(release.with_name("machine.yaml").read_text())
    master.lab("start", "m-k8s")
    assert eventually(lambda: master.kubectl(*read)) == b64("sesame")


@recordings("history-directory.tar.xz")
def test_history_opens_and_goes_on(release, servers):
    with tarfile.open(release) as archive:
        archive.extractall(servers.directory)
    with hollow_cluster_in(servers.directory / "up") as api:
        api.configmaps.patch("notes", {"data": {"word": "third"}})
        wait_for_history(client_of(api), "first", "second", "third")


@recordings("test-cluster.xz")
def test_saved_test_cluster_starts(release, tmp_path):
    (tmp_path / "saved").write_bytes(lzma.decompress(release.read_bytes()))
    read = ["kubectl", "get", "secret", "kept", "-o", "jsonpath={.data.word}"]
    assert lab.run("kijabi", "test-cluster", f"--from={tmp_path}/saved", "--", *read) == b64("sesame")


def follow(release):
    """The keys of a member that has got the calls of this release's leader, and those of the leader."""
    recording = json.loads(lzma.decompress((DATA / release / "peer-calls.json.xz").read_bytes()))
    # The member dials the recorded ports, so it gets a network of its own.
    with Lan(), Servers() as servers:
        ip("link set lo up")
        return peer_calls.replay(servers, recording, servers.directory / "member"), recording["keys"]


def test_a_member_follows_a_leader_of_the_previous_release():
    found, expected = follow(PREVIOUS[:7])
    assert found == expected


def test_a_member_takes_no_entries_from_a_leader_that_names_no_history():
    with pytest.raises(grpc.RpcError, match="one release at a time"):
        follow("ce9cb62")


def test_version_and_status_name_the_commit():
    version, commit = re.fullmatch(r"kijabi (\S+) \((\w+)\)\n", lab.run("kijabi", "--version")).groups()
    status = ["kijabi", "status", f"--data-dir={lab.data(lab.MASTER)}"]
    text, described = (subprocess.run([*status, *it], capture_output=True).stdout for it in ([], ["-ojson"]))
    assert f"kijabi {version} ({commit})" in text.decode()
    assert json.loads(described)["machine"].items() >= {"version": version, "commit": commit}.items()


def test_store_directory_of_2053a34_opens(servers):
    release = DATA / "a474df4/store.json"
    directory = unpacked(release, servers)
    rewrite(directory / "member/identity", format=None)
    assert_has_everything(Member(servers, directory), release)


@releases
def test_agent_records_open(release):
    """They take the place of a pod's own. Then the agent acts on what they say."""
    with private_node() as node, Plugins(node, "new") as plugins:
        paths = plugins.start_pod()
        old = {name: release.with_name(name).read_bytes() for name in paths}
        paths["agent-devices.pb"].write_bytes(old["agent-devices.pb"])
        # Process 1 ignores SIGTERM until it has set its trap.
        caught = "grep SigCgt /proc/1/status"
        eventually(lambda: int(node.api.exec(POD, caught).split()[1], 16) & 1 << (signal.SIGTERM - 1))
        node.api.exec(POD, "kill 1", check=False)
        node.api.pods.wait(
            POD, lambda it: container_status(it)["restartCount"] and container_status(it)["ready"]
        )
        assert node.api.exec(POD, "echo $GADGET") == "recorded\n"

        paths["agent-volume.json"].write_bytes(old["agent-volume.json"])
        claim, uid = paths["agent-claim.json"], json.loads(old["agent-claim.json"])["claim"]["uid"]
        claim.rename(claim.with_name(uid)).write_bytes(old["agent-claim.json"])
        node.api.pods.delete(POD)
        assert eventually(lambda: plugins.calls["NodeUnstageVolume"]).text(1) == "recorded"
        assert plugins.calls["NodeUnpublishVolume"].text(1) == "recorded"
        assert Message(plugins.calls["NodeUnprepareResources"][1][0]).text(3) == "recorded"
        node.api.pods.wait_gone(POD)

        newer = node.directory / "newer"
        newer.mkdir()
        (newer / "format").write_text("99\n")
        assert_refused(newer, "(format 99", ["agent", f"--kubeconfig={node.api.kubeconfig}"])


def assert_refused(directory, message, command):
    """The command fails with this message, and changes no file in `directory`."""

    def files():
        return {path: (path.stat().st_size, path.stat().st_mtime_ns) for path in directory.rglob("*")}

    before = files()
    command = ["kijabi", *command, f"--data-dir={directory}"]
    refused = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert refused.returncode != 0 and message in refused.stderr, command
    assert files() == before, command


@releases
def test_newer_store_directory_is_refused_unchanged(release, servers):
    directory = unpacked(release, servers)
    rewrite(directory / "member/identity", format=99)
    for command in (["store"], ["store", "--force-new-cluster"], ["export", servers.directory / "out"]):
        assert_refused(directory, "a newer version of Kijabi (format 99", command)


@releases
def test_newer_settings_are_refused_unchanged(release, tmp_path):
    settings = release.with_name("machine.yaml").read_text()
    (tmp_path / "machine.yaml").write_text("later: key\n" + settings.replace("version: 1", "version: 99"))
    join = ["join", "127.0.0.1:1", "--token=123456.1234567890123456"]
    join.append("--discovery-token-unsafe-skip-ca-verification")
    for command in (["run"], ["init", "--node-ip=192.168.1.10"], join, ["recover", "--force"]):
        assert_refused(tmp_path, "version 99 is not known", command)


@releases
def test_newer_cluster_backup_is_refused_unchanged(release, tmp_path):
    backup, data = tmp_path / "cluster.tar", tmp_path / "data"
    with tarfile.open(release.with_name("cluster-backup.tar.xz")) as old, tarfile.open(backup, "w") as new:
        for entry in old:
            content = old.extractfile(entry).read()
            if entry.name == "cluster.yaml":
                content = re.sub(rb"^version: \d", b"version: 9", content)
            new.addfile(entry, io.BytesIO(content))
    data.mkdir()
    assert_refused(data, "in version 9 of its form", ["init", f"--from-backup={backup}"])
    settings = release.with_name("machine.yaml").read_text()
    (data / "machine.yaml").write_text(settings.replace("192.168.1.10", "127.0.0.1"))
    assert_refused(data, "in version 9 of its form", ["recover", "--force", f"--from-backup={backup}"])


@releases
def test_newer_store_backup_is_refused(release, servers):
    database = lzma.decompress(release.with_name("store-backup.xz").read_bytes())[:-32]
    database = database.replace(b"storageVersion3.6.0", b"storageVersion4.0.0")
    backup = servers.directory / "backup"
    backup.write_bytes(database + hashlib.sha256(database).digest())
    refused = restore(backup, servers.directory / "restored")
    assert refused.returncode != 0 and "version 4.0.0, which is not known here" in refused.stderr
    assert not (servers.directory / "restored").exists()
