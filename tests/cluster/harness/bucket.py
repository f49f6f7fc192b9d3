"""An S3 server with one bucket, `kijabi`. It verifies each request's signature (version 4)."""

import collections
import contextlib
import hashlib
import hmac
import re
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl

import pytest

ENTRY = "<Contents><Key>{}</Key><Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"


class Objects(dict[str, bytes]):
    """The objects by key, and how the server behaves."""

    def __init__(self) -> None:
        self.page_keys = 1000
        self.listings = 0
        # Gets each page of a listing, and returns what is sent instead.
        self.spoil: Callable[[str], str] = lambda page: page
        # The next reply with this method and status ends after its headers.
        self.stall: tuple[str, int] | None = None
        # As Object Lock does, or as a server that does not know them.
        self.needs_checksums = False
        self.refuses_checksums = False

    def page(self, query: dict[str, str]) -> str:
        after = query.get("continuation-token", "")
        self.listings += not after
        found = sorted(it for it in list(self) if it.startswith(query.get("prefix", "")) and it > after)
        keys, more = found[: self.page_keys], "<IsTruncated>false</IsTruncated>"
        if keys != found:
            more = f"<IsTruncated>true</IsTruncated><NextContinuationToken>{keys[-1]}</NextContinuationToken>"
        entries = "".join(ENTRY.format(it, len(self.get(it, b""))) for it in keys)
        return self.spoil(f"<ListBucketResult>{more}{entries}</ListBucketResult>")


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
def bucket(address: str) -> Iterator[Objects]:
    """Yields the objects by key. Meanwhile this process has the variables that lead a client there."""
    objects, ended = Objects(), threading.Event()
    parts: dict[str, dict[int, bytes]] = collections.defaultdict(dict)

    class Handler(BaseHTTPRequestHandler):
        def answer(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            path, _, text = self.path.partition("?")
            key, query = path.removeprefix("/kijabi").lstrip("/"), dict(parse_qsl(text))
            reply = b"<Result><UploadId>1</UploadId><ETag>1</ETag></Result>"
            if not _is_signed(self, body):
                return self.send_error(403)
            has_checksum = "x-amz-checksum-sha256" in self.headers
            if has_checksum and objects.refuses_checksums:
                return self.reply(400, b"<Error><Code>InvalidArgument</Code></Error>")
            if self.command == "PUT" and objects.needs_checksums and not has_checksum:
                return self.reply(400, b"<Error><Message>Content-MD5 is required</Message></Error>")
            if not key:
                reply = objects.page(query).encode()
            elif self.command == "GET":
                if (found := objects.get(key)) is None:
                    return self.reply(404, b"<Error><Code>NoSuchKey</Code></Error>")
                reply = found
            elif self.command == "DELETE":
                objects.pop(key, None)
            elif "partNumber" in query:
                parts[key][int(query["partNumber"])] = body
            elif "uploadId" in query:
                objects[key] = b"".join(part for _, part in sorted(parts.pop(key).items()))
            elif self.command == "PUT":
                objects[key] = body
            self.reply(200, reply)

        def reply(self, status: int, body: bytes) -> None:
            self.send_response(status)
            self.send_header("ETag", "1")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            if objects.stall == (self.command, status):
                objects.stall = None
                ended.wait()
            # A client that only asks whether an object exists does not read it.
            with contextlib.suppress(ConnectionError):
                self.wfile.write(body)

        do_GET = do_PUT = do_POST = do_DELETE = answer

    with ThreadingHTTPServer((address, 0), Handler) as server, pytest.MonkeyPatch.context() as patch:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        patch.setenv("AWS_ENDPOINT_URL", f"http://{address}:{server.server_port}")
        patch.setenv("AWS_ACCESS_KEY_ID", "user")
        patch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
        try:
            yield objects
        finally:
            ended.set()
            server.shutdown()
