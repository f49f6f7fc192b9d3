"""The node's HTTPS server as Prometheus and metrics-server use it."""

import re

import pytest

from harness import container, eventually, lab, pod
from harness.network import head
from harness.pods import container_status

NODE = lab.WORKERS[0]
PATHS = {
    "metrics": ["/metrics", "/metrics/resource", "/metrics/cadvisor", "/metrics/probes"],
    "stats": ["/stats/summary"],
    "pods": ["/pods", "/runningpods/"],
    "proxy": ["/pods", "/runningpods/", "/configz", "/healthz"],
}


def scrape(client, path):
    return client.session.get(f"https://{lab.ADDRESSES[NODE]}:10250{path}", timeout=60)


@pytest.mark.parametrize("token", [None, "forged"])
def test_unknown_clients_are_unauthorized(admin, token):
    assert scrape(admin.as_user(token), "/metrics").status_code == 401


def test_head_has_no_body_over_http2():
    assert head(f"https://{lab.ADDRESSES[NODE]}:10250/metrics") == 401


@pytest.mark.parametrize("subresource", PATHS)
def test_service_account_gets_what_rbac_grants(api, kubectl, subresource):
    name = api.namespace
    rule = {
        "apiGroups": [""],
        "resources": [f"nodes/{subresource}"],
        "resourceNames": [NODE],
        "verbs": ["get"],
    }
    api.clusterroles.create({"metadata": {"name": name}, "rules": [rule]})
    api.clusterrolebindings.create(
        {
            "metadata": {"name": name},
            "roleRef": {"kind": "ClusterRole", "name": name},
            "subjects": [{"kind": "ServiceAccount", "name": "default", "namespace": name}],
        }
    )
    client = api.as_user(kubectl("create token default").strip())
    eventually(lambda: scrape(client, PATHS[subresource][0]).ok)
    for path in sum(PATHS.values(), ["/exec/default/p/c?command=id&output=1"]):
        assert scrape(client, path).status_code == (200 if path in PATHS[subresource] else 403), path


def test_usage_of_a_pod_is_reported(api, kubectl):
    def get(path):
        return api.request("GET", api.nodes.path(f"{NODE}/proxy/{path}"))

    def working_set():
        pods = {entry["podRef"]["uid"]: entry for entry in get("stats/summary").json()["pods"]}
        return pods[uid]["containers"][0]["memory"]["workingSetBytes"]

    ballast = container("dd if=/dev/zero of=/dev/shm/ballast bs=1M count=20; sleep 3600")
    uid = api.start(pod("p", ballast, nodeName=NODE))["metadata"]["uid"]
    eventually(lambda: 20 << 20 <= working_set() < 40 << 20)
    for path in ("metrics/resource", "metrics/cadvisor"):
        assert f'namespace="{api.namespace}"' in get(path).text
    assert f'kubelet_node_name{{node="{NODE}"}} 1' in get("metrics").text
    assert uid in [item["metadata"]["uid"] for item in get("pods").json()["items"]]
    assert get("configz").json()["kubeletconfig"]["podPidsLimit"] > 0
    eventually(lambda: int(kubectl("top pod p --no-headers").split()[2].removesuffix("Mi")) >= 20)
    assert NODE in kubectl("top nodes")


def test_running_pods_are_listed_with_their_running_containers(api):
    def listed():
        found = api.nodes.get(f"{NODE}/proxy/runningpods/")
        assert (found["kind"], found["apiVersion"]) == ("PodList", "v1")
        own = [it for it in found["items"] if it["metadata"]["namespace"] == api.namespace]
        return {it["metadata"]["uid"]: [one["name"] for one in it["spec"]["containers"]] for it in own}

    api.run(pod("done", container("true"), nodeName=NODE))
    uid = api.start(pod("p", initContainers=[container("true", "init")], nodeName=NODE))["metadata"]["uid"]
    eventually(lambda: listed() == {uid: ["main"]})


def test_each_ended_run_is_counted_once(node, solo):
    def counts():
        text = solo.request("GET", solo.nodes.path("solo/proxy/metrics")).text
        return dict(re.findall(r"^kubelet_terminated_containers_total{(.*)} (\d+)$", text, re.MULTILINE))

    solo.pods.create(pod("p", container("exit 7"), initContainers=[container("true", "init")]))

    def is_backing_off(found):
        status = container_status(found)
        return status["restartCount"] and status["state"]["waiting"]["reason"] == "CrashLoopBackOff"

    solo.pods.wait("p", is_backing_off)

    def is_counted():
        runs = container_status(solo.pods.get("p"))["restartCount"] + 1
        return counts() == {
            'container_type="container",exit_code="7",reason="Error"': str(runs),
            'container_type="init_container",exit_code="0",reason="Completed"': "1",
        }

    eventually(is_counted)
