"""All members take writes while nobody can connect to the leader, as in etcd."""

import json
import re

import pytest

from harness import eventually
from harness.lab import run
from harness.machines import Lan
from harness.released import b64, fetch
from harness.servers import Servers


def leads(url):
    status = json.loads(fetch(f"{url}/v3/maintenance/status", b"{}"))
    return status.get("leader") == status["header"]["member_id"]


def put(url, value=""):
    return fetch(f"{url}/v3/kv/put", json.dumps({"key": b64("k"), "value": b64(value)}).encode())


def start(servers, peer_tls):
    """The leader's URL, its peer port, and the followers' URLs."""
    run("ip", "link", "set", "lo", "up")
    members = servers.store(members=3, peer_tls=peer_tls)
    for url in members:
        eventually(lambda: put(url))
    [leader] = eventually(lambda: [url for url in members if leads(url)])
    [port] = [it.rsplit(":", 1)[1] for it in members[leader].args if "listen-peer" in it]
    return leader, port, [url for url in members if url != leader]


def wall(port, action, hook="filter hook input"):
    chain = f"chain port {{ type {hook} priority 0; tcp dport {port} {action}; }}"
    run("nft", f"table inet wall; delete table inet wall; table inet wall {{ {chain}; }}")


@pytest.mark.parametrize("peer_tls", [False, True])
def test_leader_behind_a_firewall(peer_tls):
    def goes_to_the_port(url):
        wall(port, "counter")
        put(url, "x" * 200_000)
        return int(re.search(r"bytes (\d+)", run("nft", "list table inet wall"))[1]) > 200_000

    with Lan(), Servers() as servers:
        leader, port, followers = start(servers, peer_tls)
        wall(port, "drop")
        for url in [*followers, leader]:
            assert eventually(lambda: put(url), timeout=60)
        for url in followers:
            eventually(lambda: goes_to_the_port(url), "a direct connection again", pause=0.5)


def test_a_leader_whose_port_shows_a_foreign_certificate_is_replaced():
    with Lan(), Servers() as servers, Servers() as foreign:
        _, port, followers = start(servers, peer_tls=True)
        wall(port, f"redirect to :{foreign.https(lambda *_: {})}", "nat hook output")
        eventually(lambda: any(map(leads, followers)), "another leader")
        for url in followers:
            assert eventually(lambda: put(url))
