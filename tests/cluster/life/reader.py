"""What the reader of a page has: a shell on a machine, and its system directories."""

import shlex

from harness import container
from harness.machines import SUBNET

from .checks import SERVE

WEB = container(SERVE, args=["hello"])
# The test's own address on the machines' network.
HOST = f"{SUBNET}.1"
OVERLAYS = """
for place in etc opt root usr var/lib; do
    mkdir -p upper/$place work/$place
    mount -t overlay overlay -o lowerdir=/$place,upperdir=$PWD/upper/$place,workdir=$PWD/work/$place /$place
done
mount --bind kubelet /var/lib/kubelet
# A new sysfs lists the network devices of this machine.
mkdir /run/sys
mount -t sysfs sysfs /run/sys
mount --rbind /sys/fs/cgroup /run/sys/fs/cgroup
mount --move /run/sys /sys
"""
FRESH = """
rm -rf /etc/resolv.conf /etc/kubernetes /etc/kijabi /etc/cni /var/lib/kijabi /var/lib/etcd
ln -s $KIJABI_DATA /var/lib/kijabi
"""


def shell(machine, text):
    """The command that runs these lines in the administrator's shell, until one fails."""
    home = machine.directory
    script = f"export HOME={home} KUBECONFIG=$KIJABI_DATA/admin.conf PATH={home}/.local/bin:$PATH; cd\n{text}"
    return f"bash -e -c {shlex.quote(script)}"


def paste(machine, text):
    return machine.run(shell(machine, text))


def apply(machine, manifest):
    paste(machine, f"kubectl apply -f - <<'END'\n{manifest}END")


def write(machine, path, text):
    paste(machine, f"mkdir -p $(dirname {path}); printf %s {shlex.quote(text)} >{path}")


def stand_in(machine, program, script):
    """Puts a shell script in the place of a program."""
    path = machine.directory / "bin" / program
    path.write_text(f"#!/bin/bash -e\n{script}\n")
    path.chmod(0o755)


def own_system(machine, *names):
    """Until its next boot, what the machine writes to /etc and the like is its own. The names lead to `HOST`."""
    paste(machine, OVERLAYS + FRESH)
    write(machine, "/etc/resolv.conf", f"nameserver {HOST}\n")
    write(
        machine,
        "/etc/hosts",
        f"127.0.0.1 localhost {machine.name}\n" + "".join(f"{HOST} {it}\n" for it in names),
    )
