"""A one-node cluster with real containers, for tests that configure, restart or abuse their node."""

import contextlib
import ctypes
import json
import os
import subprocess
import tempfile
from pathlib import Path

from . import images
from .api import Api
from .pods import IMAGE
from .wait import eventually

NAME = "solo"


class PrivateNode:
    """`directory/kubelet` is its /var/lib/kubelet, and `directory/bus` its D-Bus system bus."""

    def __init__(self, directory, namespaces):
        self.directory, self.agent = directory, directory / "data/agent"
        self.enter = ["nsenter", f"--mount={namespaces}/mnt"]
        self._kijabi = [*self.enter, "kijabi", "--log=warn"]
        self._process = None

    def spawn(self, *arguments):
        """Replaces the running kijabi process. Containers keep running."""
        if self._process:
            self._process.terminate()
            self._process.wait()
        bus = {"DBUS_SYSTEM_BUS_ADDRESS": f"unix:path={self.directory}/bus"}
        self._process = subprocess.Popen([*self._kijabi, *arguments], env=os.environ | bus)
        return self._process

    def restart(self, **settings):
        """Starts the cluster anew with these KubeletConfiguration fields."""
        self.agent.mkdir(parents=True, exist_ok=True)
        (self.agent / "config.yaml").write_text(json.dumps(settings))
        self.spawn("up", f"--data-dir={self.agent.parent}", f"--node-name={NAME}")
        self.api = eventually(lambda: Api(self.agent.parent / "admin.conf"))
        eventually(lambda: self.api.get(f"/api/v1/nodes/{NAME}/proxy/configz"))
        self.api.nodes.wait_condition(NAME, "Ready")

    def import_image(self, name=IMAGE):
        images.load(self.agent, name)


def _enter(namespace):
    assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0


@contextlib.contextmanager
def empty_machine():
    """A node that is not started, in new network and mount namespaces. The calling thread joins that network."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kj-")))
        script = 'mkdir -p "$0" "$1" && mount --bind "$0" "$1" && ip link set lo up && echo && exec cat'
        command = ["unshare", "--net", "--mount", "--propagation=slave", "sh", "-c", script]
        command += [directory / "kubelet", "/var/lib/kubelet"]
        holder = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert holder.stdout.readline()
        stack.callback(_enter, stack.enter_context(open("/proc/thread-self/ns/net")))
        _enter(stack.enter_context(open(f"/proc/{holder.pid}/ns/net")))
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
