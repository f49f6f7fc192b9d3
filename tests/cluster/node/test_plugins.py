"""The agent's peers on the machine: a device plugin and systemd-logind, both played by the test."""

import os
import queue
import select
import subprocess
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from jeepney import DBusAddress, HeaderFields, message_bus, new_method_return, new_signal
from jeepney.io.blocking import open_dbus_connection

from harness import condition, container, eventually, pod
from harness.csi import Message
from harness.pods import container_status
from harness.private_node import NAME
from harness.wait import TIMEOUT

RESOURCE = "example.com/gadget"


def message(*fields):
    """A protobuf message whose fields 1, 2, ... are short strings or messages."""
    encoded = (field.encode() if isinstance(field, str) else field for field in fields)
    return b"".join(bytes([tag << 3 | 2, len(data)]) + data for tag, data in enumerate(encoded, 1))


class Plugin:
    """Offers devices with one-letter ids, prefers the last, and maps /dev/zero to /dev/gadget."""

    def __init__(self, node):
        self.directory = node.directory / "kubelet/device-plugins"
        self.lists, self.prestarted = queue.Queue(), []
        unary = grpc.unary_unary_rpc_method_handler
        methods = {
            "GetDevicePluginOptions": unary(lambda *_: b"\x08\x01\x10\x01"),
            "ListAndWatch": grpc.unary_stream_rpc_method_handler(lambda *_: iter(self.lists.get, None)),
            "GetPreferredAllocation": unary(lambda *_: message(message("b"))),
            "Allocate": unary(self.allocate),
            "PreStartContainer": unary(lambda request, _: self.prestarted.append(request[-1:]) or b""),
        }
        # The agent clears the directory before it listens.
        eventually(lambda: "ResourceName is invalid" in self.register("cpu"))
        self.server = grpc.server(
            ThreadPoolExecutor(4), [grpc.method_handlers_generic_handler("v1beta1.DevicePlugin", methods)]
        )
        self.server.add_insecure_port(f"unix:{self.directory}/gadget.sock")
        self.server.start()

    def register(self, name):
        socket = f"{self.directory}/kubelet.sock"
        # Plugins written in Go send the path as the authority.
        with grpc.insecure_channel(f"unix:{socket}", [("grpc.default_authority", socket)]) as channel:
            try:
                channel.unary_unary("/v1beta1.Registration/Register")(
                    message("v1beta1", "gadget.sock", name), TIMEOUT
                )
            except grpc.RpcError as error:
                return error.details()
        return "registered"

    def allocate(self, request, _):
        env, mount = message("GADGET", request[-1:]), message("/driver", "/etc/os-release") + b"\x18\x01"
        return message(message(env, mount, message("/dev/gadget", "/dev/zero", "r")))

    def __enter__(self):
        assert self.register(RESOURCE) == "registered"
        devices = {"a": "Healthy", "b": "Healthy", "c": "Unhealthy"}
        self.lists.put(b"".join(message(message(*device)) for device in devices.items()))
        return self

    def __exit__(self, *_):
        self.lists.put(None)
        self.server.stop(0).wait()


def check_pod_resources(node, namespace):
    """The pod `first` has the device b. All calls share a connection, as those of an exporter do."""
    socket = f"{node.directory}/kubelet/pod-resources/kubelet.sock"
    with grpc.insecure_channel(f"unix:{socket}", [("grpc.default_authority", socket)]) as channel:

        def call(method, *fields):
            return Message(
                channel.unary_unary(f"/v1.PodResourcesLister/{method}")(message(*fields), TIMEOUT)
            )[1]

        first = message("first", namespace, message("main", message(RESOURCE, "b")))
        with pytest.raises(grpc.RpcError, match="not found"):
            call("Get", "missing", namespace)
        assert all(first in call("List") for _ in range(300))
        assert call("Get", "first", namespace) == [first]
        assert call("GetAllocatableResources") == [message(RESOURCE, id) for id in "ab"]


