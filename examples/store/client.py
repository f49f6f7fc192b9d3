"""A put, a transaction, a watch that resumes, a lease and a lock with the package aetcd.

It reads ETCDCTL_ENDPOINTS, ETCDCTL_CACERT, ETCDCTL_USER and ETCDCTL_PASSWORD as etcdctl does, but aetcd
connects only to the first endpoint.
"""

import asyncio
import functools
import os
from pathlib import Path
from urllib.parse import urlsplit

import aetcd
import grpc


def connect() -> aetcd.Client:
    endpoint = (os.getenv("ETCDCTL_ENDPOINTS") or "127.0.0.1:2379").split(",")[0]
    ca = os.getenv("ETCDCTL_CACERT")
    url = urlsplit(endpoint if "://" in endpoint else f"{'https' if ca else 'http'}://{endpoint}")
    if url.scheme == "https":
        # aetcd 1.0 has no option for TLS, so this replaces the function that opens its channel.
        trust = grpc.ssl_channel_credentials(Path(ca).read_bytes() if ca else None)
        aetcd.rpc.insecure_channel = functools.partial(grpc.aio.secure_channel, credentials=trust)
    user, password = os.getenv("ETCDCTL_USER", ""), os.getenv("ETCDCTL_PASSWORD")
    if not password:
        user, _, password = user.partition(":")
    login = {"username": user, "password": password} if user else {}
    host = f"[{url.hostname}]" if url.netloc.startswith("[") else url.hostname
    return aetcd.Client(host, url.port or 2379, timeout=15, options={"grpc.enable_http_proxy": 0}, **login)


async def main() -> None:
    async with connect() as client:
        seen = (await client.put(b"/app/color", b"red")).header.revision

        # Write only if nobody else has since.
        txn = client.transactions
        unchanged = txn.mod(b"/app/color") == seen
        swapped, _ = await client.transaction([unchanged], [txn.put(b"/app/color", b"green")], [])
        print("swapped:", swapped)

        # A watch resumes after the last revision that its client has seen.
        missed = await client.watch_once(b"/app/color", start_revision=seen + 1)
        print("missed:", missed.kv.value.decode())

        # The key ends with the lease, which `refresh` renews. The lock has a lease of its own.
        lease = await client.lease(60)
        await client.put(b"/app/alive", b"yes", lease=lease)
        async with client.lock(b"/app/job", ttl=60):
            print("locked")
        await lease.revoke()
        print("alive:", len(await client.get_prefix(b"/app/alive")))


asyncio.run(main())
