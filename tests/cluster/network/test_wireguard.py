"""The pod network over WireGuard, on a lab of its own whose LAN is watched."""

import signal
import socket
import subprocess
import threading

import pytest
import yaml

from harness import eventually, lab, serial
from harness.network import HTTP, expect, namespace_thread
from harness.own_lab import W1, own_lab
from harness.pod_network import start_pair

MARKER = "text-that-must-stay-inside"
KEY = "kijabi.io/wireguard-key"
ALL_PROTOCOLS = socket.htons(3)
# Imitates Ubuntu's AppArmor profile, under which `wg` cannot open a key in the data directory.
CONFINED_WG = """
mkdir -p "$root/bin"
cat >"$root/bin/wg" <<SCRIPT
#!/bin/sh
case "\\$*" in *$KIJABI_LAB_DATA*) echo 'fopen: Permission denied' >&2; exit 1 ;; esac
exec $(command -v wg) "\\$@"
SCRIPT
chmod +x "$root/bin/wg"
export PATH=$root/bin:$PATH
"""


class Capture(threading.Thread):
    """Looks for the marker in all frames of the LAN's bridge ports."""

    def __init__(self):
        super().__init__(daemon=True)
        with namespace_thread("lan") as call:
            self.socket = call(socket.socket, socket.AF_PACKET, socket.SOCK_RAW, ALL_PROTOCOLS)
        self.has_marker = False
        self.start()

    def run(self):
        while not self.has_marker:
            self.has_marker = MARKER.encode() in self.socket.recv(70_000)
        self.socket.close()


def tunnel(node):
    return lab.on(node, "ip -br link | grep -o '^kjt[0-9a-f]*'").strip()


def check_encryption(api):
    works = start_pair(api, lab.MASTER, W1)
    works()
    web, capture = works.ips["web"], Capture()
    # Datagrams need no handshake, so they would show any way round the tunnel.
    flood = f"while :; do echo {MARKER}; sleep 0.05; done | socat -u - UDP4-SENDTO:{web}:9"
    api.exec("client", f"(while :; do {flood}; sleep 0.05; done) >/dev/null 2>&1 &")
    api.exec("web", f"echo {MARKER} >/tmp/marker")

    def answers(machine=lab.MASTER):
        return lab.on(machine, f"curl -sm2 {web}:{HTTP}/marker || true") == f"{MARKER}\n"

    def peers():
        return lab.control("exec", lab.MASTER, "wg", "show", tunnel(lab.MASTER), "peers")

    # Traffic goes on without the agent, and the key stays.
    key = api.nodes.get(W1)["metadata"]["annotations"][KEY]
    assert peers().split() == [key]
    with lab.agent_down(W1, signal.SIGKILL):
        eventually(answers)
    eventually(lambda: api.nodes.get(f"{W1}/proxy/configz"))
    assert api.nodes.get(W1)["metadata"]["annotations"][KEY] == key

    with lab.agent_down(lab.MASTER, signal.SIGSTOP):
        lab.on(lab.MASTER, f"ip link delete {tunnel(lab.MASTER)}")
        route = subprocess.run(["ip", "route", "get", web], capture_output=True)
        assert route.returncode != 0 and not answers()
    eventually(answers)
    expect(api, "client", "web/marker", MARKER)

    lab.on("lan", f"ip route add {web} via {lab.ADDRESSES[W1]}")
    assert not answers("lan")

    from_worker = f"curl -sm2 {works.ips['client']}:{HTTP} || true"
    eventually(lambda: lab.on(W1, from_worker) == "client\n")
    with lab.agent_down(W1, signal.SIGSTOP):
        api.nodes.delete(W1)
        eventually(lambda: key not in peers())
        assert lab.on(W1, from_worker) == ""

    assert not capture.has_marker
    lab.on("lan", f"echo {MARKER} | socat -u - UDP4-SENDTO:{lab.ADDRESSES[W1]}:9")
    eventually(lambda: capture.has_marker, "the capture to see clear text")


@serial
@pytest.mark.timeout(900)
def test_no_pod_traffic_is_in_clear_text():
    with own_lab("--", "--pod-network-backend=wireguard", system=CONFINED_WG) as api:
        check_encryption(api)


@serial
@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_cluster_is_converted_and_converted_back():
    with own_lab() as api:
        works = start_pair(api, lab.MASTER, W1)
        for backend, has_hardware_address in (("wireguard", False), ("vxlan", True)):
            for machine in (W1, lab.MASTER):
                path = lab.data(machine) / "machine.yaml"
                with lab.agent_down(machine, signal.SIGTERM):
                    settings = yaml.safe_load(path.read_text())
                    path.write_text(yaml.dump(settings | {"network": {"backend": backend}}))
                show = "ip -br link | grep ^kjt"
                eventually(lambda: ("02:4b" in lab.on(machine, show)) == has_hardware_address)
            eventually(lambda: api.nodes.get(f"{W1}/proxy/configz"))
            works()
        assert "unreachable" not in lab.on(W1, "ip route") + lab.on(lab.MASTER, "ip route")
