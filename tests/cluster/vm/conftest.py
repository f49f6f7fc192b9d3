"""The guest of scripts/vm-tests.sh as a node that systemd runs: alone, or as a worker."""

from pathlib import Path

import pytest

from harness import IMAGE, Api, images, lab

MASTER = Path("/master")


@pytest.fixture(scope="session")
def admin():
    assert "systemd.unit=tests.service" in Path("/proc/cmdline").read_text(), "use scripts/vm-tests.sh"
    if MASTER.exists():
        link, address, kubeconfig = "set eth0 up", "192.168.1.101", MASTER / "admin.conf"
        start = (MASTER / "join").read_text()
    else:
        link, address, kubeconfig = "add eth0 up type dummy", "192.168.1.10", "/run/admin.conf"
        start = f"kijabi init --apiserver-advertise-address={address} --admin-kubeconfig={kubeconfig}"
    network = f"ip link {link}; ip address add {address}/24 dev eth0; ip route add default dev eth0"
    # On a busy host, the command stops waiting before the node is ready.
    lab.run("sh", "-ec", f"{network}; {start.strip()} || systemctl is-active kijabi")
    api = Api(kubeconfig)
    api.nodes.wait_condition("vm", "Ready")
    for name in api.nodes.names():
        api.nodes.patch(name, {"spec": {"taints": None, "unschedulable": name != "vm"}})
    images.load(Path("/var/lib/kijabi/agent"), IMAGE, images.program("socat"))
    return api
