"""Labs of a test's own: `private_lab` to stop, move and re-key machines, `own_lab` to set them up first."""

import contextlib
import os
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import websocket
import yaml

from . import images, lab
from .api import Api
from .network import ROUTER, image
from .pods import IMAGE
from .servers import Servers
from .wait import eventually

MASTERS = ["m-k8s", "m2-k8s", "m3-k8s"]
FIRST = MASTERS[0]
WORKER = W1 = lab.WORKERS[0]
TOKEN, TRUSTING = "123456.1234567890123456", "--discovery-token-unsafe-skip-ca-verification"
PRIVATE_REGISTRY = f"{ROUTER}:5443"
LOGIN = {"username": "user", "password": "p:ss"}
HTPASSWD = "user:$2y$04$0.fHnguc/PDC3gsO/qa5k.Ck4od9fpE28HWB.SBjC54/PEpzsr7iy\n"
MIRRORED = ["docker.io", "ghcr.io", "quay.io", "registry.k8s.io"]
CLOUD = """table bridge cloud { chain frames { type filter hook prerouting priority -500;
  ip saddr != 192.168.1.0/24 drop; ip daddr != 192.168.1.0/24 drop; ip frag-off & 0x3fff != 0 drop
}; }"""

# Each machine gets its own system directories, and shared mounts as under systemd.
BOOT = """
root={directory}/$MACHINE
lan() {{ nsenter --net=/run/netns/$KIJABI_LAB-lan "$@"; }}
mtu() {{
    lan ip link set "$(sed -n 2p "$KIJABI_LAB_DATA/$KIJABI_LAB/$MACHINE/net")" mtu "$1"
    ip link set eth0 mtu "$1"
}}
{network}
for place in etc opt var/lib/cni; do
    mkdir -p "$root/$place" "$root/work/$place" "/$place"
    mount -t overlay overlay -o "lowerdir=/$place,upperdir=$root/$place,workdir=$root/work/$place" "/$place"
done
for place in run var/log; do mkdir -p "$root/$place"; mount --bind "$root/$place" "/$place"; done
mkdir -p /etc/kijabi
cp {directory}/registries.yaml /etc/kijabi
{system}
mount --make-rshared /
"""
# The network of a cloud, and the firewall that Docker leaves.
HOSTILE = f"mtu 1450; iptables -P FORWARD DROP; lan nft '{CLOUD}'"


def third_party(*path):
    """A file of the directory that was given to `scripts/host-tests.sh`. Skips the test without it."""
    found = Path(os.environ.get("KIJABI_THIRD_PARTY", "DIRECTORY"), *path)
    if not found.exists():
        pytest.skip(f"KIJABI_THIRD_PARTY has no {Path(*path)}")
    return found


