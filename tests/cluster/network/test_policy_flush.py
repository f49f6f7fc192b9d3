"""NetworkPolicies stay in force while `nft flush ruleset` removes the agent's other tables."""

import signal

from harness import eventually, lab, serial
from harness.network import HTTP, expect, replies, server, start

W1, W2 = lab.WORKERS
PING = "ping -q -i 0.01 {} >/tmp/ping 2>&1 &"


def owned_tables():
    return lab.on(W1, "nft list tables | grep -e -owned || true").splitlines()


def echo_requests(ip):
    """How many pings have reached a pod. It is asked from its node, which no policy stops."""
    lines = lab.on(W1, f"curl -sSm30 {ip}:{HTTP}/cgi-bin/icmp").splitlines()
    return int(dict(zip(*map(str.split, lines)))["InEchos"])


@serial
def test_no_packet_passes_during_a_flush(api):
    pods = [server("shut", W1, "shut"), server("friend", W1, "friend"), server("near", W1), server("far", W2)]
    ips = start(api, *pods)
    script = (
        "printf '#!/bin/sh\\necho; grep ^Icmp: /proc/net/snmp' >/tmp/cgi-bin/icmp; chmod +x /tmp/cgi-bin/*"
    )
    for name in ("shut", "near"):
        api.exec(name, script)
    friends = [{"from": [{"podSelector": {"matchLabels": {"app": "friend"}}}]}]
    spec = {"podSelector": {"matchLabels": {"app": "shut"}}, "policyTypes": ["Ingress", "Egress"]}
    api.networkpolicies.create({"metadata": {"name": "shut"}, "spec": spec | {"ingress": friends}})
    eventually(owned_tables)
    for sender, receiver in [("near", "shut"), ("far", "shut"), ("shut", "near")]:
        api.exec(sender, PING.format(ips[receiver]))

    def flush():
        lab.on(W1, "nft flush ruleset; sysctl -w net.bridge.bridge-nf-call-iptables=0")

    def restored():
        return "-policies\n" in lab.on(W1, "nft list tables") and api.nodes.get(f"{W1}/proxy/configz")

    for _ in range(3):
        flush()
        eventually(restored)
    with lab.agent_down(W1, signal.SIGKILL):
        flush()
        # The pings go on for as long as one from another node takes to fail.
        assert replies(api, "far", f"{ips['shut']}:{HTTP}") == {"failed"}
    eventually(restored)
    assert [echo_requests(ips[name]) for name in ("shut", "near")] == [0, 0]
    expect(api, "friend", f"{ips['shut']}:{HTTP}", "shut")

    # The new agent changes the table that the old one has left, and the pings were running.
    api.pods.patch("near", {"metadata": {"labels": {"app": "friend"}}})
    eventually(lambda: echo_requests(ips["shut"]))
    api.networkpolicies.delete("shut")
    eventually(lambda: echo_requests(ips["near"]))
    api.pods.delete_collection()
