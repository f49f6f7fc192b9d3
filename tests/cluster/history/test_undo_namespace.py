"""What `kijabi undo -n NAME --to TIME` must keep, what it must delete, and what it must name."""

import json

import pytest

from harness import eventually
from harness.commands import follow, has, says
from harness.objects import named
from harness.storage import claim
from harness.workloads import wait_pods, wait_status, workload

from .scene import Scene
from .test_undo_actions import APPLY, RBAC, listed, typed
from .test_undo_contract import LONG, owned, uid
from .test_undo_incidents import rewind
from .test_undo_volumes import static_volume

RETENTION = "persistentVolumeClaimRetentionPolicy"
SETTINGS = {"envFrom": [{"configMapRef": {"name": "web", "optional": True}}]}


def database(replicas=1, pod=None, service="db", **retention):
    spec = {"volumeClaimTemplates": [claim("data")], "serviceName": service, RETENTION: retention}
    return workload("db", pod, replicas=replicas, podManagementPolicy="Parallel", **spec)


@pytest.mark.parametrize("accident", ["deleted", "deleted, by name", "replaced", "edited"])
def test_no_write_of_a_stateful_set_costs_a_claim(hollow, sh, accident):
    sets = hollow.statefulsets
    sets.create(database(whenScaled="Delete"))
    undo = rewind(hollow) + " --wait 0" + " sts/db" * ("name" in accident)
    sets.patch("db", {"spec": {"replicas": 2, RETENTION: {"whenScaled": "Retain"}}})
    hollow.pods.wait("db-1")
    hollow.pods.patch("db-1", {"metadata": {"finalizers": ["example.com/slow"]}})
    if accident == "edited":
        sh("kubectl scale sts/db --replicas=1")
    else:
        sh("kubectl delete sts/db --cascade=orphan")
    if accident == "replaced":
        sets.create(database(2, service="other"))
    has(sh(undo), "could delete")
    sh(undo)
    spec = sets.get("db")["spec"]
    expected = (2, "Delete") if accident == "replaced" else (1, "Retain")
    assert (spec["replicas"], spec[RETENTION]["whenScaled"]) == expected and spec["serviceName"] == "db"
    assert "ownerReferences" not in hollow.persistentvolumeclaims.get("data-db-1")["metadata"]


def test_keys_stay_and_are_named(hollow, sh):
    scene = Scene(hollow, sh).make("serviceaccounts", "operator")
    sh(f"kubectl create rolebinding it --clusterrole=edit --serviceaccount={hollow.namespace}:operator")
    secrets = hollow.as_user(sh("kubectl create token operator").strip()).secrets
    eventually(lambda: secrets.create(named("tls", data={"a": "b2xk"})))
    undo = rewind(hollow)
    secrets.patch("tls", {"data": {"a": "bmV3"}})
    secrets.create(named("sealing"))
    scene.make("secrets", "password").make("secrets", "unused").make("serviceaccounts", "ci")
    token = {"name": "token", "annotations": {"kubernetes.io/service-account.name": "ci"}}
    hollow.secrets.create({"metadata": token, "type": "kubernetes.io/service-account-token"})
    hollow.statefulsets.create(
        database(pod={"volumes": [{"name": "a", "secret": {"secretName": "password"}}]})
    )
    hollow.persistentvolumeclaims.wait("data-db-0")
    for _ in range(2):
        text = has(sh.incomplete(undo), "password is new", "sealing is new", "tls stays", "token is new")
        assert hollow.secrets.names() == ["password", "sealing", "tls", "token"]
    assert hollow.serviceaccounts.get("ci") and not hollow.statefulsets.names()
    assert secrets.get("tls")["data"] == {"a": "bmV3"}
    follow(sh, text, "kijabi undo secret/tls")
    assert secrets.get("tls")["data"] == {"a": "b2xk"}


@LONG
def test_a_failed_write_holds_back_only_what_its_object_names(hollow, sh):
    scene = Scene(hollow, sh).deploy(replicas=0)
    scene.webhook("missing")
    hooks, undo = hollow.mutatingwebhookconfigurations, rewind(hollow)
    scene.kubectl("create cm used --from-literal=a=b").kubectl("set env deploy/web --from=cm/used")
    scene.make("configmaps", "unused").policy()
    (hook,) = hooks.get(hollow.namespace)["webhooks"]
    hook["rules"][0] |= {"apiGroups": ["apps"], "operations": ["UPDATE"], "resources": ["deployments"]}
    hooks.patch(hollow.namespace, {"webhooks": [hook]})
    eventually(lambda: sh.fails("kubectl label deploy/web a=b --dry-run=server"))
    has(sh.fails(f"{undo} --wait 0"), "configmap/used waits for deployment/web")
    assert hollow.configmaps.names() == ["kube-root-ca.crt", "used"] and not hollow.networkpolicies.names()


