"""The machines of the lab that the tests run in, and private clusters beside it."""

import contextlib
import ctypes
import os
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from .api import Api
from .wait import TIMEOUT, eventually

ROOT = Path(__file__).resolve().parents[3]
# Where scripts/install.sh unpacks the servers that the host lacks.
PROGRAMS = Path.home() / ".cache/kijabi/programs"
MASTER = "m-k8s"
WORKERS = ["w1-k8s", "w2-k8s"]
# The tests run in the master's network namespace.
ADDRESSES = {MASTER: "192.168.1.10", "w1-k8s": "192.168.1.101", "w2-k8s": "192.168.1.102"}
# The shared lab is dual-stack, with these as the second addresses.
IPV6_ADDRESSES = {name: f"fd00:1::{address.split('.')[-1]}" for name, address in ADDRESSES.items()}


def data(machine):
    """A machine's data directory."""
    return Path(os.environ["KIJABI_LAB_DATA"], os.environ["KIJABI_LAB"], machine, "data")


def register(name: str, directory: Path) -> None:
    """Has `cluster-tests.sh down` destroy a test's own lab, if an interrupted test leaves it."""
    with open(os.environ.get("KIJABI_OWN_LABS", os.devnull), "a") as labs:
        print(name, directory, file=labs)


@contextlib.contextmanager
def temporary_data(place: str | Path | None = None) -> Iterator[Path]:
    """A directory for KIJABI_LAB_DATA. A lab that is left in it stays: it mounts the host's cgroups."""
    directory = Path(tempfile.mkdtemp(prefix="kj-", dir=place))
    try:
        yield directory
    finally:
        if not any(directory.iterdir()):
            directory.rmdir()


def kubelet_directory(machine):
    """What a machine sees as /var/lib/kubelet."""
    return data(machine).parent / "kubelet"


def agent_pid(machine):
    return run("pgrep", "--oldest", "--full", f"kijabi .*run .*{data(machine)}").strip()


@contextlib.contextmanager
def agent_down(machine, how):
    """Stops, kills or pauses a machine's kijabi process with the signal `how`. Its containers keep running."""
    pid = int(agent_pid(machine))
    os.kill(pid, how)
    try:
        if how != signal.SIGSTOP:
            eventually(lambda: not Path(f"/proc/{pid}/exe").exists())
        yield
    finally:
        if how == signal.SIGSTOP:
            os.kill(pid, signal.SIGCONT)
        else:
            control("start", machine)


def run(*command, timeout=TIMEOUT):
    """Runs a command that must succeed and returns its standard output."""
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout


def control(*arguments):
    """Runs `scripts/lab.sh`: halt, start, cut, mend."""
    return run(ROOT / "scripts/lab.sh", *arguments)


def enter(machine):
    """What to put before a command to run it in a machine's network namespace."""
    return ["nsenter", f"--net=/run/netns/{os.environ['KIJABI_LAB']}-{machine}"]


def enter_network(namespace):
    """Moves the calling thread into the network namespace of an open file."""
    assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0


@contextlib.contextmanager
def network_of(path: str) -> Iterator[None]:
    """The same for a while. Threads and sockets that are made meanwhile stay there."""
    with open("/proc/thread-self/ns/net") as home, open(path) as namespace:
        enter_network(namespace)
        try:
            yield
        finally:
            enter_network(home)


def move_to(machine):
    """Moves the calling thread into a machine's network. Halting that machine would kill the test."""
    with open(f"/run/netns/{os.environ['KIJABI_LAB']}-{machine}") as namespace:
        enter_network(namespace)


def on(machine, script):
    """Runs a shell script in a machine's network namespace; "lan" is a host outside the cluster."""
    return run(*enter(machine), "sh", "-c", script)


@contextlib.contextmanager
def hollow_cluster(nodes, *flags, environment=None, directory=None):
    """Runs `kijabi up` with simulated nodes and yields its administrator's client."""
    with tempfile.TemporaryDirectory(prefix="kj-") as temporary:
        directory = directory or temporary
        # That of an earlier run names another port.
        Path(directory, "admin.conf").unlink(missing_ok=True)
        command = ["kijabi", "--log=warn", "up", f"--data-dir={directory}", f"--hollow={nodes}"]
        process = subprocess.Popen(
            [*command, "--secure-port=0", "--kubelet-port=0", *flags], env=os.environ | (environment or {})
        )
        try:
            api = eventually(lambda: Api(f"{directory}/admin.conf"))
            eventually(lambda: api.request("GET", "/readyz"))
            eventually(lambda: sum(not node["spec"].get("taints") for node in api.nodes.list()) == nodes)
            api.serviceaccounts.wait("default")
            api.process = process
            yield api
        finally:
            process.kill()
            process.wait()
