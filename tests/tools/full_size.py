"""Times the upkeep of three large members under writes, beside etcd: `tool full_size [GIB] [LIMIT_MIB]`.

Each Kijabi process has a hard limit of memory, page cache included; etcd has none. It needs root,
etcd, etcdctl and etcdutl 3.6 or newer on the path, and seven times the size in the temporary directory.
"""

import contextlib
import itertools
import os
import random
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

from harness import eventually
from harness.lab import run
from harness.members import ETCD, KIJABI, Member, cluster, kill
from harness.peer_calls import DIRECT
from harness.servers import Servers

VALUE_BYTES = 16_000
BATCH = 64
WRITES_A_SECOND = 50
PATIENCE = 1800


def field(number: int, content: bytes) -> bytes:
    """A protobuf field of up to 16,383 bytes."""
    return bytes([number << 3 | 2, len(content) & 127 | 128, len(content) >> 7]) + content


def writer(member: Member) -> Callable[[Sequence[int]], bytes]:
    """Puts random values at keys of these numbers, in one transaction."""
    channel = member.servers.enter_context(grpc.insecure_channel(member.url.split("//")[1], DIRECT))
    call, noise = channel.unary_unary("/etcdserverpb.KV/Txn"), os.urandom(64 << 20)

    def put(key: int) -> bytes:
        at = random.randrange(len(noise) - VALUE_BYTES)
        return field(2, field(2, field(1, b"/key/%09d" % key) + field(2, noise[at : at + VALUE_BYTES])))

    def attempt(keys: Sequence[int]) -> bytes:
        with contextlib.suppress(grpc.RpcError):
            return call(b"".join(map(put, keys)), timeout=10)
        return b""

    return lambda keys: eventually(lambda: attempt(keys), "a write", PATIENCE)


def limited(servers: Servers, name: str, mib: int) -> list[str]:
    """The prefix of a command that runs in a new memory cgroup."""
    is_v1 = Path("/sys/fs/cgroup/memory").is_dir()
    group = Path("/sys/fs/cgroup", "memory" if is_v1 else "", f"{servers.directory.name}-{name}")
    group.mkdir()
    servers.callback(group.rmdir)
    (group / ("memory.limit_in_bytes" if is_v1 else "memory.max")).write_text(f"{mib}M")
    return ["sh", "-c", f'echo $$ >{group}/cgroup.procs && exec "$@"', "sh"]


class Store:
    def __init__(self, servers: Servers, program: Sequence[str], size: int, limit: int) -> None:
        self.members, self.program, self.keys = cluster(servers, 3), program, size // VALUE_BYTES
        self.prefix = {it: limited(servers, it.name, limit) if limit else [] for it in self.members}
        self.write = writer(self.members[0])
        for member in self.members:
            member.extra = [f"--quota-backend-bytes={2 * size}"]

    def start(self, members: list[Member], *flags: str) -> None:
        for member in members:
            member.start((*self.prefix[member], *self.program), *flags)
        for member in members:
            eventually(lambda member=member: member.call("kv/range", key="AA=="), "a read", PATIENCE)

    def fill(self) -> None:
        self.start(self.members)
        order = random.sample(range(self.keys), self.keys)
        with self.timed("fill", writes=False), ThreadPoolExecutor(4) as pool:
            list(pool.map(self.write, (order[at : at + BATCH] for at in range(0, self.keys, BATCH))))

    @contextlib.contextmanager
    def timed(self, what: str, writes: bool = True) -> Iterator[None]:
        times, done = [time.monotonic()], threading.Event()

        def keep_writing() -> None:
            while writes and not done.wait(1 / WRITES_A_SECOND):
                self.write([random.randrange(self.keys)])
                times.append(time.monotonic())

        thread = threading.Thread(target=keep_writing, daemon=True)
        thread.start()
        yield
        text = f"{Path(self.program[0]).name}, {what}: {time.monotonic() - times[0]:.1f} s"
        done.set()
        thread.join()
        if writes:
            text += f"; longest pause of writes {max(b - a for a, b in itertools.pairwise(times)):.1f} s"
        statuses = (Path(f"/proc/{it.process.pid}/status").read_text() for it in self.members)
        peak = max(int(it.split("VmHWM:")[1].split()[0]) for it in statuses)
        print(f"{text}; peak of resident memory {peak >> 10} MiB", flush=True)

    def follower(self) -> tuple[Member, str]:
        """One that the writer does not use, and its id."""
        statuses = ((it, it.call("maintenance/status")) for it in self.members[1:])
        return next(
            (it, own) for it, said in statuses if (own := said["header"]["member_id"]) != said["leader"]
        )

    def upkeep(self, backup: Path) -> None:
        first, (member, number) = self.members[0], self.follower()
        with self.timed("restart after SIGKILL"):
            kill(member)
            self.start([member])
        kill(member)
        shutil.rmtree(member.directory)
        with self.timed("replaced member"):
            eventually(lambda: first.call("cluster/member/remove", ID=number))
            eventually(lambda: first.call("cluster/member/add", peerURLs=[member.peer]))
            self.start([member], "--initial-cluster-state=existing")
        if self.program == KIJABI:
            kill(member)
            for manifest in member.directory.glob("member/snap/state-*/MANIFEST-*"):
                manifest.write_text("damaged")
            with self.timed("repair"):
                self.start([member])
            shutil.rmtree(member.directory / "member.damaged.1")
        with self.timed("backup"):
            run("etcdctl", "--endpoints", member.url, "snapshot", "save", backup, timeout=PATIENCE)
        self.check()
        kill(*self.members)

    def restore(self, backup: Path) -> None:
        command = ["kijabi", "backup"] if self.program == KIJABI else ["etcdutl", "snapshot"]
        for member in self.members:
            shutil.rmtree(member.directory, ignore_errors=True)
        with self.timed("restore of three members, one after the other", writes=False):
            for it in self.members:
                run(*self.prefix[it], *command, "restore", backup, *it.identity(), timeout=PATIENCE)
            self.start(self.members)

    def check(self) -> None:
        counts = [it.call("kv/range", key="AA==", range_end="AA==", count_only=True) for it in self.members]
        assert {int(it["count"]) for it in counts} == {self.keys}, counts
        assert len({it.call("maintenance/hashkv", PATIENCE)["hash"] for it in self.members}) == 1


def main(gib: float = 4, limit_mib: float = 1024) -> None:
    with Servers() as outer:
        backup, size = outer.directory / "backup.db", int(gib * 2**30)
        with Servers() as servers:
            store = Store(servers, KIJABI, size, int(limit_mib))
            store.fill()
            store.upkeep(backup)
            store.restore(backup)
            store.check()
        with Servers() as servers:
            store = Store(servers, ETCD, size, 0)
            store.restore(backup)
            backup.unlink()
            store.upkeep(backup)


if __name__ == "__main__":
    main(*map(float, sys.argv[1:]))
