"""A lab that belongs to one test, whose machines are set up before Kijabi first runs on them."""

import contextlib
import os
import subprocess
import tempfile
from pathlib import Path

import pytest
import yaml

from . import images, lab
from .api import Api
from .network import ROUTER, image
from .private_node import enter_network
from .servers import Servers
from .wait import eventually

W1 = lab.WORKERS[0]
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


def move_to(machine):
    """Moves the calling thread into a machine's network. Halting that machine would kill the test."""
    with open(f"/run/netns/{os.environ['KIJABI_LAB']}-{machine}") as namespace:
        enter_network(namespace)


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
        labs = servers.enter_context(tempfile.TemporaryDirectory(prefix="kj-", dir=place))
        boot = BOOT.format(directory=servers.directory, network=network, system=system)
        patch.setenv("KIJABI_LAB", f"h{os.getpid()}")
        patch.setenv("KIJABI_LAB_DATA", labs)
        patch.setenv("KIJABI_LAB_BOOT", servers.file("boot", boot))
        registries = _registries(servers)
        image.cache_clear()
        servers.callback(image.cache_clear)
        try:
            lab.run(lab.ROOT / "scripts/lab.sh", "up", "--workers", str(workers), *arguments, timeout=600)
            with open("/proc/thread-self/ns/net") as before, Servers() as on_lan:
                for config in registries:
                    on_lan.spawn(*lab.enter("lan"), "docker-registry", "serve", config)
                on_lan.callback(enter_network, before)
                move_to(lab.MASTER)
                eventually(lambda: images.push("busybox:1"))
                api = Api(lab.data(lab.MASTER).parent / "admin.conf").new_namespace()
                with _explained(api):
                    yield api
        finally:
            lab.run(lab.ROOT / "scripts/lab.sh", "destroy", timeout=600)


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
