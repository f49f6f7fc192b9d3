"""A CSI driver that runs in the test process: a node plugin for each worker, and an attacher.

A volume is a directory, or a block device given in the attribute `device`. The plugins bind-mount it in the
agent's mount namespace and fail calls that come in an order which the CSI specification forbids.
"""

import collections
import contextlib
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

from . import lab
from .api import ApiError

STAGE_UNSTAGE_VOLUME, GET_VOLUME_STATS, EXPAND_VOLUME = 1, 2, 3


def _varint(value: int) -> bytes:
    return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + _varint(value >> 7)


def field(number, value):
    """Encodes a protobuf field: an integer, a text or bytes."""
    if isinstance(value, int):
        return bytes([number << 3]) + _varint(value)
    return bytes([number << 3 | 2]) + _varint(len(value)) + os.fsencode(value)


class Message(collections.defaultdict):
    """A decoded protobuf message: the values of each field number."""

    def __init__(self, data):
        super().__init__(list)
        stream = iter(data)

        def varint():
            byte = next(stream, 0)
            return byte if byte < 128 else byte - 128 | varint() << 7

        while key := varint():
            value = varint()
            self[key >> 3].append(bytes(next(stream) for _ in range(value)) if key & 7 else value)

    def text(self, number):
        return b"".join(self[number]).decode()

    def map(self, number):
        return {entry.text(1): entry.text(2) for entry in map(Message, self[number])}


class NodePlugin(grpc.GenericRpcHandler):
    """`calls` has the last request of each method; the methods in `failing` return an error, and
    those in `hanging` do not answer.
    """

    def __init__(self, driver, node, id=None):
        self.driver, self.node, self.id = driver, node, id or f"id-{node}"
        self.calls, self.failing, self.staged, self.published = {}, set(), set(), {}
        self.hanging = set()
        self.server = grpc.server(ThreadPoolExecutor(1), [self])
        self.server.add_insecure_port(
            f"unix:{lab.kubelet_directory(node)}/plugins_registry/{driver.name}.sock"
        )
        self.server.start()

    def service(self, details):
        method = details.method.rsplit("/", 1)[1]

        def handle(data, context):
            self.calls[method] = request = Message(data)
            if method in self.hanging:
                self.driver.stopped.wait()
            if method in self.failing:
                context.abort(grpc.StatusCode.INTERNAL, "injected failure")
            try:
                return getattr(self, method)(request) or b""
            except AssertionError as error:
                self.driver.violations.append(f"{method} on {self.node}: {error}")
                raise

        return grpc.unary_unary_rpc_method_handler(handle)

    def _run(self, script):

        lab.run("nsenter", "--mount", f"--target={lab.agent_pid(self.node)}", "sh", "-ec", script)

    def GetInfo(self, request):
        return field(1, "CSIPlugin") + field(2, self.driver.name) + field(4, "1.0.0")

    def NotifyRegistrationStatus(self, request):
        assert request[1], request.text(2)

    def NodeGetInfo(self, request):
        return field(1, self.id) + field(2, 16)

    def NodeGetCapabilities(self, request):
        able = (STAGE_UNSTAGE_VOLUME, GET_VOLUME_STATS, EXPAND_VOLUME)
        return b"".join(field(1, field(1, field(1, it))) for it in able)

    def NodeGetVolumeStats(self, request):
        """30 of 100 bytes are used."""
        return field(1, field(1, 70) + field(2, 100) + field(3, 30) + field(4, 1))

    def NodeStageVolume(self, request):
        assert request.map(2) == {"node": self.node}, "not attached"
        self._run(f"test -d {request.text(3)}")
        self.staged.add(request.text(1))

    def NodePublishVolume(self, request):
        volume, target, attributes = request.text(1), request.text(4), request.map(8)
        assert volume in self.staged or attributes["csi.storage.k8s.io/ephemeral"] == "true", "not staged"
        if target in self.published:
            return
        if Message(request[5][0])[1]:
            self._run(f"touch {target}; mount --bind {attributes['device']} {target}")
        else:
            source = self.driver.directory / volume
            self._run(f"mkdir -p {source}; mkdir {target}; mount --bind {source} {target}")
        self.published[target] = volume

    def NodeExpandVolume(self, request):
        assert request.text(2) in self.published, "not published"

    def NodeUnpublishVolume(self, request):
        if self.published.pop(target := request.text(2), None):
            # The mount is gone if the node was restarted.
            self._run(f"umount {target} || true; rm -d {target}")

    def NodeUnstageVolume(self, request):
        assert request.text(1) not in self.published.values(), "still published"
        self.staged.discard(request.text(1))


class Driver:
    """`violations` lists what the cluster did out of order. Volume handles are the volumes' names."""

    def __init__(self, api, directory, nodes=lab.WORKERS):
        self.api, self.name, self.directory = api, api.namespace, Path(directory)
        self.violations, self.stopped = [], threading.Event()
        spec = {
            "podInfoOnMount": True,
            "fsGroupPolicy": "File",
            "volumeLifecycleModes": ["Persistent", "Ephemeral"],
        }
        api.csidrivers.create({"metadata": {"name": self.name}, "spec": spec})
        self.nodes = {node: NodePlugin(self, node) for node in nodes}
        self.attacher = threading.Thread(target=self._attach, daemon=True)
        self.attacher.start()

    def attachments(self):
        return [it for it in self.api.volumeattachments.list() if it["spec"]["attacher"] == self.name]

    def _attach(self):
        resource = self.api.volumeattachments
        while not self.stopped.wait(0.2):
            with contextlib.suppress(ApiError, OSError):
                for attachment in self.attachments():
                    name, node = attachment["metadata"]["name"], attachment["spec"]["nodeName"]
                    if "deletionTimestamp" in attachment["metadata"]:
                        if attachment["spec"]["source"]["persistentVolumeName"] in self.nodes[node].staged:
                            self.violations.append(f"detached from {node} while staged")
                        resource.patch(name, {"metadata": {"finalizers": None}})
                    elif not attachment["status"]["attached"]:
                        resource.patch(name, {"metadata": {"finalizers": ["example.com/attacher"]}})
                        resource.patch(
                            f"{name}/status",
                            {"status": {"attached": True, "attachmentMetadata": {"node": node}}},
                        )

    def close(self):
        self.stopped.set()
        self.attacher.join()
        for plugin in self.nodes.values():
            plugin.server.stop(None).wait()
