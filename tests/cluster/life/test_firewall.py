"""All members take writes while nobody can connect to the leader, as in etcd."""

import json

from harness import eventually
from harness.lab import run
from harness.machines import Lan
from harness.released import b64, fetch
from harness.servers import Servers


def leads(url):
    status = json.loads(fetch(f"{url}/v3/maintenance/status", b"{}"))
    return status.get("leader") == status["header"]["member_id"]


def test_leader_behind_a_firewall():
    with Lan(), Servers() as servers:
        run("ip", "link", "set", "lo", "up")
        members = servers.store(members=3)
        [leader] = eventually(lambda: [url for url in members if leads(url)])
        [port] = [it.rsplit(":", 1)[1] for it in members[leader].args if "listen-peer" in it]
        run(
            "nft",
            f"table inet wall {{ chain in {{ type filter hook input priority 0; tcp dport {port} drop; }}; }}",
        )
        for url in members:
            put = json.dumps({"key": b64("k")}).encode()
            assert eventually(lambda: fetch(f"{url}/v3/kv/put", put), timeout=60)
