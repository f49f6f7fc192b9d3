"""The guest of scripts/vm-tests.sh as a one-machine cluster that systemd runs."""

from pathlib import Path

import pytest

from harness import IMAGE, Api, images, lab

ADDRESS = "192.168.1.10"


@pytest.fixture(scope="session")
def admin():
    assert "systemd.unit=tests.service" in Path("/proc/cmdline").read_text(), "use scripts/vm-tests.sh"
    for command in (
        "ip link add eth0 up type dummy",
        f"ip address add {ADDRESS}/24 dev eth0",
        "ip route add default dev eth0",
        f"kijabi init --apiserver-advertise-address={ADDRESS} --admin-kubeconfig=/run/admin.conf",
    ):
        lab.run(*command.split())
    api = Api("/run/admin.conf")
    api.nodes.wait_condition("vm", "Ready")
    api.nodes.patch("vm", {"spec": {"taints": None}})
    images.load(Path("/var/lib/kijabi/agent"), IMAGE, images.program("socat"))
    return api