def test_device_plugin(node, solo):
    def device_of(name, **spec):
        solo.start(pod(name, container(resources=one), **spec))
        return solo.exec(name, "test -c /dev/gadget && test -s /driver && echo -n $GADGET")

    def wait_allocatable(count):
        return solo.nodes.wait(NAME, lambda node: node["status"]["allocatable"][RESOURCE] == count)

    one = {"limits": {RESOURCE: "1"}}
    with Plugin(node) as plugin:
        assert wait_allocatable("2")["status"]["capacity"][RESOURCE] == "3"
        assert device_of("first", initContainers=[container("true", "init", resources=one)]) == "b"
        assert plugin.prestarted == [b"b", b"b"]
        check_pod_resources(node, solo.namespace)
    wait_allocatable("0")
    node.restart()
    with Plugin(node):
        assert device_of("second") == "a"
        solo.pods.delete("first")
        assert device_of("third") == "b"


@pytest.fixture
def logind(node):
    """A connection that owns logind's name on the node's private bus."""
    command = ["dbus-daemon", "--session", "--print-address", f"--address=unix:path={node.directory}/bus"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as daemon:
        try:
            with open_dbus_connection(daemon.stdout.readline().strip(), enable_fds=True) as bus:
                bus.send_and_get_reply(message_bus.RequestName("org.freedesktop.login1"))
                yield bus
        finally:
            daemon.kill()


def grant_lock(bus):
    """Answers calls up to Inhibit. Returns a pipe that ends when the lock is released."""
    for _ in range(20):
        call = bus.receive(timeout=TIMEOUT)
        member = call.header.fields.get(HeaderFields.member)
        if member == "Get":
            bus.send(new_method_return(call, "v", (("t", 3600 * 10**6),)))
        elif member == "Inhibit":
            assert (call.body[0], call.body[3]) == ("shutdown", "delay")
            ours, theirs = os.pipe()
            bus.send(new_method_return(call, "h", (theirs,)))
            os.close(theirs)
            return open(ours)
    raise AssertionError("the agent took no lock")


def test_graceful_node_shutdown(node, solo, logind):
    def announce(begins):
        manager = DBusAddress("/org/freedesktop/login1", interface="org.freedesktop.login1.Manager")
        logind.send(new_signal(manager, "PrepareForShutdown", "b", (begins,)))

    node.restart(shutdownGracePeriod="2m", shutdownGracePeriodCriticalPods="1m")
    with grant_lock(logind) as lock:
        held = container(
            lifecycle={"preStop": {"exec": {"command": ["sh", "-c", "until ls /tmp/go; do sleep 0.2; done"]}}}
        )
        solo.start(pod("regular", held, terminationGracePeriodSeconds=60))
        solo.start(
            pod("critical", priorityClassName="system-node-critical", terminationGracePeriodSeconds=60)
        )
        announce(True)
        assert (
            condition(solo.nodes.wait_condition(NAME, "Ready", "False"), "Ready")["message"]
            == "node is shutting down"
        )
        solo.pods.create(pod("late", nodeName=NAME))
        solo.pods.wait("late", lambda p: p["status"]["reason"] == "NodeShutdown")
        assert solo.exec("critical", "echo running") == "running\n"
        assert not select.select([lock], [], [], 0)[0]

        solo.exec("regular", "touch /tmp/go", check=False)
        assert select.select([lock], [], [], TIMEOUT)[0]
    for name in ("regular", "critical"):
        # The lock is held for the containers' end, not for its report.
        ended = solo.pods.wait(name, lambda p: p["status"]["phase"] == "Failed")
        assert ended["status"]["reason"] == "Terminated"
        assert container_status(ended)["state"]["terminated"]["exitCode"] == 0
    announce(False)
    with grant_lock(logind):
        solo.nodes.wait_condition(NAME, "Ready")
