"""Changing and deleting namespaces."""

from harness import condition, conformance, crds, pod
from harness.objects import UNSCHEDULED, named


@conformance("should patch a Namespace", "should apply an update to a Namespace")
def test_labels(api):
    api.namespaces.patch(api.namespace, {"metadata": {"labels": {"a": "patched"}}}, "strategic")
    api.namespaces.update(api.namespace, lambda it: it["metadata"]["labels"].update(b="updated"))
    labels = api.namespaces.get(api.namespace)["metadata"]["labels"]
    assert (labels["a"], labels["b"]) == ("patched", "updated")


@conformance("should apply changes to a namespace status")
def test_status(api):
    status = f"{api.namespace}/status"
    assert api.namespaces.get(status)["status"]["phase"] == "Active"
    first, second = ({"type": type, "status": "True", "message": type} for type in ("Patched", "Updated"))
    patch = {"metadata": {"annotations": {"by": "status"}}, "status": {"conditions": [first]}}
    assert api.namespaces.patch(status, patch)["metadata"]["annotations"] == {"by": "status"}
    updated = api.namespaces.update(status, lambda it: it["status"]["conditions"].append(second))
    assert [entry["message"] for entry in updated["status"]["conditions"]] == ["Patched", "Updated"]


@conformance("should apply a finalizer to a Namespace")
def test_finalize(api):
    for finalizers in (["kubernetes", "example.com/hold"], ["kubernetes"]):
        changed = api.namespaces.get(api.namespace) | {"spec": {"finalizers": finalizers}}
        api.namespaces.replace(f"{api.namespace}/finalize", changed)
        assert api.namespaces.get(api.namespace)["spec"]["finalizers"] == finalizers


@conformance(
    "all pods are removed when a namespace is deleted",
    "all services are removed when a namespace is deleted",
)
def test_deletion_leaves_nothing_for_a_namespace_of_the_same_name(api):
    api.start(pod("p"))
    api.services.create(named("s", spec={"selector": {"a": "b"}, "ports": [{"port": 80}]}))
    api.namespaces.delete(api.namespace)
    api.namespaces.wait_gone(api.namespace)
    api.namespaces.create(named(api.namespace))
    assert api.pods.names() == api.services.names() == []


@conformance("namespace deletion should delete pod first")
def test_pods_are_deleted_first(api):
    api.pods.create(pod("p", metadata={"finalizers": ["example.com/hold"]}, **UNSCHEDULED))
    api.configmaps.create(named("settings"))
    api.namespaces.delete(api.namespace)
    api.namespaces.wait(api.namespace, lambda it: condition(it, "NamespaceDeletionContentFailure"))
    assert "deletionTimestamp" in api.pods.get("p")["metadata"]
    assert "deletionTimestamp" not in api.configmaps.get("settings")["metadata"]
    api.pods.patch("p", {"metadata": {"finalizers": None}})
    api.namespaces.wait_gone(api.namespace)


def test_generated_name_is_in_the_name_label(api):
    labels = api.namespaces.get(api.namespace)["metadata"]["labels"]
    assert labels["kubernetes.io/metadata.name"] == api.namespace


def test_deletion_covers_kinds_outside_the_preferred_version(api):
    crds.install(api, crds.definition(api))
    [rafts] = crds.install(api, crds.definition(api, "Raft", v1alpha1=crds.ANYTHING))
    rafts.create(named("x"))
    api.namespaces.delete(api.namespace)
    api.namespaces.wait_gone(api.namespace)
    assert rafts.names() == []
