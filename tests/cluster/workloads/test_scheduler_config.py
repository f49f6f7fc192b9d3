"""A second scheduler with a KubeSchedulerConfiguration: profiles and extenders."""

import contextlib
import json
import os
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from harness import condition, container, eventually, lab, pod
from harness.servers import Servers
from harness.workloads import (
    NOWHERE,
    name_of,
    nodes_of,
    unschedulable,
    wait_event,
)


@pytest.fixture
def scheduler(api, tmp_path):
    """Returns a function that starts a scheduler, by default for the name "second"."""
    with contextlib.ExitStack() as stack:

        def start(**fields):
            config = {
                "apiVersion": "kubescheduler.config.k8s.io/v1",
                "kind": "KubeSchedulerConfiguration",
                "clientConnection": {"kubeconfig": api.kubeconfig},
                "leaderElection": {"resourceNamespace": api.namespace, "resourceName": "second"},
                "podMaxBackoffSeconds": 1,
                "profiles": [{"schedulerName": "second"}],
            }
            path = tmp_path / "config.yaml"
            path.write_text(json.dumps(config | fields))
            stack.callback(
                stack.enter_context(
                    subprocess.Popen(["kijabi", "scheduler", f"--config={path}", "--secure-port=0"])
                ).kill
            )

        yield start


@pytest.fixture
def extender():
    """Returns a function that serves verbs and returns their entry for `extenders`."""
    handlers = {}

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            arguments = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            body = json.dumps(handlers[self.path.removeprefix("/prefix/")](arguments)).encode()
            self.send_response(200)
            self.end_headers()
            self.wfile.write(body)

    def serve(**verbs):
        handlers.update(verbs)
        return {"urlPrefix": f"http://127.0.0.1:{server.server_port}/prefix", "httpTimeout": "60s"} | {
            f"{verb}Verb": verb for verb in verbs
        }

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        yield serve
        server.shutdown()


def test_profiles_pack_and_spread(api, scheduler):
    packing = {"name": "NodeResourcesFit", "args": {"scoringStrategy": {"type": "MostAllocated"}}}
    scheduler(profiles=[{"schedulerName": "spread"}, {"schedulerName": "pack", "pluginConfig": [packing]}])
    main = container(resources={"requests": {"cpu": "2", "memory": "16Gi"}})
    for profile, nodes in (("spread", 3), ("pack", 1)):
        pods = [api.start(pod(f"{profile}-{n}", main, schedulerName=profile)) for n in range(3)]
        assert len(set(nodes_of(pods))) == nodes
        assert wait_event(api, f"{profile}-0", "Scheduled")["reportingComponent"] == profile
    assert api.leases.get("second")["spec"]["holderIdentity"]


def test_an_extender_filters_scores_and_binds_the_pods_it_manages(api, scheduler, extender):
    bound = []

    def keep(arguments):
        nodes = arguments["Nodes"]["items"]
        if name_of(arguments["Pod"]) == "refused":
            return {"FailedNodes": {name_of(node): "no licence" for node in nodes}}
        return {"nodes": {"items": [node for node in nodes if name_of(node) != "hollow-2"]}}

    def bind(arguments):
        name = arguments["PodName"]
        bound.append(name)
        api.pods.create(
            {"kind": "Binding", "metadata": {"name": name}, "target": {"name": arguments["Node"]}},
            f"{name}/binding",
        )
        return {}

    entry = extender(
        filter=keep,
        bind=bind,
        prioritize=lambda _: [{"Host": f"hollow-{n}", "Score": 5 * n} for n in range(3)],
    )
    managed = [{"name": "example.com/licence", "ignoredByScheduler": True}]
    scheduler(extenders=[entry | {"weight": 5, "managedResources": managed}])
    api.start(pod("plain", schedulerName="second"))
    main = container(resources={"limits": {"example.com/licence": "1"}})
    for name in ("a", "b", "c"):
        assert api.start(pod(name, main, schedulerName="second"))["spec"]["nodeName"] == "hollow-1"
    assert bound == ["a", "b", "c"]
    api.pods.create(pod("refused", main, schedulerName="second"))
    assert unschedulable(api, "refused").startswith("0/3 nodes are available: 3 no licence.")


