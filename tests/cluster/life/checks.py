"""What holds after every step."""

import functools
import time

from harness import ApiError, container, eventually

from .load import PATH, TIMEOUTS

MARK = "generation-"
SERVE = "trap 'exit 0' TERM; echo $0 | tee /tmp/index.html; httpd -f -h /tmp & wait"


def check(cluster):
    until(cluster, writes_succeed)
    nothing_is_lost(cluster)
    roll_out(cluster)
    for holds in (pods_run, pods_answer, watcher_is_current, status_is_healthy):
        until(cluster, holds)
    assert not cluster.load.faults
    for machine in cluster.lan.machines:
        assert "panicked at" not in machine.log.read_text(errors="replace"), machine


def until(cluster, holds):
    def look():
        cluster.supervise()
        return [holds(cluster)]

    began = time.monotonic()
    [result] = eventually(look, holds.__name__, pause=0.7)
    if (took := time.monotonic() - began) > 10:
        cluster.say(f"{holds.__name__} took {took:.0f} s")
    return result


def writes_succeed(cluster):
    for master in cluster.working(cluster.masters):
        body = {"metadata": {"generateName": "check-"}}
        cluster.client(master).request("POST", PATH, json=body, timeout=TIMEOUTS)


def nothing_is_lost(cluster):
    """Only an error may be retried here, never a wrong answer."""
    load = cluster.load
    for master in cluster.working(cluster.masters):
        kept = set(load.kept)
        found, _ = eventually(functools.partial(load.list, cluster.client(master)), f"a list from {master}")
        assert not kept - found, f"{master} has lost acknowledged writes: {sorted(kept - found)}"
        assert not load.undone & found, f"{master} has undone writes: {sorted(load.undone & found)}"


def roll_out(cluster):
    """A new pod for each node, which takes the controllers, the scheduler and the node's agent."""
    cluster.generation += 1
    main = container(SERVE, args=[f"{MARK}{cluster.generation}"])
    labels = {"app": "probe"}
    pod = {"containers": [main], "terminationGracePeriodSeconds": 1, "tolerations": [{"operator": "Exists"}]}
    # As in Kubernetes, a webhook for everything would also refuse the request for a token.
    pod["automountServiceAccountToken"] = False
    spec = {
        "selector": {"matchLabels": labels},
        "updateStrategy": {"rollingUpdate": {"maxUnavailable": "100%"}},
        "template": {"metadata": {"labels": labels}, "spec": pod},
    }
    body = {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "probe"}, "spec": spec}
    eventually(lambda: cluster.client().daemonsets.patch("probe", body, "apply", fieldManager="life"))


def current_pods(cluster):
    """The newest generation's ready pods, by node."""
    mark = [f"{MARK}{cluster.generation}"]
    pods = cluster.client().pods.list(labelSelector="app=probe")
    pods = [it for it in pods if it["spec"]["containers"][0]["args"] == mark]
    pods = [it for it in pods if "deletionTimestamp" not in it["metadata"] and is_ready(it)]
    return {it["spec"]["nodeName"]: it for it in pods}


def is_ready(item):
    return any((it["type"], it["status"]) == ("Ready", "True") for it in item["status"].get("conditions", []))


def generations(machine):
    """Those that have a process on a machine."""
    return {word for line in machine.processes() for word in line if word.startswith(MARK)}


def pods_run(cluster):
    pods, system = current_pods(cluster), cluster.client().within("kube-system").pods.list()
    for machine in cluster.working(cluster.machines):
        node = registered(cluster, machine)
        assert is_ready(node), f"{machine} is not ready"
        assert {"type": "InternalIP", "address": machine.address} in node["status"]["addresses"], machine
        assert machine.name in pods, f"{machine} has no ready pod"
        for pod in (it for it in system if it["spec"].get("nodeName") == machine.name):
            assert is_ready(pod) and pod["status"]["hostIP"] == machine.address, pod["metadata"]["name"]
        assert generations(machine) == {f"{MARK}{cluster.generation}"}, (machine, generations(machine))


def registered(cluster, machine):
    """The machine's Node. Like a kubelet, an agent registers only when it starts, but it has to say so."""
    try:
        return cluster.client().nodes.get(machine.name)
    except ApiError as error:
        problems = cluster.status(machine)["problems"] if error.code == 404 else []
        if any("a restart of kijabi registers it" in it for it in problems):
            cluster.say(f"{machine} asks for a restart, to register its Node")
            machine.restart()
            eventually(lambda: cluster.client().nodes.get(machine.name))
        raise


def pods_answer(cluster):
    """Through the node's server, and over the pod network."""
    pods, mark = current_pods(cluster), f"{MARK}{cluster.generation}\n"
    machines = cluster.working(cluster.machines)
    for machine, other in zip(machines, machines[1:] + machines[:1]):
        pod = pods[machine.name]
        assert cluster.client().logs(pod["metadata"]["name"]).endswith(mark), machine
        fetch = f"timeout 3 busybox wget -Y off -qO- http://{pod['status']['podIP']}/"
        assert other.run(fetch) == mark, machine


def watcher_is_current(cluster):
    found, _ = cluster.load.list(cluster.client())
    watched = {it for it in set(cluster.load.watched) if it <= max(found, default=0)}
    assert watched == found, f"the watcher differs in {sorted(watched ^ found)}"


def status_is_healthy(cluster):
    """Members and Nodes are exactly the machines."""
    if cluster.program or cluster.working(cluster.machines) != cluster.machines:
        return
    status = cluster.status(cluster.masters[-1])
    assert not status["problems"], status["problems"]
    for listed, machines in (
        (status["store"]["members"], cluster.masters),
        (status["nodes"], cluster.machines),
    ):
        names = sorted(it["name"] for it in listed)
        assert names == sorted(it.name for it in machines), names