@LONG
@pytest.mark.parametrize("kind", ["ClusterIP", "NodePort"])
def test_a_renamed_service_returns_under_a_full_quota_and_on_its_port(hollow, sh, kind):
    ports = hollow.services.create(named("old", spec={"type": kind, "ports": [{"port": 80}]}))["spec"][
        "ports"
    ]
    sh(f"kubectl create quota few --hard=services={1 if kind == 'ClusterIP' else 9}")
    undo = rewind(hollow)
    hollow.services.delete("old")
    eventually(lambda: hollow.services.create(named("new", spec={"type": kind, "ports": ports})))
    assert "cannot get back node port" not in sh(undo)
    assert hollow.services.names() == ["old"] and hollow.services.get("old")["spec"]["ports"] == ports


@LONG
def test_what_stays_keeps_its_configuration_but_no_namesake(hollow, sh):
    undo = rewind(hollow)
    scene = Scene(hollow, sh).make("configmaps").deploy(SETTINGS)
    hollow.persistentvolumeclaims.create(owned(claim("data"), hollow.deployments.get("web")))
    hollow.statefulsets.create(database(whenDeleted="Delete"))
    scene.make("networkpolicies", "db", spec={"podSelector": {}})
    sh("kubectl create rolebinding db --clusterrole=admin --user=eve")
    has(sh.incomplete(undo), "incomplete", "deployment/web is new", "configmap/web is new")
    assert hollow.configmaps.get("web") and hollow.statefulsets.get("db")
    assert hollow.networkpolicies.names() == hollow.rolebindings.names() == []


@LONG
def test_replicas_go_back_with_a_new_autoscaler(hollow, sh):
    scene = Scene(hollow, sh).deploy(replicas=2).ready(2)
    undo = rewind(hollow)
    scene.kubectl("autoscale deploy/web --min=1 --max=1").ready(1)
    sh(undo)
    assert hollow.deployments.get("web")["status"]["readyReplicas"] == 2


@LONG
@pytest.mark.parametrize("existed", [True, False])
def test_a_pod_with_values_of_a_deleted_config_map_is_named(hollow, sh, existed):
    scene = Scene(hollow, sh).make("configmaps", "web" if existed else "other").deploy(SETTINGS).ready()
    undo = rewind(hollow)
    sh(APPLY, listed([typed("v1", "ConfigMap", named("web", data={"a": "bad"}))]))
    scene.kubectl("delete pods --all")
    wait_pods(hollow, "web", 1)
    if existed:
        hollow.configmaps.delete("web")
    for _ in range(2):
        text = has(sh.incomplete(undo), "still runs with the undone values")
    follow(sh, text, "kubectl delete pod/")
    sh(undo)


@LONG
def test_what_the_same_action_deleted_outside_is_named(hollow, sh):
    both = listed(
        [typed("v1", "ConfigMap", named("web")), typed(RBAC, "ClusterRole", named(hollow.namespace))]
    )
    sh(APPLY, both)
    undo = rewind(hollow)
    sh("kubectl delete -f -", both)
    follow(sh, sh.incomplete(undo), "kijabi undo clusterrole/")
    has(sh(undo), "nothing differs")


@LONG
def test_why_offers_a_time_before_the_quota_that_refuses_a_pod(hollow, sh):
    Scene(hollow, sh).deploy().ready().kubectl("create quota none --hard=pods=0")
    hollow.resourcequotas.wait("none", lambda it: it["status"].get("used"))
    sh("kubectl delete pods --all")
    follow(sh, says(sh, "deploy/web", "exceeded quota", "kijabi undo -n"), "kijabi undo -n")
    assert not hollow.resourcequotas.names()


@LONG
@pytest.mark.parametrize("volumes", [[], [{"name": "a", "emptyDir": {}}]], ids=["plain", "emptyDir"])
def test_a_pod_that_blocks_its_stateful_set_is_deleted_unless_it_has_data(hollow, sh, volumes):
    hollow.statefulsets.create(workload("db", {"volumes": volumes}, replicas=2))
    wait_status(hollow.statefulsets, "db", readyReplicas=2)
    undo, first = rewind(hollow), uid(hollow.pods, "db-0")
    sh("kubectl set resources sts/db --requests=cpu=999")
    hollow.pods.wait_condition("db-1", "PodScheduled", "False")
    if volumes:
        has(sh.incomplete(f"{undo} --wait 5s"), "kubectl delete pod/db-1")
    else:
        has(sh(undo), "- pod/db-1: to be deleted")
    assert uid(hollow.pods, "db-0") == first


