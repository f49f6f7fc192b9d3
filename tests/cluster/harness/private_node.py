"""A one-node cluster with real containers, for tests that configure, restart or abuse their node."""

import contextlib
import json
import os
import subprocess
import tempfile
from pathlib import Path

from . import images
from .api import Api
from .lab import network_of
from .pods import IMAGE
from .wait import TIMEOUT, eventually

NAME = "solo"


class PrivateNode:
    """`directory/kubelet` is its /var/lib/kubelet, and `directory/bus` its D-Bus system bus."""

    def __init__(self, directory, namespaces):
        self.directory, self.agent = directory, directory / "data/agent"
        self.enter = ["nsenter", f"--mount={namespaces}/mnt"]
        self._kijabi = [*self.enter, "kijabi", "--log=warn"]
        self.process = None

    def spawn(self, *arguments):
        """Replaces the running kijabi process. Containers keep running."""
        if self.process:
            self.process.terminate()
            self.process.wait()
        bus = {"DBUS_SYSTEM_BUS_ADDRESS": f"unix:path={self.directory}/bus"}
        self.process = subprocess.Popen([*self._kijabi, *arguments], env=os.environ | bus)
        return self.process

    def restart(self, text=None, **settings):
        """Starts the cluster anew with these KubeletConfiguration fields, or a file of these bytes."""
        self.agent.mkdir(parents=True, exist_ok=True)
        (self.agent / "config.yaml").write_bytes(text or json.dumps(settings).encode())
        self.spawn("up", f"--data-dir={self.agent.parent}", f"--node-name={NAME}")
        self.api = eventually(lambda: Api(self.agent.parent / "admin.conf"))
        eventually(lambda: self.api.get(f"/api/v1/nodes/{NAME}/proxy/configz"))
        self.api.nodes.wait_condition(NAME, "Ready")

    def import_image(self, name=IMAGE):
        images.load(self.agent, name)


@contextlib.contextmanager
def empty_machine():
    """A node that is not started, in new network and mount namespaces. The calling thread joins that network."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kj-")))
        script = 'mkdir -p "$0" "$1" /run/netns; umount -lq "$1"; mount --bind "$0" "$1"'
        script += " && mount -t tmpfs tmpfs /run/netns && ip link set lo up && echo && exec cat"
        command = ["unshare", "--net", "--mount", "--propagation=slave", "sh", "-c", script]
        command += [directory / "kubelet", "/var/lib/kubelet"]
        holder = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert holder.stdout.readline()
        stack.enter_context(network_of(f"/proc/{holder.pid}/ns/net"))
        node = PrivateNode(directory, f"/proc/{holder.pid}/ns")
        stack.callback(lambda: node.spawn("down", f"--data-dir={node.agent.parent}").wait())
        yield node


@contextlib.contextmanager
def private_node(**settings):
    """Such a node, running with these settings."""
    with empty_machine() as node:
        node.restart(**settings)
        node.import_image()
        yield node


def init_refusal(directory, script, *flags):
    """The errors of `kijabi init` on a new machine, after a shell script has run there."""
    network = "ip link add eth0 type bridge; ip address add 192.0.2.1/24 dev eth0; ip link set eth0 up"
    init = [os.environ["KIJABI_BINARY"], "init", f"--data-dir={directory}", "--detached", *flags]
    script = f'{network}; {script}; exec "$@" --apiserver-advertise-address=192.0.2.1'
    command = ["unshare", "--net", "--mount", "--pid", "--kill-child", "sh", "-ec", script, "sh", *init]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode, done.stdout
    return done.stderr
