"""Taints that follow a node's state, and evictions that follow taints."""

from typing import Any

from ..objects import User, scenarios
from ..play import HOUR, SLOW, stamp

# The period of the node monitor, and a margin.
MONITOR_WAIT = 7


def report(user: User, **conditions: str) -> None:
    times = {"lastHeartbeatTime": stamp(), "lastTransitionTime": stamp()}
    listed = [{"type": kind, "status": it, **times} for kind, it in ({"Ready": "True"} | conditions).items()]
    user.patch("Node/NS.a/status", status={"conditions": listed})


@scenarios()
def node_pressures(user: User) -> None:
    user.node("NS.a")
    report(user, MemoryPressure="True", DiskPressure="True")
    report(user, PIDPressure="True", NetworkUnavailable="True", DiskPressure="Unknown")
    user.patch("Node/NS.a", spec={"unschedulable": True})
    report(user)
    user.patch("Node/NS.a", spec={"unschedulable": False})


@scenarios(not_ready={"status": "False"}, unknown={"status": "Unknown"})
def node_becomes(user: User, status: str) -> None:
    # In a zone of its own, since each zone has a rate of evictions.
    user.node("NS.a", **{"topology.kubernetes.io/zone": status})
    with user.together(MONITOR_WAIT):
        user.pod("a", nodeName="NS.a")
        user.run("a")
    for ready in status, "True":
        with user.together(MONITOR_WAIT):
            report(user, Ready=ready)


@scenarios(
    tolerated={"value": "yes"},
    other_value={"value": "no"},
    for_an_hour={"operator": "Exists", "tolerationSeconds": HOUR},
    for_no_time={"operator": "Exists", "tolerationSeconds": 0},
)
def node_tainted(user: User, **toleration: Any) -> None:
    user.node("NS.a")
    user.pod("a", nodeName="NS.a", tolerations=[{"key": "drain", "effect": "NoExecute"} | toleration], **SLOW)
    for effect in "NoSchedule", "NoExecute":
        user.patch("Node/NS.a", spec={"taints": [{"key": "drain", "value": "yes", "effect": effect}]})
