"""A gRPC proxy before a store, which plays a slow or corrupt member."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc

from harness.servers import Servers


class Front(grpc.GenericRpcHandler):
    """`answer` is given a call's last request and each response, and returns what is sent."""

    def __init__(self, servers: Servers, store: str) -> None:
        self.answer: Callable[[bytes, bytes], bytes] = lambda _, response: response
        self._is_corrupt, self._lock = False, threading.Lock()
        self._watches: set[grpc.ServicerContext] = set()
        self._channel = servers.enter_context(
            grpc.insecure_channel(store.removeprefix("http://"), [("grpc.enable_http_proxy", 0)])
        )
        server = grpc.server(ThreadPoolExecutor(500), [self], options=[("grpc.http2.max_ping_strikes", 0)])
        self.url = f"http://127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        servers.callback(server.stop, None)

    def report_corruption(self) -> None:
        """Ends watches and refuses new calls, as a member does whose data differs."""
        with self._lock:
            self._is_corrupt = True
            for watch in self._watches:
                watch.cancel()

    def recover(self) -> None:
        self._is_corrupt = False

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        def handle(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
            last = b""
            noted = (last := request for request in requests)
            with self._lock:
                if self._is_corrupt:
                    context.abort(grpc.StatusCode.DATA_LOSS, "etcdserver: corrupt cluster")
                if details.method.endswith("/Watch"):
                    self._watches.add(context)
            try:
                for response in self._channel.stream_stream(details.method)(noted, wait_for_ready=True):
                    yield self.answer(last, response)
            except grpc.RpcError as error:
                context.abort(error.code(), error.details())

        return grpc.stream_stream_rpc_method_handler(handle)