def mounted(name):
    return {"volumes": [{"name": "a", "persistentVolumeClaim": {"claimName": name}}]}


def test_a_claim_that_was_deleted_in_use_returns_on_its_volume(hollow, sh):
    claims = hollow.persistentvolumeclaims
    static_volume(hollow, "Delete")
    claims.create(claim("data", storageClassName=hollow.namespace))
    hollow.deployments.create(workload("web", mounted("data")))
    wait_status(hollow.deployments, "web", readyReplicas=1)
    undo, volume = rewind(hollow), claims.get("data")["spec"]["volumeName"]
    sh("kubectl delete pvc/data --wait=false")
    sh(undo)
    assert claims.get("data")["spec"]["volumeName"] == volume
    assert "deletionTimestamp" not in claims.get("data")["metadata"]


@LONG
def test_a_restored_autoscaler_costs_no_volume(hollow, sh):
    for suffix in "-a", "-b":
        static_volume(hollow, "Delete", suffix)
    made = database(whenScaled="Delete")
    made["spec"]["volumeClaimTemplates"] = [claim("data", storageClassName=hollow.namespace)]
    hollow.statefulsets.create(made)
    sh("kubectl autoscale sts/db --min=1 --max=1")
    undo = rewind(hollow)
    hollow.horizontalpodautoscalers.patch("db", {"spec": {"minReplicas": 2, "maxReplicas": 2}})
    wait_status(hollow.statefulsets, "db", readyReplicas=2)
    volume = hollow.persistentvolumeclaims.get("data-db-1")["spec"]["volumeName"]
    sh(f"{undo} --wait 0")
    assert hollow.persistentvolumes.get(volume)["spec"]["persistentVolumeReclaimPolicy"] == "Retain"


@LONG
def test_the_printed_deletion_spares_a_namesake_and_what_was_adopted(hollow, sh):
    group = f"{hollow.namespace}.example.com"
    version = {
        "name": "v1",
        "served": True,
        "storage": True,
        "schema": {"openAPIV3Schema": {"type": "object"}},
    }
    names = {"plural": "limitranges", "kind": "LimitRange"}
    spec = {"group": group, "scope": "Namespaced", "names": names, "versions": [version]}
    hollow.customresourcedefinitions.create(named(f"limitranges.{group}", spec=spec))
    hollow.customresourcedefinitions.wait_condition(f"limitranges.{group}", "Established", "True")
    Scene(hollow, sh).make("limitranges").make("secrets")
    undo = rewind(hollow)
    new = json.loads(
        sh("kubectl create -o json -f -", json.dumps(typed(f"{group}/v1", "LimitRange", named("web"))))
    )
    hollow.secrets.patch("web", owned(named("web"), new))
    follow(sh, sh.incomplete(undo), "kubectl delete ")
    assert hollow.limitranges.get("web") and "ownerReferences" not in hollow.secrets.get("web")["metadata"]


@LONG
def test_why_offers_a_time_before_a_whole_command_on_the_chosen_cluster(hollow, sh):
    Scene(hollow, sh).deploy().ready()
    broken = hollow.deployments.get("web")
    broken["metadata"] = {"name": "web"}
    broken["spec"]["template"]["spec"]["nodeSelector"] = {"no": "where"}
    sh(APPLY, listed([typed("v1", "ConfigMap", named("first")), broken]))
    context = "--context " + sh("kubectl config current-context").strip()
    text = says(sh, f"deploy/web {context}", "whole namespace")
    follow(sh, text.partition("whole namespace")[2], "kijabi undo -n")
    assert "first" not in hollow.configmaps.names()


@LONG
def test_edits_of_pods_endpoints_and_immutable_objects_go_back(hollow, sh):
    scene = Scene(hollow, sh).deploy().ready().make("configmaps", data={"a": "good"})
    subsets = [{"addresses": [{"ip": "192.0.2.1"}], "ports": [{"port": 80, "protocol": "TCP"}]}]
    scene.make("services", spec={"ports": [{"port": 80}]}).make("endpoints", subsets=subsets)
    undo, (pod,) = rewind(hollow), hollow.pods.names()
    sh("kubectl label pods --all a=b")
    hollow.configmaps.patch("web", {"immutable": True, "data": {"a": "bad"}})
    hollow.services.patch("web", {"spec": {"selector": {"no": "pod"}}})
    hollow.endpoints.wait("web", lambda it: not it.get("subsets"))
    sh(undo)
    assert "a" not in hollow.pods.get(pod)["metadata"]["labels"]
    assert hollow.configmaps.get("web")["data"] == {"a": "good"}
    assert hollow.endpoints.get("web")["subsets"] == subsets
