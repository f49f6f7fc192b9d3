"""`kijabi why` along a path, back in time, and for all objects at once."""

import base64
import json
import os
import time

import pytest
import requests

from harness import eventually, pod
from harness.commands import Shell, editor, follow, has, moment, says
from harness.servers import cpu_seconds
from harness.workloads import NOWHERE, wait_pods

from .scene import Scene


def causes(sh, flags=""):
    return {
        it["text"]: [name.split()[0] for name in it["affects"]]
        for it in sh.json(f"kijabi why {flags}")["causes"]
    }


def test_a_healthy_cluster_gets_no_complaint(hollow, sh):
    eventually(lambda: sh.json("kijabi why -A")["healthy"])
    scene = Scene(hollow, sh).serve().ingress().budget(minAvailable=1).cron(suspend=True)
    scene.deploy(name="idle", replicas=0).kubectl("expose deploy/idle")
    says(sh, "-A", "the cluster shows no fault\n")
    assert sh.json("kijabi why -A")["healthy"] is None and not causes(sh, "-A")
    says(
        editor(hollow, sh, "viewer", "view"),
        "",
        "shows no fault",
        "cronjob/web",
        "not examined in full",
        "ingress/web",
    )
    has(sh.fails("kijabi why -n nowhere"), "found no namespace/nowhere")


@pytest.mark.long
@pytest.mark.parametrize(
    ("accident", "cause", "change"),
    [
        (
            "set selector svc/web app=wbe",
            "app=wbe matches no",
            "service/web, on which it depends, was changed",
        ),
        ("delete svc/web", "does not exist", "service/web, on which it depends, was deleted"),
        (
            "scale deploy/web --replicas=0",
            "is scaled to 0",
            "deployment/web, on which it depends, was changed",
        ),
        ("delete deploy/web", "has no endpoints", "deployment/web, on which it depends, was deleted"),
        ("create -f -", "no rule opens", "networkpolicy/gate, on which it depends, was created"),
    ],
)
def test_an_ingress_names_the_change_behind_it_and_the_advice_helps(hollow, sh, accident, cause, change):
    alice = editor(hollow, sh, "alice")
    Scene(hollow, sh).serve().ingress().kubectl("label ingress/web harmless=yes")
    before = moment(hollow)
    policy = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: gate}"
    alice(f"kubectl {accident}", policy)
    text = says(sh, "ingress/web", cause, "showed no fault until", f"{change} by alice")
    assert "harmless" not in text and sh.json("kijabi why ingress/web")["healthyUntil"][:19] >= before[:19]
    assert len(causes(sh)) == 1
    follow(sh, text, "kubectl delete" if "created" in change else "kijabi undo")
    says(sh, "ingress/web", "leads to ready pods")


def test_the_end_of_health_is_dated(hollow, sh):
    Scene(hollow, sh).serve().kubectl("label deploy/web harmless=yes").kubectl("set selector svc/web app=wbe")
    assert "harmless" not in says(sh, "svc/web", "no fault until", "last changed by", "web → wbe")


def test_one_entry_for_each_cause(hollow, sh):
    scene, volumes = Scene(hollow, sh), [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
    scene.deploy(replicas=3, volumes=volumes).deploy(name="cart", volumes=volumes).expose().ingress()
    scene.deploy(name="search", replicas=2, **NOWHERE)
    wanted = [["deployment/cart", "deployment/web", "service/web", "ingress/web"], ["deployment/search"]]
    eventually(lambda: list(causes(sh).values()) == wanted)
    says(sh, f"ns/{hollow.namespace}", "has 2 faults", "claim data does not exist", "didn't match")


def test_a_lost_node_is_not_blamed_on_an_edit(hollow, sh):
    scene = (
        Scene(hollow, sh).make("nodes", "lost").deploy(nodeName="lost").deploy(name="cart", nodeName="lost")
    )
    scene.kubectl("label deploy/web harmless=yes")
    hollow.nodes.patch(
        "lost/status", {"status": {"conditions": [{"type": "Ready", "status": "False", "reason": "Off"}]}}
    )
    assert "undo" not in says(sh, "deploy/web", "its node lost is not ready")
    eventually(lambda: list(causes(sh).values()) == [["deployment/cart", "deployment/web"]])


@pytest.mark.long
def test_a_budget_and_a_webhook_with_advice_that_helps(hollow, sh):
    scene = Scene(hollow, sh).serve().budget(minAvailable=1)
    node = wait_pods(hollow, "web", 1)[0]["spec"]["nodeName"]
    scene.kubectl(f"cordon {node}")
    text = says(
        sh,
        f"node/{node}",
        f"a drain waits for pod {hollow.namespace}/",
        f"-n {hollow.namespace} --replicas=2",
    )
    follow(sh, says(sh, "pdb/web", "from being drained"), "kubectl scale")
    says(sh, "pdb/web", "allows evictions: 1")
    follow(sh, text, "kubectl uncordon")

    scene.webhook("missing").kubectl("scale deploy/web --replicas=3")
    text = follow(sh, says(sh, "deploy/web", "failed calling webhook"), "kijabi why")
    follow(sh, has(text, "service/missing", "does not exist"), "kubectl patch")
    scene.ready(3)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_many_pods(servers, tmp_path):
    """`-rP` prints the times. No controller runs: copies of one application go straight into the store."""
    count, store = int(os.environ.get("KIJABI_WHY_PODS", 10_000)), servers.store()
    api = servers.apiserver("--disable-admission-plugins=ServiceAccount", store=store).within("default")
    sh, spec = Shell(api.kubeconfig, tmp_path), {"selector": {"app": "shop-x"}, "clusterIP": "None"}
    Scene(api, sh).deploy(name="shop-x", replicas=100).make("services", "shop-x", spec=spec).expose("typo")
    counts = dict.fromkeys(["replicas", "readyReplicas", "updatedReplicas"], 100) | {"observedGeneration": 1}
    deployment, service = (
        api.deployments.patch("shop-x/status", {"status": counts}),
        api.services.get("shop-x"),
    )
    api.deployments.delete("shop-x")
    api.pods.create(pod("shop-x-pod", metadata={"labels": {"app": "shop-x"}}))
    status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
    model = api.pods.patch("shop-x-pod/status", {"status": status})

    def put(prefix, item, app, index=0):
        texts = {"key": f"/registry/{prefix}/default/{item['metadata']['name']}", "value": json.dumps(item)}
        texts = {
            key: it.replace("x-pod", f"x-{index}").replace("shop-x", f"shop-{app}")
            for key, it in texts.items()
        }
        return {"request_put": {key: base64.b64encode(it.encode()).decode() for key, it in texts.items()}}

    with requests.Session() as http:
        http.trust_env = False
        for app in range(count // 100):
            puts = [put("deployments", deployment, app), put("services/specs", service, app)]
            puts += [put("pods", model, app, index) for index in range(100)]
            http.post(f"{next(iter(store))}/v3/kv/txn", json={"success": puts}).raise_for_status()
    eventually(lambda: api.get("/api/v1/pods", limit=1)["metadata"]["remainingItemCount"] == count)
    for command, words in [("kijabi why -A", "has 1 fault"), ("kubectl get pods -A", "shop-0-99")]:
        began, own, server = time.monotonic(), sum(os.times()[2:4]), cpu_seconds(api.process.pid)
        has(sh(command), words)
        own, server = sum(os.times()[2:4]) - own, cpu_seconds(api.process.pid) - server
        print(
            f"{count} pods, {command}: {time.monotonic() - began:.1f} s; CPU {own:.1f} s, server {server:.1f} s"
        )
