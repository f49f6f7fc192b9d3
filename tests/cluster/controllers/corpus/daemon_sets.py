"""DaemonSets: placement, taints and tolerations, updates, history and ownership."""

from ..play import HOUR, SLOW, each, scenario, template

ON_DELETE = {"updateStrategy": {"type": "OnDelete"}}
BLUE = {"color": "blue"}


def rolling(surge, unavailable):
    return {"updateStrategy": {"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}}}


def taint(effect, key="special", **fields):
    return [{"key": key, "effect": effect, **fields}]


def requires(*terms):
    required = {"nodeSelectorTerms": [{"matchExpressions": [term]} for term in terms]}
    return {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}}}


def create(play, nodes="ab", pod=None, **spec):
    with play.together():
        for name in nodes:
            play.node(name)
        pod = dict(pod or {})
        pod["nodeSelector"] = pod.get("nodeSelector", {}) | {"scenario": play.seen.name}
        play.create("DaemonSet", template=template(**pod), **spec)


def running(play, nodes="abc", pod=None, **spec):
    create(play, nodes, pod, **spec)
    play.ready()


@each(
    plain={},
    host_network={"hostNetwork": True},
    tolerations={
        "tolerations": [
            {"key": "own", "operator": "Exists"},
            *taint("NoExecute", "node.kubernetes.io/not-ready", operator="Exists", tolerationSeconds=5),
        ]
    },
    affinity=requires({"key": "color", "operator": "DoesNotExist"}),
)
def daemonset_pods(play, **pod):
    play.seen.whole_pods = True
    create(play, "a", pod, metadata={"annotations": {"kubernetes.io/change-cause": "first"}})


@scenario
def daemonset_nodes_come_and_go(play):
    create(play, "")
    play.node("a")
    play.node("b")
    play.ready("@a")
    play.api.nodes.delete(f"{play.seen.name}-b")
    play.look("delete the node b")


@each(
    selector={"nodeSelector": BLUE},
    affinity=requires({"key": "color", "operator": "In", "values": ["blue"]}),
    either=requires(
        {"key": "color", "operator": "Exists"}, {"key": "size", "operator": "Gt", "values": ["3"]}
    ),
    negated=requires({"key": "color", "operator": "NotIn", "values": ["blue"]}),
)
def daemonset_placement(play, **pod):
    create(play, "ab", pod | SLOW)
    play.edit_node("a", BLUE)
    play.edit_node("b", {"size": "4"})
    play.ready()
    with play.together():
        play.edit_node("a", {"color": None})
        play.edit_node("b", BLUE)


@scenario
def daemonset_node_name(play):
    create(play, "ab", {"nodeName": f"{play.seen.name}-b"})


@each(
    none={},
    all={"tolerations": [{"operator": "Exists"}]},
    key={"tolerations": [{"key": "special", "operator": "Exists"}]},
    value={"tolerations": [{"key": "special", "value": "1"}]},
    effect={"tolerations": taint("NoSchedule", operator="Exists")},
    seconds={"tolerations": taint("NoExecute", operator="Exists", tolerationSeconds=HOUR)},
)
def daemonset_tolerates(play, **pod):
    with play.together():
        play.node("a", taints=taint("NoSchedule", value="1"))
        play.node("b", taints=taint("NoExecute", value="2"))
        play.node("c", taints=taint("PreferNoSchedule"))
    create(play, "", pod)


@scenario
def daemonset_tainted_later(play):
    create(play)
    play.ready("@a")
    play.edit_node("a", taints=taint("NoSchedule"))
    play.edit_node("b", taints=taint("NoExecute"))
    play.kill("@a")
    play.edit_node("a", taints=None)


@scenario
def daemonset_cordoned(play):
    running(play, "a")
    play.edit_node("a", unschedulable=True)
    play.kill("@a")


