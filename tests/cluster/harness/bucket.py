"""An S3 server with one bucket, `kijabi`. It verifies each request's signature (version 4)."""

import collections
import contextlib
import hashlib
import hmac
import re
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl

import pytest

ENTRY = "<Contents><Key>{}</Key><Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"


def _is_signed(request: BaseHTTPRequestHandler, body: bytes) -> bool:
    pattern = "AWS4-HMAC-SHA256 Credential=user/(.*), SignedHeaders=(.*), Signature=(.*)"
    [(scope, names, signature)] = re.findall(pattern, request.headers["Authorization"])
    (path, _, query), digest = request.path.partition("?"), request.headers["x-amz-content-sha256"]
    headers = "".join(f"{name}:{request.headers[name]}\n" for name in names.split(";"))
    canonical = "\n".join([request.command, path, "&".join(sorted(query.split("&"))), headers, names, digest])
    message = [
        "AWS4-HMAC-SHA256",
        request.headers["x-amz-date"],
        scope,
        hashlib.sha256(canonical.encode()).hexdigest(),
    ]
    key = b"AWS4secret"
    for part in (*scope.split("/"), "\n".join(message)):
        key = hmac.digest(key, part.encode(), "sha256")
    return key.hex() == signature and digest in ("UNSIGNED-PAYLOAD", hashlib.sha256(body).hexdigest())


@contextlib.contextmanager
def bucket(address: str) -> Iterator[dict[str, bytes]]:
    """Yields the objects by key. Meanwhile this process has the variables that lead a client there."""
    objects: dict[str, bytes] = {}
    parts: dict[str, dict[int, bytes]] = collections.defaultdict(dict)

    class Handler(BaseHTTPRequestHandler):
        def answer(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            path, _, text = self.path.partition("?")
            key, query = path.removeprefix("/kijabi").lstrip("/"), dict(parse_qsl(text))
            reply = b"<Result><UploadId>1</UploadId><ETag>1</ETag></Result>"
            if not _is_signed(self, body):
                return self.send_error(403)
            if not key:
                found = [it for it in sorted(objects) if it.startswith(query.get("prefix", ""))]
                reply = f"<List>{''.join(ENTRY.format(it, len(objects[it])) for it in found)}</List>".encode()
            elif self.command == "GET":
                if key not in objects:
                    return self.send_error(404)
                reply = objects[key]
            elif self.command == "DELETE":
                objects.pop(key, None)
            elif "partNumber" in query:
                parts[key][int(query["partNumber"])] = body
            elif "uploadId" in query:
                objects[key] = b"".join(part for _, part in sorted(parts.pop(key).items()))
            elif self.command == "PUT":
                objects[key] = body
            self.send_response(200)
            self.send_header("ETag", "1")
            self.send_header("Content-Length", str(len(reply)))
            self.end_headers()
            self.wfile.write(reply)

        do_GET = do_PUT = do_POST = do_DELETE = answer

    with ThreadingHTTPServer((address, 0), Handler) as server, pytest.MonkeyPatch.context() as patch:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        patch.setenv("AWS_ENDPOINT_URL", f"http://{address}:{server.server_port}")
        patch.setenv("AWS_ACCESS_KEY_ID", "user")
        patch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
        try:
            yield objects
        finally:
            server.shutdown()
