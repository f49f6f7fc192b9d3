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
        self._is_corrupt, self._calls, self._lock = False, set(), threading.Lock()
        self._channel = servers.enter_context(
            grpc.insecure_channel(store.removeprefix("http://"), [("grpc.enable_http_proxy", 0)])
        )
        server = grpc.server(ThreadPoolExecutor(500), [self], options=[("grpc.http2.max_ping_strikes", 0)])
        self.url = f"http://127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        servers.callback(server.stop, None)

    def report_corruption(self) -> None:
        """Ends open calls and refuses new ones, as a member does whose data differs."""
        with self._lock:
            self._is_corrupt = True
            for call in self._calls:
                call.cancel()

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        def handle(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
            last = b""
            noted = (last := request for request in requests)
            with self._lock:
                if self._is_corrupt:
                    context.abort(grpc.StatusCode.DATA_LOSS, "etcdserver: corrupt cluster")
                call = self._channel.stream_stream(details.method)(noted, wait_for_ready=True)
                self._calls.add(call)
            try:
                for response in call:
                    yield self.answer(last, response)
            except grpc.RpcError as error:
                if self._is_corrupt:
                    # Not UNAVAILABLE, which alone would make a client leave.
                    context.abort(grpc.StatusCode.ABORTED, "etcdserver: server stopped")
                context.abort(error.code(), error.details())

        return grpc.stream_stream_rpc_method_handler(handle)
