"""Debian 13 as its packages install it, in an emulated machine that is operated over SSH.

Unlike the guest of scripts/vm-tests.sh, it shares nothing with this machine and can reboot. Its only link
leads to the caller's network namespace, so all that it will install is put into its apt cache beforehand.
"""

import platform
import shlex
import subprocess
from pathlib import Path

from harness import eventually
from harness.lab import run
from harness.servers import Servers

SUITE = "trixie"
NAME, ADDRESS, ROUTER = "first", "192.168.1.10", "192.168.1.1"
# What it runs beside Kijabi. Each is installed anew in `upgrade`, whether or not Debian has an update.
REPLACED = "apparmor containerd docker.io iptables nftables runc systemd-resolved ufw".split()
UPGRADE = f"--reinstall upgrade {' '.join(REPLACED)}"
PACKAGES = [
    *REPLACED,
    *"ca-certificates dbus docker-cli docker-compose linux-image-cloud-amd64 openssh-server".split(),
]
# With random addresses, the emulator would translate each program anew at each start.
KERNEL_OPTIONS = "root=/dev/vda console=ttyS0 TERM=dumb quiet net.ifnames=0 mitigations=off norandmaps"
COMMAND_SECONDS = 900
FILES = {
    "etc/hostname": NAME,
    # As cloud-init writes it.
    "etc/hosts": f"127.0.0.1 localhost\n127.0.1.1 {NAME}.example {NAME}",
    "etc/fstab": "/dev/vda / ext4 defaults 0 1",
    # The emulator boots a copy of the first one, and a new one takes minutes.
    "etc/initramfs-tools/update-initramfs.conf": "update_initramfs=no",
    "etc/systemd/network/eth0.network": f"[Match]\nName=eth0\n[Network]\nAddress={ADDRESS}/24\n"
    f"Gateway={ROUTER}\nDNS={ROUTER}",
}


def _sources() -> tuple[str, list[str]]:
    """The suite and its updates, at the mirrors that this machine's apt uses for its own."""
    own = platform.freedesktop_os_release()["VERSION_CODENAME"]
    wanted = ["Identifier: Packages", "Component: main"]
    lines = run("apt-get", "indextargets", "--no-release-info", "--format", "$(RELEASE) $(REPO_URI)", *wanted)
    mirrors = {release: uri for release, uri in map(str.split, lines.splitlines())}
    base, *updates = (
        f"deb {mirrors[own + it]} {SUITE}{it} main"
        for it in ("", "-updates", "-security")
        if own + it in mirrors
    )
    return base, updates


def build(directory: Path, package: Path) -> None:
    """Writes the disk, its kernel and root's key. This needs the machine's own network."""
    root, (base, updates) = directory / "root", _sources()
    apt = 'APT_CONFIG="$MMDEBSTRAP_APT_CONFIG" apt-get -qq'
    hooks = [
        *(f'echo {shlex.quote(it)} >>"$1/etc/apt/sources.list"' for it in updates),
        f"{apt} update",
        f"{apt} --download-only {UPGRADE}",
        f"{apt} --download-only --install-recommends install {shlex.quote(str(package))}",
    ]
    options = [f"--include={','.join(PACKAGES)}", "--skip=cleanup/apt", "--architectures=amd64"]
    options += [f"--customize-hook={it}" for it in hooks]
    # apt downloads as the user _apt.
    directory.chmod(0o755)
    # If it is killed, this machine's /dev/shm must not stay mounted in a tree that is then removed.
    alone = "unshare --pid --kill-child --mount-proc".split()
    run(*alone, "mmdebstrap", "--quiet", *options, SUITE, root, base, timeout=COMMAND_SECONDS)

    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / "key")
    for path, text in (FILES | {"root/.ssh/authorized_keys": (directory / "key.pub").read_text()}).items():
        (root / path).parent.mkdir(exist_ok=True)
        (root / path).write_text(f"{text}\n")
    run("ln", "-sf", "../run/systemd/resolve/stub-resolv.conf", root / "etc/resolv.conf")
    run("systemctl", f"--root={root}", "enable", "systemd-networkd", "systemd-resolved")
    for name in ("vmlinuz", "initrd.img"):
        [file] = root.glob(f"boot/{name}-*")
        run("cp", file, directory / name)
    run("mkfs.ext4", "-q", "-d", root, directory / "disk", "20G", timeout=COMMAND_SECONDS)


def link() -> None:
    """Gives the calling thread's network namespace the other end of the machine's cable."""
    run(
        "sh",
        "-ec",
        f"ip tuntap add guest mode tap; ip address add {ROUTER}/24 dev guest; ip link set guest up",
    )


class Stock:
    """The machine that `build` has left in the directory of `servers`, running until they end."""

    def __init__(self, servers: Servers) -> None:
        self._directory = directory = servers.directory
        self._qemu = servers.spawn(
            *"qemu-system-x86_64 -accel tcg -smp 2 -m 4G -nodefaults -display none -serial stdio".split(),
            *("-kernel", directory / "vmlinuz", "-initrd", directory / "initrd.img"),
            *("-append", KERNEL_OPTIONS),
            *("-drive", f"file={directory}/disk,format=raw,if=virtio,cache=unsafe"),
            *("-nic", "tap,ifname=guest,script=no,downscript=no,model=virtio-net-pci"),
        )
        self._boot = ""
        self._wait_for_boot()

    def _wait_for_boot(self) -> None:
        def new_boot() -> str:
            if self._qemu.poll() is not None:
                raise RuntimeError("the emulator has ended")
            boot = self.run("systemctl is-active -q multi-user.target; cat /proc/sys/kernel/random/boot_id")
            return "" if boot == self._boot else boot

        self._boot = eventually(new_boot, "the boot", COMMAND_SECONDS, pause=1)

    def run(self, script: str, input: bytes = b"") -> str:
        """Runs lines in root's home directory, and returns their output. They must succeed."""
        options = ["BatchMode=yes", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null"]
        options += ["ConnectTimeout=30", "ServerAliveInterval=30", "LogLevel=error"]
        # The default costs the emulator seconds.
        options += ["KexAlgorithms=curve25519-sha256"]
        ssh = ["ssh", "-F", "none", "-i", f"{self._directory}/key", *(f"-o{it}" for it in options)]
        command = [*ssh, f"root@{ADDRESS}", f"bash -eo pipefail -c {shlex.quote(script)}"]
        done = subprocess.run(command, input=input, capture_output=True, timeout=COMMAND_SECONDS)
        assert done.returncode == 0, f"{script}: {(done.stdout + done.stderr).decode(errors='replace')}"
        return done.stdout.decode()

    def paste(self, lines: str) -> str:
        """The same, with yes as the answer to each question."""
        return self.run(f"exec < <(yes)\n{lines}")

    def write(self, path: str, content: bytes) -> None:
        self.run(f"mkdir -p $(dirname {path}); cat >{path}", content)

    def upgrade(self) -> None:
        self.run(f"DEBIAN_FRONTEND=noninteractive apt-get -y -qq {UPGRADE}")

    def reboot(self) -> None:
        # The timer lets this connection end first.
        self.run("systemd-run --on-active=1 --timer-property=AccuracySec=1 systemctl reboot")
        self._wait_for_boot()
