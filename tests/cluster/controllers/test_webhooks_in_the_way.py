"""Deletions and rollouts beside webhooks that are dead or change too much. No node runs."""

import base64
import json
import time

import pytest

from harness import crds, eventually
from harness.objects import UNSCHEDULED, named
from harness.ports import free_port
from harness.servers import Servers
from harness.workloads import owners, wait_event, workload


@pytest.fixture(scope="module")
def servers():
    with Servers() as servers:
        yield servers


@pytest.fixture(scope="module")
def admin(servers):
    api = servers.apiserver()
    flags = [f"--kubeconfig={api.kubeconfig}", f"--root-ca-file={api.ca}", "--secure-port=0"]
    servers.spawn("kijabi", "--log=error", "controller-manager", *flags)
    return api


@pytest.fixture
def api(admin):
    return admin.new_namespace()


def dead():
    return {"url": f"https://127.0.0.1:{free_port()}/"}


def configuration(api, operation, resource, client):
    hook = {
        "name": "hook.example.com",
        "clientConfig": client,
        "rules": [dict(operations=[operation], apiGroups=["*"], apiVersions=["*"], resources=[resource])],
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": api.namespace}},
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
    }
    return named(api.namespace, webhooks=[hook])


def create_with_secret(resource, name):
    uid = resource.create(named(name))["metadata"]["uid"]
    reference = {"apiVersion": resource.api_version, "kind": resource.kind, "name": name, "uid": uid}
    resource.api.secrets.create({"metadata": {"name": name, "ownerReferences": [reference]}})


def wait_for_collector(resource):
    """It has seen the resource's objects once it has acted on a later one."""
    resource.create(named("later"))
    resource.delete("later", propagationPolicy="Foreground")
    resource.wait_gone("later")


def break_conversion(api, boats):
    """Adds a storage version that nothing can be converted to."""
    spec = crds.definition(api, v2=crds.ANYTHING, v1=crds.ANYTHING)["spec"]
    webhook = {"conversionReviewVersions": ["v1"], "clientConfig": dead()}
    spec["conversion"] = {"strategy": "Webhook", "webhook": webhook}
    api.customresourcedefinitions.patch(crds.name_of(boats), {"spec": spec})
    path = boats.path().replace("/v1/", "/v2/")
    eventually(lambda: api.request("GET", path, check=False).status_code == 500)


def test_a_definition_goes_with_its_objects_past_admission(api):
    [boats] = crds.install(api, crds.definition(api))
    create_with_secret(boats, "boat")
    wait_for_collector(boats)
    api.validatingwebhookconfigurations.create(configuration(api, "DELETE", "boats", dead()))
    assert api.request("DELETE", boats.path(), check=False).status_code == 500
    api.customresourcedefinitions.delete(crds.name_of(boats))
    api.customresourcedefinitions.wait_gone(crds.name_of(boats))
    api.secrets.wait_gone("boat")
    crds.install(api, crds.definition(api))
    assert boats.names() == []


def test_an_object_that_outlives_its_definition_keeps_its_dependents(api):
    [boats] = crds.install(api, crds.definition(api))
    create_with_secret(boats, "boat")
    wait_for_collector(boats)
    break_conversion(api, boats)
    api.customresourcedefinitions.delete(crds.name_of(boats))
    api.customresourcedefinitions.patch(crds.name_of(boats), {"metadata": {"finalizers": None}})
    for kind in "Car", "Boat":
        wait_for_collector(*crds.install(api, crds.definition(api, kind)))
    assert boats.names() == api.secrets.names() == ["boat"]


def test_orphaning_does_not_wait_for_a_kind_that_cannot_be_converted(api):
    [boats] = crds.install(api, crds.definition(api))
    boats.create(named("boat"))
    wait_for_collector(boats)
    break_conversion(api, boats)
    wait_for_collector(*crds.install(api, crds.definition(api, "Car")))
    create_with_secret(api.configmaps, "owner")
    api.configmaps.delete("owner", propagationPolicy="Orphan")
    eventually(lambda: "owner" not in api.configmaps.names(), timeout=45)
    assert not owners(api.secrets.get("owner"))


