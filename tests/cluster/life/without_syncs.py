"""Runs its arguments as a command whose syncs do nothing.

A program and not a `preexec_fn`: gRPC starts threads in a forked test process, which can abort it.
"""

import ctypes
import os
import platform
import signal
import struct
import sys

# fsync and fdatasync.
SYNC_CALLS = {"x86_64": (74, 75), "aarch64": (82, 83)}


def skip_syncs() -> None:
    """A seccomp filter by which this process and its children succeed in syncing without doing it."""
    load_number, jump_if_equal, answer = 0x20, 0x15, 0x06
    allow, error_zero = 0x7FFF0000, 0x00050000
    first, second = SYNC_CALLS[platform.machine()]
    steps = [(load_number, 0, 0, 0), (jump_if_equal, 2, 0, first), (jump_if_equal, 1, 0, second)]
    steps += [(answer, 0, 0, allow), (answer, 0, 0, error_zero)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    set_seccomp, filter_mode = 22, 2
    program = struct.pack("HP", len(steps), ctypes.addressof(code))
    assert ctypes.CDLL(None).prctl(set_seccomp, ctypes.c_ulong(filter_mode), program) == 0


if __name__ == "__main__":
    skip_syncs()
    # Python ignores this signal, and a command would inherit that.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    os.execvp(sys.argv[1], sys.argv[1:])