class Lab:
    """`check` is whether a command must succeed or fail; None takes either."""

    def __init__(self, name):
        self.name = name
        self.folder = Path(os.environ["KIJABI_LAB_DATA"], name)

    @contextlib.contextmanager
    def running(self, machine: str, *arguments: str) -> Iterator["Lab"]:
        """`arguments` are for `lab.sh up`. Meanwhile the calling thread is in the machine's network."""
        lab.register(self.name, self.folder.parent)
        try:
            self.control("up", *arguments)
            with lab.network_of(f"/run/netns/{self.name}-{machine}"):
                yield self
            for log in self.folder.glob("*/data/kijabi.log"):
                assert "panicked at" not in log.read_text(), log
        finally:
            self.control("destroy")

    def command(self, *arguments: str) -> list[str]:
        return ["env", f"KIJABI_LAB={self.name}", f"{lab.ROOT}/scripts/lab.sh", *arguments]

    def control(self, *arguments, check=True):
        """Runs `scripts/lab.sh` and returns all that it prints."""
        done = subprocess.run(
            self.command(*arguments),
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

    def address(self, machine: str) -> str:
        """The one that it had first."""
        return (self.folder / machine / "net").read_text().split()[0]

    def pid(self, machine: str) -> int:
        return int((self.data(machine) / "kijabi.pid").read_text())

    def log(self, machine: str) -> str:
        return (self.data(machine) / "kijabi.log").read_text()

    def leader(self) -> str | None:
        """The master whose member says that it leads the store."""
        ask = "curl -sm5 --noproxy '*' --unix-socket {}/store.sock store/metrics".format
        return next(
            (it for it in MASTERS if "server_is_leader 1" in subprocess.getoutput(ask(self.data(it)))), None
        )

    def admin(self, machine=FIRST):
        """A client with a copy of a master's `admin.conf` as it is now."""
        return Api(self.data(machine) / "admin.conf")

    def healthy(self, machine):
        return eventually(lambda: self.kijabi(machine, "status"))


def mounted_ca(api, pod):
    """The `ca.crt` that a pod sees; None while its agent restarts. The pod itself must not have."""
    assert api.pods.get(pod)["status"]["containerStatuses"][0]["restartCount"] == 0
    with contextlib.suppress(websocket.WebSocketException):
        return api.exec(pod, "cat /var/run/secrets/kubernetes.io/serviceaccount/ca.crt")


@contextlib.contextmanager
def private_lab(suffix, masters, *flags, workers=1, families="4"):
    """Runs masters and workers. Meanwhile this thread is a host on their LAN, as a laptop would be."""
    shape = ["--masters", str(masters), "--workers", str(workers), "--families", families]
    with Lab(os.environ["KIJABI_LAB"] + suffix).running("lan", *shape, "--", *flags) as own:
        if workers:
            images.load(own.data(WORKER) / "agent", f"docker.io/library/{IMAGE}")
        yield own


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


def _registries(servers):
    """The settings of two registries with the same images: the tests push to the open one."""
    cert, key = f"{servers.directory}/registry.crt", f"{servers.directory}/registry.key"
    request = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=registry -addext"
    lab.run(*request.split(), f"subjectAltName=IP:{ROUTER}", "-out", cert, "-keyout", key)
    mirrors = {name: {"endpoint": [f"https://{PRIVATE_REGISTRY}"]} for name in MIRRORED}
    configs = {PRIVATE_REGISTRY: {"auth": LOGIN, "tls": {"ca_file": cert}}}
    servers.file("registries.yaml", yaml.dump({"mirrors": mirrors, "configs": configs}))
    common = {
        "version": 0.1,
        "log": {"level": "error", "accesslog": {"disabled": True}},
        "storage": {"filesystem": {"rootdirectory": f"{servers.directory}/images"}},
    }
    private = {
        "http": {"addr": PRIVATE_REGISTRY, "tls": {"certificate": cert, "key": key}},
        "auth": {"htpasswd": {"realm": "lab", "path": servers.file("htpasswd", HTPASSWD)}},
    }
    public = {"http": {"addr": images.REGISTRY}}
    return [servers.file(f"{n}.yml", yaml.dump(common | it)) for n, it in enumerate([public, private])]


@contextlib.contextmanager
def own_lab(*arguments, workers=1, network="", system="", place="/var/tmp"):
    """Yields the administrator in a new namespace. The calling thread joins the master's network.

    `arguments` are for `lab.sh up`. `network` and `system` are shell commands for each machine's boot.
    Nodes pull every image from a registry with a password, which has `busybox:1` and `images.push`'s.
    """
    with Servers() as servers, pytest.MonkeyPatch.context() as patch:
        labs = servers.enter_context(lab.temporary_data(place))
        boot = BOOT.format(directory=servers.directory, network=network, system=system)
        patch.setenv("KIJABI_LAB", f"h{os.getpid()}")
        patch.setenv("KIJABI_LAB_DATA", str(labs))
        patch.setenv("KIJABI_LAB_BOOT", servers.file("boot", boot))
        registries = _registries(servers)
        image.cache_clear()
        servers.callback(image.cache_clear)
        own = Lab(os.environ["KIJABI_LAB"])
        with own.running(FIRST, "--workers", str(workers), *arguments), Servers() as on_lan:
            for config in registries:
                on_lan.spawn(*lab.enter("lan"), "docker-registry", "serve", config)
            eventually(lambda: images.push("busybox:1"))
            api = Api(lab.data(FIRST).parent / "admin.conf").new_namespace()
            with _explained(api):
                yield api


@contextlib.contextmanager
def _explained(api):
    """After a failure, prints what would be gone with the lab."""
    try:
        yield
    except Exception:
        for log in lab.data(lab.MASTER).parents[1].glob("*/data/kijabi.log"):
            print(log, *log.read_text().splitlines()[-25:], sep="\n", flush=True)
        for listing in ("pods -o wide", "events --field-selector type=Warning"):
            subprocess.run(["kubectl", f"--kubeconfig={api.kubeconfig}", "get", "-A", *listing.split()])
        with contextlib.suppress(AssertionError, OSError):
            for pod in api.pods.names():
                print(pod, api.logs(pod, tailLines=8))
        raise
