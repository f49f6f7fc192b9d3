"""Many requests over a few HTTP/1.1 connections. `requests` would cost more than the server does."""

import contextlib
import json
import re
import select
import socket
import ssl
from urllib.parse import urlsplit

from .wait import TIMEOUT


class Connections(contextlib.ExitStack):
    """`count` connections of `api`'s user, each with one request in flight."""

    def __init__(self, api, count=8):
        super().__init__()
        tls, url = ssl.create_default_context(cafile=api.ca), urlsplit(api.server)
        if api.session.cert:
            tls.load_cert_chain(*api.session.cert)
        self._headers = f"Host: {url.netloc}\r\n"
        if authorization := api.session.headers.get("Authorization"):
            self._headers += f"Authorization: {authorization}\r\n"
        self._readers = {}
        for _ in range(count):
            plain = socket.create_connection((url.hostname, url.port), TIMEOUT)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            stream = self.enter_context(tls.wrap_socket(plain, server_hostname=url.hostname))
            self._readers[stream] = self.enter_context(stream.makefile("rb"))

    def send(self, requests, content_type="application/json"):
        """Sends each (method, path, body) and asserts that it succeeds."""
        queue = [self._encode(*request, content_type) for request in requests][::-1]
        idle, busy = list(self._readers), set()
        while queue or busy:
            for stream in idle[: len(queue)]:
                stream.sendall(queue.pop())
                busy.add(stream)
            idle = select.select(busy, [], [], TIMEOUT)[0]
            assert idle, "no response"
            for stream in idle:
                _read_response(self._readers[stream])
                busy.remove(stream)

    def _encode(self, method, path, body, content_type):
        text = json.dumps(body) if body else ""
        content = f"Content-Type: {content_type}\r\nContent-Length: {len(text)}\r\n\r\n{text}"
        return f"{method} {path} HTTP/1.1\r\n{self._headers}{content}".encode()


def _read_response(reader):
    head = body = b""
    while len(line := reader.readline()) > 2:
        head += line
    if length := re.search(rb"content-length: (\d+)", head.lower()):
        body = reader.read(int(length[1]))
    else:
        while size := int(reader.readline(), 16):
            body = reader.read(size + 2)
        reader.readline()
    assert head.startswith(b"HTTP/1.1 2"), head + body
