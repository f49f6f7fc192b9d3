"""What a leader sends to a member that starts late, recorded so that a later build can be sent the same."""

import base64
import contextlib
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc

from .ports import free_port
from .released import Member, b64
from .servers import Servers, stop
from .wait import TIMEOUT, eventually

SERVICE = "/kijabi.peer.v1.Peer/"
DIRECT = [("grpc.enable_http_proxy", 0)]
EVERYTHING = {"key": b64("\0"), "range_end": b64("\0")}
Call = dict[str, Any]


@contextlib.contextmanager
def recording_proxy(port: int, target: int) -> Iterator[list[Call]]:
    """Passes all calls on. Each request of `Append`, and each whole `Snapshot`, is noted as a call."""
    calls: list[Call] = []

    def noted(method: str, headers: list[tuple[str, str]], requests: Iterator[bytes]) -> Iterator[bytes]:
        for number, request in enumerate(requests):
            if method == "Append" or (method, number) == ("Snapshot", 0):
                parts: list[str] = []
                calls.append({"method": method, "headers": headers, "requests": parts})
            if method in ("Append", "Snapshot"):
                parts.append(base64.b64encode(request).decode())
            yield request

    class Handler(grpc.GenericRpcHandler):
        def service(self, details: Any) -> Any:
            headers = [(name, value) for name, value in details.invocation_metadata if name != "user-agent"]
            method, call = details.method.removeprefix(SERVICE), channel.stream_stream(details.method)
            return grpc.stream_stream_rpc_method_handler(
                lambda requests, _: call(noted(method, headers, requests), metadata=headers)
            )

    with grpc.insecure_channel(f"127.0.0.1:{target}", DIRECT) as channel:
        server = grpc.server(ThreadPoolExecutor(32), [Handler()])
        server.add_insecure_port(f"127.0.0.1:{port}")
        server.start()
        try:
            yield calls
        finally:
            server.stop(0).wait()


def record(servers: Servers) -> str:
    """The third member needs a snapshot, and then gets entries."""
    ports = {name: free_port() for name in "abc"}
    urls = {name: f"http://127.0.0.1:{port}" for name, port in ports.items()}
    cluster = ",".join(map("=".join, urls.items()))
    flags = {
        name: [f"--name={name}", f"--initial-cluster={cluster}", f"--initial-advertise-peer-urls={url}"]
        for name, url in urls.items()
    }

    def start(name: str, port: int) -> Member:
        short_log = ["--snapshot-count=10", "--snapshot-catchup-entries=2"]
        return Member(servers, servers.directory / name, *flags[name], *short_log, peer_port=port)

    with ThreadPoolExecutor() as pool:
        first, _ = pool.map(start, "ab", ports.values())
    for number in range(100):
        first.ask("kv/put", key=b64(f"k{number % 5}"), value=b64(f"v{number}"))
    with recording_proxy(ports["c"], own := free_port()) as calls:
        late = start("c", own)
        first.ask("lease/grant", ID=7, TTL=100_000_000)
        first.ask("kv/txn", success=[{"request_put": {"key": b64(it), "lease": 7}} for it in "ab"])
        first.ask("kv/deleterange", key=b64("k0"))
        keys = late.ask("kv/range", **EVERYTHING)["kvs"]
        assert {it["method"] for it in calls} == {"Append", "Snapshot"}
        return json.dumps({"flags": flags["c"], "calls": calls, "keys": keys})


def replay(servers: Servers, recording: dict[str, Any], directory: Path) -> list[dict[str, str]]:
    """Sends the calls to a new member, and returns the keys that it has then."""
    port = free_port()
    member = Member(servers, directory, *recording["flags"], peer_port=port, waits=False)
    with grpc.insecure_channel(f"127.0.0.1:{port}", DIRECT) as channel:

        def send(call: Call) -> bool:
            requests, headers = map(base64.b64decode, call["requests"]), list(map(tuple, call["headers"]))
            method = channel.stream_stream(SERVICE + call["method"])
            try:
                list(method(requests, metadata=headers, timeout=TIMEOUT, wait_for_ready=True))
            except grpc.RpcError as error:
                # It is still starting.
                if error.code() == grpc.StatusCode.UNAVAILABLE:
                    return False
                raise
            return True

        for call in recording["calls"]:
            eventually(lambda: send(call))
    stop(member.process)
    alone = Member(servers, directory, *recording["flags"], "--force-new-cluster")
    return alone.ask("kv/range", **EVERYTHING)["kvs"]
