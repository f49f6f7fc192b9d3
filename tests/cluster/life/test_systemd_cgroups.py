"""A new node has the systemd cgroup driver on a machine that boots systemd."""

import json

import pytest

from harness import eventually
from life import long

pytestmark = [long, pytest.mark.timeout(900)]


def test_pods_are_slices_with_their_limits(debian):
    machine = debian("m1")
    machine.run("systemctl start dbus")
    machine.set_up("kijabi init")

    def node(path):
        return json.loads(machine.kubectl(f"get --raw /api/v1/nodes/m1/proxy/{path}"))

    def slices():
        return machine.run(
            "systemctl list-units --plain --no-legend 'kijabi_*.slice' | cut -d' ' -f1"
        ).split()

    assert node("configz")["kubeletconfig"]["cgroupDriver"] == "systemd"
    main = {"name": "web", "image": "nginx", "resources": {"limits": {"memory": "64Mi"}}}
    overrides = json.dumps({"spec": {"containers": [main], "terminationGracePeriodSeconds": 1}})
    eventually(lambda: machine.kubectl(f"run web --image nginx --overrides '{overrides}'"))
    [process] = eventually(machine.containers)
    [unit] = [it for it in slices() if "-burstable-pod" in it]
    assert f"/{unit}/cri-containerd-" in machine.run(f"cat /proc/{process}/cgroup")

    # Each writes the limits again.
    machine.run("systemctl daemon-reload; systemctl restart kijabi")
    machine.wait_healthy(machine)
    files = f"\\( -path '*/{unit}/memory.max' -o -path '*/{unit}/memory.limit_in_bytes' \\)"
    assert machine.run(f"find /sys/fs/cgroup {files} -exec cat {{}} +").split() == [str(64 << 20)]
    pods = eventually(lambda: [it for it in node("stats/summary")["pods"] if it["podRef"]["name"] == "web"])
    assert pods[0]["containers"][0]["memory"]["workingSetBytes"] > 0
    assert machine.containers() == [process]

    machine.kubectl("delete pod web")
    eventually(lambda: unit not in slices())
    machine.paste("kijabi reset --force")
    eventually(lambda: not slices())
