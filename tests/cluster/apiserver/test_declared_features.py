"""What depends on a node's declared features and size, and the pages `/flagz` and `/statusz`."""

import json
import subprocess

import pytest
import yaml

from harness import condition, container, pod
from harness.api import Api, ApiError
from harness.servers import Servers

POD_LEVEL = "InPlacePodLevelResourcesVerticalScaling"
INIT = "InPlacePodVerticalScalingInitContainers"
RESTART_ALL = "RestartAllContainersOnContainerExits"


@pytest.fixture(scope="module")
def server():
    with Servers() as servers:
        yield servers.apiserver("--disable-admission-plugins=ServiceAccount", "--request-timeout=77s")


def cpu(amount):
    return {"requests": {"cpu": amount}}


def refusal(api, name, spec):
    with pytest.raises(ApiError) as refused:
        api.pods.patch(f"{name}/resize", {"spec": spec}, "strategic")
    return refused.value


def test_a_resize_needs_the_features_of_its_node(server):
    server.nodes.create({"metadata": {"name": "old"}, "status": {"capacity": {"cpu": "4"}}})
    first = container(name="first", resources=cpu("1"))
    server.pods.create(pod("p", nodeName="old", resources=cpu("2"), initContainers=[first]))
    change = {"resources": cpu("3"), "initContainers": [{"name": "first", "resources": cpu("2")}]}
    for declared, missing in [([], f"{POD_LEVEL}, {INIT}"), ([POD_LEVEL], INIT)]:
        server.nodes.patch("old/status", {"status": {"declaredFeatures": declared}})
        error = refusal(server, "p", change)
        assert error.code == 403 and f"requires features {missing} which" in error.message
    server.nodes.patch("old/status", {"status": {"declaredFeatures": [POD_LEVEL, INIT]}})
    assert server.pods.patch("p/resize", {"spec": change}, "strategic")["metadata"]["generation"] == 2


def test_a_resize_must_fit_an_empty_linux_node(server):
    def asking(amount, **more):
        return {"containers": [{"name": "main", "resources": cpu(amount), **more}]}

    server.pods.create(pod("q", container(resources=cpu("1")), nodeName="small"))
    assert 'node "small" not found' in refusal(server, "q", asking("2")).message
    server.nodes.create({"metadata": {"name": "small"}, "status": {"capacity": {"cpu": "2"}}})
    error = refusal(server, "q", asking("2001m"))
    assert error.status["details"]["causes"] == [{"reason": "NodeCapacity"}]
    assert error.message.endswith("cpu, requested: 2001, allocatable: 2000")
    server.pods.patch("q/resize", {"spec": asking("2")}, "strategic")
    policy = [{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]
    assert refusal(server, "q", asking("2", resizePolicy=policy)).code == 422
    server.nodes.patch("small", {"metadata": {"labels": {"kubernetes.io/os": "windows"}}})
    assert refusal(server, "q", asking("1")).status["details"]["causes"] == [
        {"reason": "UnsupportedPlatform"}
    ]


@pytest.mark.parametrize("features", [["a"], ["A/"], ["A-b"], ["A", "A"], ["B", "A"], ["A" * 254]])
def test_declared_features_are_sorted_names(server, features):
    with pytest.raises(ApiError, match=r"422 .*status\.declaredFeatures"):
        server.nodes.create({"metadata": {"name": "n"}, "status": {"declaredFeatures": features}})


def test_a_pod_waits_for_a_node_with_its_features(servers):
    cluster = servers.spawn("kijabi", "test-cluster", stdout=subprocess.PIPE)
    servers.callback(cluster.communicate)
    servers.callback(cluster.terminate)
    api = Api(servers.file("admin.conf", json.loads(cluster.stdout.readline())))
    rule = {"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [1]}}
    main = container(restartPolicy="Never", restartPolicyRules=[rule])
    api.start(pod("simulated", main))
    status = {"capacity": {"pods": "1"}}
    api.nodes.create({"metadata": {"name": "old", "labels": {"age": "old"}}, "status": status})
    api.pods.create(pod("p", main, nodeSelector={"age": "old"}, tolerations=[{"operator": "Exists"}]))
    api.pods.wait("p", lambda p: "match Pod's required features" in condition(p, "PodScheduled")["message"])
    api.nodes.patch("old/status", {"status": {"declaredFeatures": [RESTART_ALL]}})
    api.pods.wait("p", lambda p: p["spec"]["nodeName"] == "old")


def test_flagz_and_statusz(server):
    def page(kind, media="application/json"):
        accept = f"{media};g=config.k8s.io;v=v1beta1;as={kind}"
        return yaml.safe_load(server.request("GET", f"/{kind.lower()}", headers={"Accept": accept}).text)

    flags = page("Flagz")["flags"]
    assert (flags["request-timeout"], flags["etcd-prefix"]) == ("77s", "/registry")
    assert page("Flagz", "application/yaml") == page("Flagz")
    assert "\nrequest-timeout=77s\n" in server.request("GET", "/flagz").text
    status = page("Statusz")
    assert "v" + status["binaryVersion"] == server.get("/version")["gitVersion"]
    assert all(server.request("GET", path).text for path in status["paths"])
    assert server.request("GET", "/statusz", False, headers={"Accept": "application/json"}).status_code == 406
