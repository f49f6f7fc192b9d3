"""A lab of its own, for tests that stop, move and re-key whole machines."""

import contextlib
import ctypes
import os
import subprocess
import threading
import time
from pathlib import Path

import websocket

from . import images
from .api import Api
from .lab import ROOT
from .pods import IMAGE
from .wait import eventually

MASTERS = ["m-k8s", "m2-k8s", "m3-k8s"]
FIRST, WORKER = MASTERS[0], "w1-k8s"
ROUTER = "192.168.1.1"
CLONE_NEWNET = 0x40000000


class Lab:
    """`check` is whether a command must succeed or fail; None takes either."""

    def __init__(self, name):
        self.name = name
        self.folder = Path(os.environ["KIJABI_LAB_DATA"], name)

    def control(self, *arguments, check=True):
        """Runs `scripts/lab.sh` and returns all that it prints."""
        done = subprocess.run(
            [ROOT / "scripts/lab.sh", *arguments],
            env=os.environ | {"KIJABI_LAB": self.name},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        assert check in (None, done.returncode == 0), f"{arguments}: {done.stdout}"
        return done.stdout

    def data(self, machine):
        return self.folder / machine / "data"

    def kijabi(self, machine, command, check=True):
        words = [*command.split(), "--data-dir", self.data(machine)]
        return self.control("exec", machine, "kijabi", *words, check=check)

    def _within(self, machine):
        return ["nsenter", f"--net=/run/netns/{self.name}-{machine}"]

    def cut_off(self, machine, command, after):
        """Runs a subcommand and kills it once it has printed a line with `after`."""
        words = [self.folder / "bin/kijabi", *command.split(), "--data-dir", self.data(machine)]
        with subprocess.Popen([*self._within(machine), *words], stdout=subprocess.PIPE, text=True) as process:
            found = any(after in line for line in process.stdout)
            process.kill()
        assert found, f"{command} has not said {after!r}"

    def on(self, machine, script):
        done = subprocess.run([*self._within(machine), "sh", "-ec", script], capture_output=True, text=True)
        assert done.returncode == 0, f"{script}: {done.stdout}{done.stderr}"
        return done.stdout

    def move(self, machine, address):
        self.on(machine, f"ip address flush dev eth0; ip address add {address}/24 dev eth0")
        self.on(machine, f"ip route replace default via {ROUTER}")

    def admin(self):
        """A client with a copy of the first machine's `admin.conf` as it is now."""
        return Api(self.data(FIRST) / "admin.conf")

    def healthy(self, machine):
        return eventually(lambda: self.kijabi(machine, "status"))


def mounted_ca(api, pod):
    """The `ca.crt` that a pod sees; None while its agent restarts. The pod itself must not have."""
    assert api.pods.get(pod)["status"]["containerStatuses"][0]["restartCount"] == 0
    with contextlib.suppress(websocket.WebSocketException):
        return api.exec(pod, "cat /var/run/secrets/kubernetes.io/serviceaccount/ca.crt")


def _enter(namespace):
    assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0


@contextlib.contextmanager
def private_lab(suffix, masters, *flags, workers=1, families="4"):
    """Runs masters and workers. Meanwhile this thread is a host on their LAN, as a laptop would be."""
    lab = Lab(os.environ["KIJABI_LAB"] + suffix)
    try:
        shape = ["--masters", str(masters), "--workers", str(workers), "--families", families]
        lab.control("up", *shape, "--", *flags)
        if workers:
            images.load(lab.data(WORKER) / "agent", f"docker.io/library/{IMAGE}")
        with open("/proc/thread-self/ns/net") as home, open(f"/run/netns/{lab.name}-lan") as lan:
            _enter(lan)
            try:
                yield lab
            finally:
                _enter(home)
        for log in lab.folder.glob("*/data/kijabi.log"):
            assert "panicked at" not in log.read_text(), log
    finally:
        lab.control("destroy")


@contextlib.contextmanager
def writing(api):
    """Writes and reads Secrets meanwhile. Yields a list that gets (time, error or None) of each round."""
    rounds, stop = [], threading.Event()
    api.secrets.create({"metadata": {"name": "busy"}})

    def work():
        while not stop.wait(0.2):
            try:
                api.secrets.patch("busy", {"stringData": {"round": str(len(rounds))}})
                api.secrets.list()
                rounds.append((time.monotonic(), None))
            except (AssertionError, OSError) as error:
                rounds.append((time.monotonic(), error))

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield rounds
    finally:
        stop.set()
        thread.join()
    eventually(lambda: api.secrets.delete("busy"))
