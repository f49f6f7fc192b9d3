"""Records what later builds must keep, with the program that KIJABI_BINARY names.

Usage: scripts/cluster-tests.sh tool record_release NAME
"""

import json
import lzma
import re
import subprocess
import sys
import tarfile
from pathlib import Path

from harness import peer_calls
from harness.private_node import private_node
from harness.records import Plugins
from harness.released import (
    DATA,
    LEASE,
    Master,
    Member,
    b64,
    client_of,
    command_line,
    hollow_cluster_in,
    served,
    wait_for_history,
)
from harness.released_output import Scenario, store_output
from harness.servers import Servers, stop

# Present only with some kernels, or after a chance failure.
NOT_REPEATABLE = re.compile(
    r"(container_(fs|pressure|cpu_cfs|oom|threads)|swap)\S* label|\.written_|operations_errors|retries"
)


def fill(member: Member) -> None:
    member.ask("lease/grant", ID=LEASE, TTL=100_000_000)
    member.ask("auth/role/add", name="readers")
    member.ask("auth/role/grant", name="readers", perm={"key": b64("k"), "range_end": b64("l")})
    member.ask("auth/user/add", name="reader", options={"no_password": True})
    member.ask("auth/user/grant", user="reader", role="readers")
    for number in range(60):
        lease = LEASE if number % 7 == 0 else 0
        member.ask("kv/put", key=b64(f"k{number % 12}"), value=b64(f"v{number}"), lease=lease)
    member.ask("kv/put", key=b64("large"), value=b64("x" * 400_000))
    member.ask("kv/compaction", revision=20, physical=True)


def record_store(servers: Servers, folder: Path) -> None:
    directory, backup = servers.directory / "store", servers.directory / "backup"
    member = Member(servers, directory, "--snapshot-count=25")
    fill(member)
    stop(member.process)
    # What follows is only in the Raft log.
    member = Member(servers, directory)
    member.ask("kv/deleterange", key=b64("k1"), range_end=b64("k2"))
    member.ask("kv/txn", success=[{"request_put": {"key": b64(key), "value": b64(key)}} for key in "ab"])
    subprocess.run(["kijabi", "backup", "save", backup, "--endpoints", member.url], check=True)
    (folder / "store.json").write_text(json.dumps(member.contents(), sort_keys=True) + "\n")
    stop(member.process)
    (folder / "store-backup.xz").write_bytes(lzma.compress(backup.read_bytes()))
    pack(directory, folder / "store-directory.tar.xz")


def pack(directory: Path, to: Path) -> None:
    with tarfile.open(to, "w:xz") as archive:
        # RocksDB's text logs name the machine that ran it.
        archive.add(directory, directory.name, filter=lambda it: None if "/LOG" in it.name else it)


def record_history(servers: Servers, folder: Path) -> None:
    directory = servers.directory / "up"
    with hollow_cluster_in(directory) as api:
        api.configmaps.create({"metadata": {"name": "notes"}, "data": {"word": "first"}})
        api.configmaps.patch("notes", {"data": {"word": "second"}})
        wait_for_history(client_of(api), "first", "second")
    # Or else the history could be read from the store again.
    member = Member(servers, directory / "store")
    revision = member.ask("kv/range", key=b64("a"))["header"]["revision"]
    member.ask("kv/compaction", revision=revision, physical=True)
    stop(member.process)
    pack(directory, folder / "history-directory.tar.xz")


def record_test_cluster(servers: Servers, folder: Path) -> None:
    saved = servers.directory / "saved"
    create = ["kubectl", "create", "secret", "generic", "kept", "--from-literal=word=sesame"]
    subprocess.run(["kijabi", "test-cluster", f"--save={saved}", "--", *create], check=True)
    (folder / "test-cluster.xz").write_bytes(lzma.compress(saved.read_bytes()))


def record_cluster(servers: Servers, folder: Path) -> None:
    master = Master(servers, "--secrets-encryption", "--apiserver-cert-extra-sans=api.example.com")
    master.kubectl("create", "secret", "generic", "kept", "--from-literal=word=sesame")
    master.kubectl("create", "configmap", "notes", "--from-literal=word=first")
    master.kubectl("patch", "configmap", "notes", "-p", '{"data": {"word": "second"}}')
    wait_for_history(master.inspect, "first", "second")
    backup = servers.directory / "cluster.tar"
    master.kijabi("backup", "cluster", str(backup))
    (folder / "cluster-backup.tar.xz").write_bytes(lzma.compress(backup.read_bytes()))
    (folder / "machine.yaml").write_text((master.data / "machine.yaml").read_text())


def record_agent(folder: Path) -> None:
    with private_node() as node, Plugins(node, "recorded") as plugins:
        for name, path in plugins.start_pod().items():
            (folder / name).write_bytes(path.read_bytes())


def record_output(folder: Path) -> None:
    with Servers() as servers:
        found, scenario = store_output(servers), Scenario(servers)
        found |= scenario.read() | scenario.write()
    lines = sorted(it for it in found if not NOT_REPEATABLE.search(it))
    (folder / "output.txt").write_text("\n".join(lines) + "\n")


def main() -> None:
    folder = DATA / sys.argv[1]
    folder.mkdir(parents=True, exist_ok=True)
    record_agent(folder)
    record_output(folder)
    with Servers() as servers:
        record_store(servers, folder)
        record_cluster(servers, folder)
        record_history(servers, folder)
        record_test_cluster(servers, folder)
        (folder / "peer-calls.json.xz").write_bytes(lzma.compress(peer_calls.record(servers).encode()))
        (folder / "command-line.txt").write_text("\n".join(sorted(command_line())) + "\n")
        (folder / "served.txt").write_text("\n".join(sorted(served(servers))) + "\n")


if __name__ == "__main__":
    main()