def test_only_an_ignorable_extender_may_fail(api, scheduler, extender):
    unreachable = {"urlPrefix": "http://127.0.0.1:1", "filterVerb": "filter", "ignorable": True}
    entry = extender(filter=lambda _: {"Error": "database is down"}) | {"nodeCacheCapable": True}
    scheduler(extenders=[unreachable, entry], leaderElection={"leaderElect": False})
    api.pods.create(pod("one", schedulerName="second"))
    failed = condition(api.pods.wait_condition("one", "PodScheduled", "False"), "PodScheduled")
    assert (failed["reason"], failed["message"]) == ("SchedulerError", "database is down")
    extender(filter=lambda arguments: {"NodeNames": arguments["NodeNames"]})
    api.pods.wait_condition("one", "Ready")


def test_an_extender_chooses_among_preemption_candidates(api, scheduler, extender):
    key = "NodeNameToMetaVictims"
    entry = extender(preempt=lambda arguments: {key: {"hollow-1": arguments[key]["hollow-1"]}})
    main = container(ports=[{"containerPort": 80, "hostPort": 80}])
    api.priorityclasses.create({"metadata": {"name": "medium"}, "value": 1})
    for number, level in enumerate(["", "medium", ""]):
        api.start(pod(f"old-{number}", main, nodeName=f"hollow-{number}", priorityClassName=level))
    scheduler(extenders=[entry | {"nodeCacheCapable": True}])
    api.start(pod("new", main, schedulerName="second", priorityClassName="system-cluster-critical"))
    eventually(lambda: api.pods.names() == ["new", "old-0", "old-2"])


@pytest.mark.parametrize("server_name", ["server", "impostor"])
def test_an_extender_over_mutual_tls(api, scheduler, server_name):
    clients = set()

    def keep(request, _):
        clients.add(request.connection.getpeercert()["subject"][0][0])
        return {"NodeNames": ["hollow-2"]}

    with Servers() as servers:
        tls = {"caData": servers.ca_bundle, "certFile": servers.cert, "keyFile": servers.key}
        entry = {
            "urlPrefix": f"https://127.0.0.1:{servers.https(keep, name=server_name)}",
            "filterVerb": "filter",
            "nodeCacheCapable": True,
            "enableHTTPS": True,
            "tlsConfig": tls | {"serverName": "server"},
            "httpTimeout": "60s",
        }
        scheduler(extenders=[entry])
        api.pods.create(pod("one", schedulerName="second"))
        if server_name == "server":
            assert nodes_of([api.pods.wait_condition("one", "Ready")]) == ["hollow-2"]
            assert clients == {("commonName", "local")}
        else:
            assert "certificate" in wait_event(api, "one", "FailedScheduling")["message"]
            assert not clients


@pytest.fixture
def own_lab(monkeypatch):
    """Makes `lab` mean a second one, of one machine."""
    monkeypatch.setenv("KIJABI_LAB", f"s{os.getpid()}")
    try:
        lab.control("up", "--workers", "0")
        yield
    finally:
        lab.control("destroy")


def test_a_machine_reads_scheduler_yaml(own_lab):
    config = {
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "profiles": [
            {"schedulerName": "default-scheduler", "plugins": {"filter": {"disabled": [{"name": "*"}]}}}
        ],
    }
    lab.control("halt", lab.MASTER)
    (lab.data(lab.MASTER) / "scheduler.yaml").write_text(json.dumps(config))
    lab.control("start", lab.MASTER)

    def kubectl(*arguments):
        return lab.control("exec", lab.MASTER, "kubectl", *arguments)

    eventually(lambda: kubectl("run", "one", "--image=none", "--overrides", json.dumps({"spec": NOWHERE})))
    eventually(lambda: kubectl("get", "pod/one", "--output=jsonpath={.spec.nodeName}") == lab.MASTER)
