"""Machines that boot, and that lose what was not synced when their power is cut.

A machine is a set of namespaces, so a reboot clears its processes, mounts, devices, rules and /run. Its data
directory is an ext4 file system on a loop device. Unlike the shared lab, machines come and go.
"""

import contextlib
import ctypes
import fcntl
import hashlib
import itertools
import os
import shlex
import shutil
import signal
import struct
import subprocess
import tempfile
from pathlib import Path

from . import images
from .lab import enter_network, run
from .pods import IMAGE
from .wait import eventually

SUBNET = "192.168.1"
CLONE_NEWNET = 0x40000000
# EXT4_IOC_SHUTDOWN with EXT4_GOING_FLAGS_NOLOGFLUSH: neither data nor the journal is written any more.
SHUTDOWN, NO_FLUSH = 0x8004587D, 2
COMMAND_SECONDS = 240
# The machine's first process. It ends, and all others with it, when its standard input is closed.
BOOT = """set -e
mount -t tmpfs tmpfs /run
mount -o loop,noinit_itable "$1/disk" "$1/data"
mkdir -p /var/lib/kubelet
mount --bind "$1/kubelet" /var/lib/kubelet
mount --bind "$1/log" /var/log
hostname "$2"
ip link set lo up
echo; read -r || true"""


class Lan(contextlib.ExitStack):
    """A network with a directory. The calling thread, and threads that it starts, are a host on it."""

    def __init__(self):
        super().__init__()
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="kj-")))
        self.callback(enter_network, self.enter_context(open("/proc/thread-self/ns/net")))
        assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0
        bridge = "link add lan address 02:00:00:00:01:00 type bridge"
        ip(bridge, f"addr add {SUBNET}.1/24 dev lan", "link set lan up")
        self.image = images.archive(IMAGE)
        self.machines, self.numbers = [], itertools.count(10)

    def new_address(self):
        return f"{SUBNET}.{next(self.numbers)}"

    def machine(self, name, address=None, program=None):
        """A booted machine with an empty disk, and an image for its first pod."""
        machine = Machine(self, name, address or self.new_address(), program or shutil.which("kijabi"))
        self.machines.append(machine)
        self.callback(machine.power_off)
        machine.boot()
        machine.file("agent/images").mkdir(parents=True)
        machine.file("agent/images/busybox.tar").write_bytes(self.image)
        machine.run("sync --file-system $KIJABI_DATA")
        return machine


def ip(*commands):
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def shifted(offset, speed=1):
    """Variables that shift a program's wall clock; `scripts/install.sh prove` has the library.

    A `speed` also applies to its monotonic clock and its timers.
    """
    [library] = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    if speed != 1:
        return [f"LD_PRELOAD={library}", f"FAKETIME={offset} x{speed}"]
    return [f"LD_PRELOAD={library}", f"FAKETIME={offset}", "FAKETIME_DONT_FAKE_MONOTONIC=1"]


def compiled(path, source, *flags):
    """Builds a program or a library from C."""
    subprocess.run(["cc", *flags, "-o", path, "-x", "c", "-"], input=source, text=True, check=True)
    return path


def remove_cgroup(top):
    for directory, _, _ in os.walk(top, topdown=False):
        with contextlib.suppress(OSError):
            os.rmdir(directory)


