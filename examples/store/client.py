"""A put, a transaction, a watch that resumes, a lease and a lock with the package aetcd."""

import asyncio
import os
from urllib.parse import urlsplit

import aetcd


async def main() -> None:
    url = urlsplit(os.environ["ETCDCTL_ENDPOINTS"].split(",")[0])
    async with aetcd.Client(url.hostname, url.port) as client:
        seen = (await client.put(b"color", b"red")).header.revision

        # Write only if nobody else has since.
        txn = client.transactions
        swapped, _ = await client.transaction([txn.mod(b"color") == seen], [txn.put(b"color", b"green")], [])
        print("swapped:", swapped)

        # A watch resumes after the last revision that its client has seen.
        missed = await client.watch_once(b"color", start_revision=seen + 1)
        print("missed:", missed.kv.value.decode())

        # The key ends with the lease, which `refresh` renews. The lock has a lease of its own.
        lease = await client.lease(60)
        await client.put(b"alive", b"yes", lease=lease)
        async with client.lock(b"job", ttl=60):
            print("locked")
        await lease.revoke()
        print("alive:", len(await client.get_prefix(b"alive")))


asyncio.run(main())
