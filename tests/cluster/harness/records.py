"""A pod that makes the agent write each of its records: a device, a resource claim and a CSI volume."""

import contextlib
import queue
from concurrent.futures import ThreadPoolExecutor

import grpc

from .csi import STAGE_UNSTAGE_VOLUME, Message, field
from .dra import claim_spec, slice_spec
from .objects import named
from .pods import container, pod
from .private_node import NAME
from .storage import claim, persistent_volume
from .wait import TIMEOUT, eventually

DRIVER, RESOURCE = "example.com", "example.com/gadget"
POD = "user"


class Plugins(contextlib.ExitStack):
    """The three plugins. All that they hand out is named `word`; `calls` has each method's last request."""

    def __init__(self, node, word):
        super().__init__()
        self.node, self.word, self.calls = node, word, {}
        self.kubelet, self.lists = node.directory / "kubelet", queue.Queue()
        self.lists.put(field(1, field(1, word) + field(2, "Healthy")))
        eventually((self.kubelet / "device-plugins/kubelet.sock").exists)
        for socket, kind, version in (("csi", "CSIPlugin", "1.0.0"), ("dra", "DRAPlugin", "v1.DRAPlugin")):
            self._serve(
                f"plugins_registry/{socket}.sock", field(1, kind) + field(2, DRIVER) + field(4, version)
            )
        self._serve("device-plugins/gadget.sock")
        self.callback(self.lists.put, None)
        with grpc.insecure_channel(f"unix:{self.kubelet}/device-plugins/kubelet.sock") as channel:
            request = field(1, "v1beta1") + field(2, "gadget.sock") + field(3, RESOURCE)
            channel.unary_unary("/v1beta1.Registration/Register")(request, TIMEOUT)

    def _serve(self, socket, info=b""):
        plugins = self

        class Handler(grpc.GenericRpcHandler):
            def service(self, details):
                method = details.method.rsplit("/", 1)[1]
                if method == "ListAndWatch":
                    return grpc.unary_stream_rpc_method_handler(lambda *_: iter(plugins.lists.get, None))
                return grpc.unary_unary_rpc_method_handler(
                    lambda data, _: info if method == "GetInfo" else plugins._answer(method, Message(data))
                )

        server = grpc.server(ThreadPoolExecutor(3), [Handler()])
        server.add_insecure_port(f"unix:{self.kubelet}/{socket}")
        server.start()
        self.callback(lambda: server.stop(0).wait())

    def _answer(self, method, request):
        self.calls[method] = request
        match method:
            case "Allocate":
                return field(1, field(1, field(1, "GADGET") + field(2, self.word)))
            case "NodeGetInfo":
                return field(1, NAME)
            case "NodeGetCapabilities":
                return field(1, field(1, field(1, STAGE_UNSTAGE_VOLUME)))
            case "NodePublishVolume":
                (self.kubelet / request.text(4).removeprefix("/var/lib/kubelet/")).mkdir(exist_ok=True)
            case "NodePrepareResources" | "NodeUnprepareResources":
                result = field(1, field(1, "gpu")) if method == "NodePrepareResources" else b""
                return field(1, field(1, Message(request[1][0]).text(2)) + field(2, result))
        return b""

    def start_pod(self):
        """Returns the paths of its records by their names in a recording."""
        api, word = self.node.api, self.word
        api.csidrivers.create(named(DRIVER, spec={"attachRequired": False}))
        source = {"driver": DRIVER, "volumeHandle": word}
        api.persistentvolumes.create(persistent_volume(word, storageClassName="", csi=source))
        api.persistentvolumeclaims.create(claim(word, storageClassName="", volumeName=word))
        api.resourceslices.create(named(word, spec=slice_spec(DRIVER, NAME, {"name": word})))
        api.deviceclasses.create(named(word, spec={}))
        claimed = api.resourceclaims.create(named(word, spec=claim_spec(word)))["metadata"]["uid"]
        main = container(
            resources={"limits": {RESOURCE: "1"}, "claims": [{"name": "gpu"}]},
            volumeMounts=[{"name": "data", "mountPath": "/data"}],
        )
        volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": word}}]
        claims = [{"name": "gpu", "resourceClaimName": word}]
        api.serviceaccounts.wait("default")
        uid = api.start(pod(POD, main, volumes=volumes, resourceClaims=claims))["metadata"]["uid"]
        [volume] = self.kubelet.glob(f"pods/{uid}/volumes/*csi/*/vol_data.json")
        # Version 0.1.0 has these two in the agent's directory.
        [devices] = {
            it.resolve() for top in (self.kubelet, self.node.agent) for it in top.glob(f"pods/{uid}/devices")
        }
        return {
            "agent-devices.pb": devices,
            "agent-claim.json": devices.with_name("resource-claims") / claimed,
            "agent-volume.json": volume,
        }