class Machine:
    """`log` has the output of all its `kijabi run`, whatever happens to the disk."""

    DISK_SIZE = "2G"

    def __init__(self, lan, name, address, program):
        self.lan, self.name, self.address = lan, name, address
        self.number, self.bridge = next(lan.numbers), "lan"
        self.directory = lan.directory / str(self.number)
        self.data, self.disk, self.log = (self.directory / it for it in ("data", "disk", "kijabi.log"))
        for directory in ("data", "kubelet", "log", "bin"):
            (self.directory / directory).mkdir(parents=True)
        self.log.touch()
        self.install(program)
        lazily = "lazy_itable_init=1,lazy_journal_init=1"
        run("mkfs.ext4", "-q", "-N", "20000", "-E", lazily, self.disk, self.DISK_SIZE)
        self._first = None
        self.command_prefix = []

    def __repr__(self):
        return self.name

    @property
    def is_on(self):
        return self._first is not None

    def install(self, program):
        self.program = Path(program).resolve()
        (self.directory / "bin/kijabi").unlink(missing_ok=True)
        (self.directory / "bin/kijabi").symlink_to(self.program)

    def first_process(self):
        """A script and its arguments."""
        return [BOOT, "boot", self.directory, self.name]

    def environment(self):
        return os.environ | {
            "KIJABI_DATA": str(self.data),
            "PATH": f"{self.directory}/bin:{os.environ['PATH']}",
        }

    def end(self, first):
        first.communicate(timeout=COMMAND_SECONDS)

    def boot(self):
        """Powers on without starting kijabi."""
        command = ["unshare", "--net", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
        command += ["bash", "-c", *self.first_process()]
        self._first = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._first.stdout.readline(), f"{self} does not boot"
        self.add_interface("eth0", self.bridge)
        self.set_address(self.address)

    def add_interface(self, name, bridge):
        cable, mac = f"{name}-{self._first.pid}", f"02:00:00:00:00:{self.number:02x}"
        ip(
            f"link add {cable} type veth peer name {name} address {mac} netns {self._first.pid}",
            f"link set {cable} master {bridge} up",
            "neigh flush dev lan",
        )
        self.run(f"ip link set {name} up")

    def plug_into(self, bridge):
        self.bridge = bridge
        if self.is_on:
            ip(f"link set eth0-{self._first.pid} master {bridge}")

    def set_address(self, address):
        self.address = address
        self.run(
            f"ip -4 addr flush dev eth0 && ip addr add {address}/24 dev eth0 && "
            f"ip route replace default via {address.rpartition('.')[0]}.1"
        )

    def start(self, *variables):
        """Starts kijabi as its unit would; each variable is NAME=VALUE."""
        if any(it.startswith("LD_PRELOAD=") for it in variables):
            assert "NEEDED" in run("readelf", "--dynamic", self.program), "LD_PRELOAD needs a dynamic program"
        logged = self.log.stat().st_size
        self.run(f"setsid --fork env {shlex.join(variables)} kijabi run >>{self.log} 2>&1 </dev/null")
        eventually(lambda: self.is_running() or self.log.stat().st_size > logged, f"kijabi's start on {self}")

    def stop(self):
        """Stops kijabi as its unit would. Pods keep running."""
        self.run("kill $(cat $KIJABI_DATA/kijabi.pid) || true")
        eventually(lambda: not self.is_running(), f"kijabi's end on {self}")
        # A process that ends loses its command line before its locks.
        self.run("test ! -e $KIJABI_DATA/machine.lock || flock $KIJABI_DATA/machine.lock true")

    def restart(self, *variables):
        self.stop()
        self.start(*variables)

    def power_on(self):
        self.boot()
        self.start()

    def cut_disk(self):
        """From here on nothing reaches the disk."""
        directory = os.open(self.file(""), os.O_RDONLY)
        try:
            fcntl.ioctl(directory, SHUTDOWN, struct.pack("I", NO_FLUSH))
        finally:
            os.close(directory)

    def power_off(self):
        if not self.is_on:
            return
        self.cut_disk()
        first, self._first = self._first, None
        ip(f"link delete eth0-{first.pid}")
        self.end(first)
        eventually(lambda: not run("losetup", "--associated", self.disk), f"the release of {self}'s disk")
        cgroup = "kijabi-" + hashlib.sha256(bytes(self.data / "agent")).hexdigest()[:8]
        root = Path("/sys/fs/cgroup")
        for top in [root / cgroup, *root.glob(f"*/{cgroup}")]:
            remove_cgroup(top)

    def copy_disk(self, to):
        """A snapshot, as a hypervisor takes it."""
        freeze = "fsfreeze --{} $KIJABI_DATA".format
        self.run(f"{freeze('freeze')} && cp --sparse=always {self.disk} {to}; {freeze('unfreeze')}")

    def file(self, path):
        """A path in the data directory, as this process can reach it while the machine is on."""
        return Path(f"/proc/{self._first.pid}/root{self.data}", path)

    def processes(self):
        """The command lines of all processes, pods' included."""
        found = []
        for path in Path(f"/proc/{self._first.pid}/root/proc").glob("[0-9]*/cmdline"):
            with contextlib.suppress(OSError):
                found.append(path.read_bytes().decode(errors="replace").split("\0"))
        return found

    def pid(self):
        """That of `kijabi run`, as this process sees it."""
        return int(run("pgrep", f"--ns={self._first.pid}", "--nslist=net", "--full", r"^\S*kijabi .*\brun\b"))

    def is_running(self):
        return any(it[0].endswith("kijabi") and "run" in it for it in self.processes())

    def entry(self) -> list[str]:
        """The words before a command that is to run on this machine."""
        pid = self._first.pid
        spaces = ["--net", "--mount", "--uts", f"--pid=/proc/{pid}/ns/pid_for_children"]
        return [*self.command_prefix, "nsenter", f"--target={pid}", *spaces]

    def spawn(self, script):
        """Starts a shell script; standard error is part of its output."""
        return subprocess.Popen(
            [*self.entry(), "sh", "-c", script],
            env=self.environment(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def attempt(self, script):
        """Returns the exit code and the output."""
        process = self.spawn(script)
        try:
            output = process.communicate(timeout=COMMAND_SECONDS)[0]
        except subprocess.TimeoutExpired:
            kill(process)
            raise RuntimeError(f"{self}: {script} does not end: {process.communicate()[0]}") from None
        return process.returncode, output

    def run(self, script):
        code, output = self.attempt(script)
        assert code == 0, f"{self}: {script}: {output}"
        return output

    def setup_command(self, command):
        """An `init` or `join` that leaves the host's /etc alone and logs to `log`."""
        self.file("kijabi.log").unlink(missing_ok=True)
        self.file("kijabi.log").symlink_to(self.log)
        return f"{command} --admin-kubeconfig={shlex.quote(str(self.data))}/admin.conf"

    def interrupt(self, command, lines, seconds):
        """Kills a command so long after so many lines. One that ends first must succeed; returns its output."""
        process = self.spawn(f"exec {command}")
        said = list(itertools.islice(process.stdout, lines))
        try:
            process.wait(seconds)
        except subprocess.TimeoutExpired:
            kill(process)
        said = "".join([*said, *process.stdout])
        process.stdout.close()
        if process.wait(COMMAND_SECONDS) == -signal.SIGKILL:
            return None
        assert process.returncode == 0, f"{self}: {command}: {said}"
        return said


def kill(process):
    """Kills the script that `Machine.spawn` has started."""
    for child in subprocess.run(["pgrep", "--parent", str(process.pid)], capture_output=True).stdout.split():
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(child), signal.SIGKILL)
