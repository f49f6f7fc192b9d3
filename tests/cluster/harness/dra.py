"""Manifests of dynamic resource allocation, and a DRA driver that runs in the test process."""

from concurrent.futures import ThreadPoolExecutor

import grpc

from . import lab
from .csi import Message, field


def selecting(expression):
    return {"selectors": [{"cel": {"expression": expression}}]}


def claim_spec(device_class, **request):
    return {
        "devices": {"requests": [{"name": "gpu", "exactly": {"deviceClassName": device_class, **request}}]}
    }


def slice_spec(driver, node, *devices):
    pool = {"name": node, "generation": 1, "resourceSliceCount": 1}
    return {"driver": driver, "nodeName": node, "pool": pool, "devices": list(devices)}


class Plugin(grpc.GenericRpcHandler):
    """`prepared` has the names of prepared claims. While `error` is set, preparing fails with it."""

    def __init__(self, driver, node):
        self.driver, self.registered, self.prepared, self.error = driver, False, set(), ""
        self.server = grpc.server(ThreadPoolExecutor(1), [self])
        self.server.add_insecure_port(f"unix:{lab.kubelet_directory(node)}/plugins_registry/{driver}.sock")
        self.server.start()

    def service(self, details):
        _, service, method = details.method.split("/")
        assert service in ("pluginregistration.Registration", "k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin")
        return grpc.unary_unary_rpc_method_handler(lambda data, _: getattr(self, method)(Message(data)))

    def GetInfo(self, _request):
        return field(1, "DRAPlugin") + field(2, self.driver) + field(4, "v1.DRAPlugin")

    def NotifyRegistrationStatus(self, request):
        self.registered = bool(request[1])
        return b""

    def NodePrepareResources(self, request):
        [claim] = map(Message, request[1])
        self.prepared.add(claim.text(3))
        result = field(1, field(1, "gpu")) + field(2, self.error)
        return field(1, field(1, claim.text(2)) + field(2, result))

    def NodeUnprepareResources(self, request):
        [claim] = map(Message, request[1])
        self.prepared.discard(claim.text(3))
        return field(1, field(1, claim.text(2)) + field(2, b""))
