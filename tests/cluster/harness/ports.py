"""Ports for the servers of tests. `tests/ports/src/lib.rs` has the same blocks, and says why."""

import contextlib
import functools
import itertools
import socket
from collections.abc import Iterator

PORTS = range(22_000, 30_000)
BLOCK = 500


@functools.cache
def _own_block() -> tuple[Iterator[int], socket.socket]:
    """The ports of this process in turn, and the socket that marks them as taken."""
    mark = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    for first in PORTS[::BLOCK]:
        with contextlib.suppress(OSError):
            mark.bind(f"\0kijabi-test-ports-{first}")
            return itertools.cycle(range(first, first + BLOCK)), mark
    raise OSError("no free block of ports")


def free_port() -> int:
    """A TCP port that nobody listens on and that no other test is given."""
    for port in itertools.islice(_own_block()[0], BLOCK):
        with contextlib.suppress(OSError), socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(("", port))
            return port
    raise OSError("no free port")