def test_a_quota_frees_usage_beside_a_kind_that_cannot_be_converted(api):
    [boats] = crds.install(api, crds.definition(api))
    hard = {"secrets": "1", f"count/{crds.name_of(boats)}": "9"}
    api.resourcequotas.create(named("quota", spec={"hard": hard}))
    api.resourcequotas.wait("quota", lambda it: len(it["status"]["used"]) == 2)
    spec = crds.definition(api, v1=crds.ANYTHING, v2=crds.ANYTHING)["spec"]
    webhook = {"conversionReviewVersions": ["v1"], "clientConfig": dead()}
    spec["conversion"] = {"strategy": "Webhook", "webhook": webhook}
    api.customresourcedefinitions.patch(crds.name_of(boats), {"spec": spec})
    wait_for_collector(*crds.install(api, crds.definition(api, "Car")))
    boats.create(named("boat"))
    # With a full wait for the boats in each count, a round takes 20 s.
    deadline = time.monotonic() + 100
    for _ in range(8):
        eventually(lambda: api.request("POST", api.secrets.path(), json=named("one"), check=False).ok)
        api.secrets.delete("one")
    assert time.monotonic() < deadline


def mutate(servers, api, operation, resource, path, value):
    """Registers a webhook that sets a field to `value(request)`."""

    def answer(_, review):
        patch = json.dumps([{"op": "add", "path": path, "value": value(review["request"])}])
        response = {"uid": review["request"]["uid"], "allowed": True, "patchType": "JSONPatch"}
        return review | {"response": response | {"patch": base64.b64encode(patch.encode()).decode()}}

    client = {"url": f"https://127.0.0.1:{servers.https(answer)}/", "caBundle": servers.ca_bundle}
    api.mutatingwebhookconfigurations.create(configuration(api, operation, resource, client))


def test_a_stamped_slice_is_written_once_for_each_change(servers, api):
    mutate(servers, api, "UPDATE", "endpointslices", "/metadata/labels/stamp", lambda it: it["uid"])
    api.services.create(named("web", spec={"selector": {"app": "web"}, "ports": [{"port": 80}]}))
    [name] = eventually(api.endpointslices.names)
    for step in "abc":
        api.services.patch("web", {"metadata": {"labels": {"step": step}}})
        api.endpointslices.wait(name, lambda it: it["metadata"]["labels"]["step"] == step)
        wait_for_collector(api.configmaps)
    assert api.endpointslices.get(name)["metadata"]["generation"] == 4


@pytest.mark.parametrize("plural, field", [("endpoints", "labels"), ("replicasets", "annotations")])
def test_a_stamp_over_a_copied_value_is_not_undone_in_a_loop(servers, api, plural, field):
    calls = []
    mutate(
        servers, api, "UPDATE", plural, f"/metadata/{field}/stamp", lambda it: calls.append(it) or it["uid"]
    )
    api.services.create(named("web", spec={"selector": {"app": "other"}, "ports": [{"port": 80}]}))
    api.deployments.create(workload("web", UNSCHEDULED))
    copies = getattr(api, plural)
    [name] = eventually(copies.names)
    for source in api.services, api.deployments:
        source.patch("web", {"metadata": {field: {"stamp": "own"}}})
    copies.wait(name, lambda it: "stamp" in it["metadata"][field])
    for _ in range(10):
        wait_for_collector(api.configmaps)
    # A write of the set's status may cause one more.
    assert len(calls) <= 5


def test_a_rewritten_template_does_not_flood_the_cluster_with_sets(servers, api):
    mutate(
        servers, api, "CREATE", "replicasets", "/spec/template/spec/containers/0/image", lambda _: "mirror"
    )
    api.deployments.create(workload("web", UNSCHEDULED))
    wait_event(api, "web", "ReplicaSetChanged")
    assert len(api.replicasets.names()) < 10


def test_a_refused_claim_is_not_retried_for_each_other_one(servers, api):
    claims, calls = api.persistentvolumeclaims, []
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}

    def answer(_, review):
        request = review["request"]
        calls.append(request["name"])
        return review | {"response": {"uid": request["uid"], "allowed": request["name"] != "held"}}

    client = {"url": f"https://127.0.0.1:{servers.https(answer)}/", "caBundle": servers.ca_bundle}
    api.validatingwebhookconfigurations.create(configuration(api, "UPDATE", "persistentvolumeclaims", client))
    for name in "held", *(f"other-{it}" for it in range(30)):
        claims.create(named(name, spec=spec | {"storageClassName": ""}))
        claims.delete(name)
        eventually(lambda: claims.names() == ["held"])
    assert 0 < calls.count("held") < 25
