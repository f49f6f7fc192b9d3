"""Ports for the servers of tests. `tests/harness/src/ports.rs` has the same blocks, and says why."""

import contextlib
import functools
import itertools
import socket
from collections.abc import Iterator

PORTS = range(22_000, 30_000)
BLOCK = 500
# Marks this process's block as taken. It is made now because it belongs to the network that it is made in,
# and the first test that needs a port may have left the shared one.
_MARK = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)


@functools.cache
def _own_block() -> Iterator[int]:
    """The ports of this process in turn."""
    for first in PORTS[::BLOCK]:
        with contextlib.suppress(OSError):
            _MARK.bind(f"\0kijabi-test-ports-{first}")
            return itertools.cycle(range(first, first + BLOCK))
    raise OSError("no free block of ports")


def free_port() -> int:
    """A TCP port that nobody listens on and that no other test is given."""
    for port in itertools.islice(_own_block(), BLOCK):
        with contextlib.suppress(OSError), socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(("", port))
            return port
    raise OSError("no free port")
