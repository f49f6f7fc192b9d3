"""A gRPC server and its client, for a process of their own.

gRPC opens connections on threads that it starts once, so they stay in the network namespace of whichever
test used it first.
"""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc

_servers: list[Any] = []
_peers: set[str] = set()


def _echo(requests: Iterator[bytes], context: Any) -> Iterator[bytes]:
    _peers.add(context.peer())
    context.set_trailing_metadata([("said", "all")])
    for request in requests:
        if request == b"fail":
            context.abort(grpc.StatusCode.NOT_FOUND, "no such thing")
        yield request.upper()


def serve(address: str, key_and_certificate: tuple[bytes, bytes] | None) -> int:
    """Returns the port."""
    methods = {"Echo": grpc.stream_stream_rpc_method_handler(_echo)}
    server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("test.Test", methods)])
    if key_and_certificate:
        port: int = server.add_secure_port(f"{address}:0", grpc.ssl_server_credentials([key_and_certificate]))
    else:
        port = server.add_insecure_port(f"{address}:0")
    server.start()
    _servers.append(server)
    return port


def take_peers() -> int:
    """How many connections the server has seen since the last call."""
    count = len(_peers)
    _peers.clear()
    return count


def converse(host: str, ca: bytes, *requests: bytes) -> tuple[list[bytes], str, str]:
    """Sends each request only after the answer to the one before. Returns answers, status and its text."""
    trusted, answered = grpc.ssl_channel_credentials(ca), threading.Semaphore()
    options = [("grpc.default_authority", host), ("grpc.enable_http_proxy", 0)]
    with grpc.secure_channel("127.0.0.1:443", trusted, options) as channel:
        in_turn = (it for it in requests if answered.acquire(timeout=30))
        call, answers = channel.stream_stream("/test.Test/Echo")(in_turn, timeout=30), []
        try:
            for answer in call:
                answers.append(answer)
                answered.release()
        except grpc.RpcError:
            return answers, call.code().name, call.details()
        return answers, call.code().name, dict(call.trailing_metadata())["said"]
