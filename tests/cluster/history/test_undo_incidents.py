"""`kijabi undo` of incidents that take several commands. KIJABI_ACCIDENTS is the number of seeds."""

import json
import os
import random
import shlex
import subprocess

import pytest

from harness import crds, eventually, pod
from harness.commands import editor, follow, has, moment, says
from harness.objects import named
from harness.storage import claim, mounting
from harness.workloads import wait_pods, wait_status, workload

from .scene import Scene
from .test_undo_actions import APPLY, SEEDS, application, cut_off, listed, state, typed
from .test_undo_contract import LONG, held, owned, uid
from .test_undo_volumes import POLICY, static_volume, volume_of


def rewind(api):
    """The command that leads back to now."""
    return f"kijabi undo -n {api.namespace} --to {moment(api)} -y"


@pytest.mark.parametrize("seed", [0, *(pytest.param(it, marks=LONG) for it in range(1, SEEDS))])
def test_a_namespace_goes_back_after_several_commands(hollow, sh, seed):
    api, chance = hollow, random.Random(seed)
    (boats,) = crds.install(api, crds.definition(api, f"Barge{seed}"))
    good, bad = (application(api, boats, release) for release in (1, 2))
    static_volume(api)
    sh(APPLY, listed(good))
    boats.patch("ark", {"metadata": {"finalizers": chance.choice([[], ["example.com/guard"]])}})
    api.secrets.create(owned(named("generated"), boats.get("ark")))
    api.start(pod("bare"))
    wait_status(api.deployments, "web", readyReplicas=2)
    wait_status(api.statefulsets, "db", readyReplicas=1)
    before, undo = state(api, boats), rewind(api)

    delete, apply = "kubectl delete --ignore-not-found --wait=false", APPLY + " --force-conflicts"
    commands = [
        (apply, chance.sample(bad, 4)),
        (apply, bad),
        (f"{delete} -f -", chance.sample(good, 4)),
        (f"{delete} pods --all", []),
        (f"{delete} all,pvc,secrets --all", []),
        ("kubectl replace --force -f -", [typed("apps/v1", "Deployment", workload("new") | named("web"))]),
        ("kubectl scale deploy,sts --all --replicas=0", []),
        ("kubectl rollout restart deploy", []),
        ("kubectl label cm,secrets,svc,pvc --all team=b", []),
        ("kubectl create quota none --hard=pods=0,services=0", []),
        ("kubectl run debug --image=busybox:1", []),
    ]
    end = [(f"{delete} ns {api.namespace}", [])] * (seed % 4 == 3)
    for command, manifests in chance.sample(commands, chance.randint(3, 5)) + end:
        # One may fail because of an earlier one.
        print(command, sh.run(command, listed(manifests)).stdout)
    cut_off(sh, f"{undo} --wait 0", chance.randint(1, 8))
    done = sh.run(undo)
    print(done.stdout, done.stderr)
    if done.returncode != 0:
        for line in has(done.stderr, "still runs with").splitlines():
            if "still runs with" in line:
                follow(sh, line, "kubectl delete")
        sh(undo)
    assert api.deployments.get("web")["status"]["readyReplicas"] == 2
    # A Service that the incident has created again keeps its new address.
    spec = api.services.get("web")["spec"]
    before["Service", "web"][0]["spec"] |= {key: spec[key] for key in ("clusterIP", "clusterIPs")}
    assert volume_of(api) == api.namespace and state(api, boats) == before
    eventually(lambda: len(api.pods.names()) == 4)
    assert api.pods.get("bare") and sh.json(undo)["items"] == []


def test_suggested_undo_is_reversible(hollow, sh):
    alice, scene = editor(hollow, sh, "alice"), Scene(hollow, sh).make("secrets", data={"a": "b2xk"}).serve()
    then = moment(hollow)
    scene.kubectl("set selector svc/web app=wbe").kubectl("scale deploy/web --replicas=0").policy()
    hollow.secrets.patch("web", {"data": {"a": "bmV3"}})
    hollow.persistentvolumeclaims.create(claim("data"))
    has(sh.incomplete(f"kijabi undo ns/{hollow.namespace} --to {then}"), "kijabi undo -n", "is scaled to 0")

    def now():
        replicas = hollow.deployments.get("web")["spec"]["replicas"]
        return replicas, hollow.secrets.get("web")["data"]["a"], hollow.networkpolicies.names()

    text = follow(alice, says(alice, "svc/web", "kijabi undo -n"), "kijabi undo -n")
    assert now() == (1, "b2xk", []) and hollow.persistentvolumeclaims.names() == ["data"]
    follow(alice, text, "kijabi undo -n")
    assert now() == (0, "bmV3", ["gate"])


