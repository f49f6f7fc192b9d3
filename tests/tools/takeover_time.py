"""Time from the start on etcd's directories to the first write: `tool takeover_time [KEYS] [BYTES]`."""

import base64
import os
import sys
import time

from harness import eventually
from harness.members import ETCD, KIJABI, cluster, kill, start
from harness.servers import Servers, cpu_seconds

BATCH = 100


def random(size: int) -> str:
    return base64.b64encode(os.urandom(size)).decode()


def main(keys: int = 25_000, size: int = 4_000) -> None:
    with Servers() as servers:
        members = cluster(servers, 3)
        start(ETCD, *members)
        for _ in range(keys // BATCH):
            puts = [{"request_put": {"key": random(16), "value": random(size)}} for _ in range(BATCH)]
            eventually(lambda: members[0].call("kv/txn", success=puts))
        for program in (ETCD, KIJABI):
            kill(*members)
            began = time.monotonic()
            for member in members:
                member.start(program)
            members[0].put("first")
            cpu = ", ".join(f"{cpu_seconds(it.process.pid):.1f}" for it in members)
            print(f"{program[0]}: {time.monotonic() - began:.1f} s; the members' CPU time: {cpu} s")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