@each(
    default={},
    two=rolling(0, 2),
    percent=rolling(0, "34%"),
    all=rolling(0, "100%"),
    surge=rolling(1, 0),
    surge_percent=rolling("34%", 0),
    surge_all=rolling(10, 0),
    no_history={"revisionHistoryLimit": 0},
)
def daemonset_update(play, **spec):
    """Which node comes first is not defined, so the view does not name them."""
    play.seen.names_nodes = False
    running(play, **spec)
    play.image("v2")
    play.roll()


STRATEGIES = {"replace": {}, "surge": rolling(1, 0)}


@each(**STRATEGIES)
def daemonset_slow_update(play, **spec):
    play.seen.names_nodes = False
    running(play, "ab", SLOW, **spec)
    play.image("v2")
    play.roll()
    play.stop()


@each(**STRATEGIES)
def daemonset_unready_pod(play, **spec):
    running(play, "ab", **spec)
    play.unready("@b")
    play.image("v2")
    play.roll()


@each(**STRATEGIES)
def daemonset_rollover(play, **spec):
    running(play, "a", **spec)
    play.image("v2")
    play.image("v3")
    play.image("v1")


@each(**STRATEGIES)
def daemonset_min_ready(play, **spec):
    play.seen.names_nodes = False
    running(play, "ab", minReadySeconds=HOUR, **spec)
    play.image("v2")
    play.ready(ago=0)
    play.edit(minReadySeconds=0)


@each(**STRATEGIES)
def daemonset_update_on_a_tainted_node(play, **spec):
    running(play, "a", **spec)
    play.edit_node("a", taints=taint("NoSchedule"))
    play.image("v2")


@each(**STRATEGIES)
def daemonset_pod_deleted(play, **spec):
    running(play, "a", SLOW, **spec)
    play.kill("@a")
    play.stop()


@scenario
def daemonset_old_pod_fails_in_a_surge(play):
    running(play, "a", **rolling(1, 0))
    play.image("v2")
    play.unready("v1")


@scenario
def daemonset_min_ready_passes(play):
    create(play, "a", minReadySeconds=5)
    with play.together(wait=7):
        play.ready(ago=0)


@scenario
def daemonset_on_delete(play):
    running(play, "ab", **ON_DELETE)
    play.image("v2")
    play.kill("@b")
    play.ready()
    play.edit(updateStrategy={"type": "RollingUpdate"})


@each(failed={"code": 1}, succeeded={"code": 0})
def daemonset_pod_ends(play, code):
    running(play, "a")
    play.exit(code, "@a")


@scenario
def daemonset_history(play):
    create(play, "", revisionHistoryLimit=2)
    for image in ("v2", "v3", "v1", "v4"):
        play.image(image)
    play.edit(revisionHistoryLimit=0)


@scenario
def daemonset_history_in_use(play):
    running(play, "a", revisionHistoryLimit=1, **ON_DELETE)
    for image in ("v2", "v3", "v4"):
        play.image(image)


@scenario
def daemonset_revision_deleted(play):
    running(play, "a")
    play.remove("ControllerRevision", "app-v1")


@scenario
def daemonset_second_pod_on_a_node(play):
    running(play, "a")
    play.look("let the pod age", 1)
    play.pod("stray", "v0", {"nodeName": f"{play.seen.name}-a"})


@each(on_a_node={"bound": True}, unbound={"bound": False})
def daemonset_adopts(play, bound):
    play.node("a")
    play.pod("stray", "v0", {"nodeName": f"{play.seen.name}-a"} if bound else {})
    create(play, "", **ON_DELETE)


@scenario
def daemonset_releases(play):
    running(play, "a")
    play.change("@a", labels={"app": "other"})


@scenario
def daemonset_orphans_and_adopts(play):
    running(play, "a")
    play.delete("Orphan")
    create(play, "")


@scenario
def daemonset_terminating(play):
    running(play, "ab", metadata={"finalizers": ["example.com/keep"]})
    play.delete()
    play.kill("@a")


@scenario
def daemonset_pods_refused(play):
    create(play, "a", {"serviceAccountName": "absent"})
    play.add_account()