def test_what_cannot_go_back_is_named_first(hollow, sh):
    (boats,) = crds.install(hollow, crds.definition(hollow))
    scene = Scene(hollow, sh).make("configmaps", "erased").make("configmaps").make("secrets")
    undo = rewind(hollow)
    scene.kubectl("label cm/erased cm/web secret/web a=b").make("secrets", "login")
    boats.create(named("new", spec={"secret": "login"}))
    sh("kijabi history cm/erased --erase -y")
    sh("kijabi trash --empty -y")
    has(sh.fails(f"kijabi undo -n {hollow.namespace} --to 1999-01-01 -y"), "too early")
    has(sh.fails("kijabi undo -n nowhere --to now -y"), "did not exist")
    has(sh.fails("kijabi undo --to now -y"), "needs an object or -n")
    text = sh.incomplete(undo)
    has(text, "configmap/erased cannot", "secret/web is gone", "boat/new is new", "configmap/web restored")
    assert hollow.configmaps.get("erased") and hollow.secrets.names() == ["login", "web"]


@pytest.mark.parametrize(
    ("field", "values", "code", "end"),
    [
        ("args", [["-w", it] for it in ("4", "400", "8")], 3, 2),
        ("ports", [[{"containerPort": it, "protocol": "TCP"}] for it in (80, 81, 82)], 3, 2),
        ("env", [[{"name": it} for it in names] for names in ("a", "ab", "abc", "ac")], 0, 3),
    ],
)
def test_only_lists_with_keys_are_merged(hollow, sh, field, values, code, end):
    Scene(hollow, sh).deploy({field: values[0]}, replicas=0)
    for value in values[1:3]:
        patch = [{"op": "add", "path": f"/spec/template/spec/containers/0/{field}", "value": value}]
        sh(f"kubectl patch deploy/web --type=json -p '{json.dumps(patch)}'")
    action = sh.json("kijabi history deploy/web --no-system")["items"][-2]["action"]
    assert sh.run(f"kijabi undo -y --action={action}").returncode == code
    assert hollow.deployments.get("web")["spec"]["template"]["spec"]["containers"][0][field] == values[end]


def test_a_pods_deletion_hides_no_edit_and_costs_no_installation(hollow, sh):
    scene = Scene(hollow, sh).make("configmaps").deploy().ready().kubectl("delete pods --all")
    has(sh.fails("kijabi undo -y"), "nothing to take back", "kijabi undo --action=")
    scene.kubectl("label cm/web a=b").kubectl("delete pods --all")
    has(sh("kijabi undo -y"), "configmap/web", "restored")
    assert hollow.deployments.get("web") and "labels" not in hollow.configmaps.get("web")["metadata"]


def test_a_volume_and_a_claim_that_are_deleted_while_in_use(hollow, sh):
    volume = static_volume(hollow, "Delete")
    hollow.persistentvolumeclaims.create(claim("data", storageClassName=hollow.namespace))
    bare = hollow.start(mounting("bare", {"data": "data"}))
    Scene(hollow, sh).deploy(volumes=bare["spec"]["volumes"][:1]).expose().ready()
    sh(f"kubectl delete pv/{volume} --wait=false")
    sh("kijabi undo -y")
    back = hollow.persistentvolumes.get(volume)
    assert "deletionTimestamp" not in back["metadata"] and back["spec"][POLICY] == "Retain"
    assert volume_of(hollow, "data") == volume

    sh("kubectl delete pvc,svc --all --wait=false")
    text = has(sh.fails(f"kijabi undo -y --kubeconfig {sh.kubeconfig}"), "service/web", "created")
    sh("sh -c " + shlex.quote(text.split("and go on: ")[1]), KUBECONFIG="/nowhere")
    assert volume_of(hollow, "data") == volume and wait_pods(hollow, "web", 1) and hollow.pods.get("bare")


@LONG
@pytest.mark.parametrize("body", [held(), named("db")], ids=["release", "creation"])
def test_a_dead_webhook_delays_only_what_it_guards(hollow, sh, body):
    (stores,) = crds.install(hollow, crds.definition(hollow, "Store"))
    hollow.secrets.create(owned(named("db"), stores.create(body)))
    other, hooks = hollow.new_namespace(), hollow.mutatingwebhookconfigurations
    other.configmaps.create(named("shop"))
    Scene(hollow, sh).webhook("missing")
    (hook,) = hooks.get(hollow.namespace)["webhooks"]
    hook["rules"][0] |= {"apiGroups": ["*"], "operations": ["CREATE", "UPDATE"], "resources": ["stores"]}
    hooks.patch(hollow.namespace, {"webhooks": [hook]})
    sh(f"kubectl delete ns {hollow.namespace} {other.namespace} --wait=false")
    other.namespaces.wait_gone(other.namespace)
    with subprocess.Popen(["kijabi", "undo", "-y"], env=sh.environment, stderr=subprocess.PIPE) as undo:
        assert any(b"Trying store/db again" in line for line in undo.stderr)
        assert other.configmaps.get("shop")
        hooks.delete(hollow.namespace)
    assert undo.returncode == 0
    assert hollow.secrets.get("db")["metadata"]["ownerReferences"][0]["uid"] == uid(stores)


def test_output_that_nobody_reads_stops_nothing(hollow, sh):
    Scene(hollow, sh).deploy().ready().kubectl("delete deploy/web")
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer) as pipe:
        for flag, code in [("--action=none", 1), ("-y", 0)]:
            command = ["kijabi", "undo", flag]
            assert subprocess.call(command, env=sh.environment, stdout=pipe, stderr=pipe) == code
    assert hollow.deployments.get("web")
