"""Machines as docs/guides/install.md has them: systemd is their first process, and Kijabi comes from `make dist`."""

import functools
import json
import re
import shlex
import shutil
import time
from pathlib import Path

from harness import eventually
from harness.lab import PROGRAMS, run
from harness.machines import Machine, remove_cgroup
from harness.pages import inline

# The root is this machine's, below an overlay. Devices and the kernel's settings are out of systemd's reach,
# and it starts only what is enabled here.
BOOT = """set -e
mount -o loop,noinit_itable "$1/disk" "$1/data"; cd "$1/data"
mkdir -p upper work new
mount -t overlay overlay -o lowerdir=/,upperdir=upper,workdir=work new
for place in root var/log var/lib/{kijabi,kubelet,containerd,containers} etc/systemd/system; do
    mkdir -p {own,new}/$place; mount --bind {own,new}/$place
done
for place in run tmp dev; do mount -t tmpfs tmpfs new/$place; done
cp -a /dev/{null,zero,full,random,urandom,tty,fd,stdin,stdout,stderr,loop-control} new/dev
cp -a /dev/null new/dev/console
mkdir new/dev/{pts,shm}; ln -s pts/ptmx new/dev; mount -t devpts devpts new/dev/pts
for n in {0..63}; do mknod new/dev/loop$n b 7 $n; done
mount -t proc proc new/proc
mount --bind -o ro {,}new/proc/sys
mount --bind {/,new/}proc/sys/net
mount -t sysfs sysfs new/sys; mount -o remount,bind,ro new/sys
mount -t tmpfs tmpfs new/sys/fs/cgroup
for group in "${@:3}"; do
    echo 0 >"${group#*=}/cgroup.procs"
    mkdir -p "new${group%%=*}"; mount --bind "${group#*=}" "new${group%%=*}"
done
cd new; mkdir -p .old; pivot_root . .old; cd /; umount --lazy .old
if [ ! -e /etc/systemd/system/multi-user.target.wants ]; then
    rm -rf /usr/lib/systemd/{system/*.wants,system-generators} /etc/{kubernetes,kijabi,cni,fstab,hosts,resolv.conf}
    rm -f /usr/local/bin/kijabi /etc/{hostname,machine-id}
    echo "127.0.0.1 localhost" >/etc/hosts; echo "nameserver 192.168.1.1" >/etc/resolv.conf; echo "$2" >/etc/hostname
    tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
    echo 'APT::Install-Recommends "false";' >/etc/apt/apt.conf.d/offline
    mkdir /etc/systemd/system/multi-user.target.wants /var/log/{journal,apt}
    ln -s /usr/lib/systemd/system/{systemd-journald.service,containerd.service} /etc/systemd/system/*.wants
fi
echo
exec unshare --cgroup env -i container=test /usr/lib/systemd/systemd --unit=multi-user.target </dev/null &>/dev/null"""


def hierarchies():
    """Each mount of cgroups, with a cgroup in it that may have children."""
    own = [line.split(":") for line in Path("/proc/self/cgroup").read_text().splitlines()]
    for line in run("findmnt", "-Rrno", "TARGET,OPTIONS,FSTYPE", "/sys/fs/cgroup").splitlines():
        target, options, kind = line.split()
        paths = [path for _, names, path in own if names.split(",")[0] in options.split(",")]
        if kind != "tmpfs":
            yield target, Path(target + "".join(paths))


class Debian(Machine):
    """The files of `dist` are in root's home directory, and nothing is installed."""

    def __init__(self, lan, name, address, dist):
        super().__init__(lan, name, address or lan.new_address(), dist)
        self.data = Path("/var/lib/kijabi")
        self._cgroups = {at: top / f"{lan.directory.name}-{self.number}" for at, top in hierarchies()}
        lan.callback(self.power_off)
        self.boot()
        shutil.copytree(dist, self.path("/root"), dirs_exist_ok=True)

    def install(self, program):
        """The reader does that."""

    def install_etcd(self):
        """Debian's package, unless the host has it. Its service is not started."""
        if not self.path("/usr/bin/etcd").exists():
            shutil.copy(PROGRAMS / "etcd-server.deb", self.path("/tmp"))
            self.paste("SYSTEMD_OFFLINE=1 dpkg -i /tmp/etcd-server.deb; systemctl disable etcd")

    def path(self, path):
        return Path(f"/proc/{self._first.pid}/root{path}")

    def first_process(self):
        for group in self._cgroups.values():
            group.mkdir()
            for name in ("cpuset.cpus", "cpuset.mems"):
                if (group.parent / name).exists():
                    (group / name).write_text((group.parent / name).read_text())
        return [BOOT, "boot", self.directory, self.name, *(f"{at}={it}" for at, it in self._cgroups.items())]

    def environment(self):
        return {"HOME": "/root", "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"}

    def end(self, first):
        first.kill()
        super().end(first)

    def boot(self):
        super().boot()
        eventually(lambda: self.run("systemctl is-active multi-user.target"), f"the boot of {self}")

    power_on = boot

    def power_off(self):
        if self.is_on:
            # As a clean shutdown leaves the disk; `Machine` has the power cuts.
            self.run("sync --file-system /root")
            super().power_off()
            for group in self._cgroups.values():
                remove_cgroup(group)

    def paste(self, text, **places):
        """Runs lines in root's shell, where each question is answered with yes. Keywords fill placeholders."""
        for name, value in places.items():
            text = re.sub(rf"\b{name}\b", str(value), text)
        print(f"{time.strftime('%T')} {self}: {text}")
        return self.run("bash -e -c " + shlex.quote(f"cd; exec < <(yes)\n{text}"))

    def write(self, path, text):
        self.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.path(path).write_text(text)

    def kubectl(self, arguments):
        return self.paste(f"kubectl --kubeconfig /etc/kubernetes/admin.conf {arguments}")

    def set_up(self, command):
        """Installs the package and runs an `init` or a `join`."""
        return self.paste(f"{inline('install.md', 'apt install')}\n{command}")

    def wait_healthy(self, *nodes):
        """Until the status names no problem, and exactly these machines are Nodes."""

        def is_healthy():
            found = json.loads(self.run("kijabi status -o json"))["nodes"]
            return sorted(it["name"] for it in found) == sorted(it.name for it in nodes)

        eventually(is_healthy, f"a healthy status on {self}")

    def containers(self):
        """The process ids of `nginx`."""
        return self.attempt("pgrep -x httpd")[1].split()


def join_lines(printed):
    return re.findall("kijabi join .*", printed)


def serve_on(master, *nodes):
    """Runs `nginx` on each node. Returns their containers."""
    for node in nodes:
        overrides = shlex.quote(json.dumps({"spec": {"nodeName": node.name}}))
        eventually(functools.partial(master.kubectl, f"run on-{node} --image nginx --overrides {overrides}"))
    return [eventually(node.containers) for node in nodes]
