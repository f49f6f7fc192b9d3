"""The harness itself, where a fault would make other tests fail by chance."""

import sys

from harness.lab import run

PORT_FROM_ANOTHER_NETWORK = """
import ctypes, subprocess, sys
from concurrent.futures import ThreadPoolExecutor
from harness.machines import CLONE_NEWNET
from harness.ports import free_port

with ThreadPoolExecutor(1) as elsewhere:
    assert elsewhere.submit(ctypes.CDLL(None).unshare, CLONE_NEWNET).result() == 0
    print(elsewhere.submit(free_port).result(), flush=True)
subprocess.run([sys.executable, "-c", "from harness.ports import *; print(free_port())"], check=True)
"""


def test_a_port_that_was_asked_for_in_another_network_is_not_given_again():
    first, second = run("unshare", "--net", sys.executable, "-c", PORT_FROM_ANOTHER_NETWORK).split()
    assert first != second
