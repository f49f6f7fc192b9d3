"""API operations on the kinds that SIG Node owns."""

import pytest

from harness import ApiError, conformance, container, eventually, pod
from harness.lifecycle import check_lifecycle
from harness.workloads import wait_event


@conformance(
    "ConfigMap should run through a ConfigMap lifecycle",
    "ConfigMap should update ConfigMap successfully",
    "Secrets should patch a secret",
)
@pytest.mark.parametrize("kind", ["configmaps", "secrets"])
def test_data_is_patched_and_updated(api, kind):
    objects, selector = api.resource(kind), f"test={api.namespace}"
    check_lifecycle(objects, {"data": {"key": "b25l"}})
    objects.create({"metadata": {"name": "data"}, "data": {"key": "b25l"}})
    patch = {"metadata": {"labels": {"test": api.namespace}}, "data": {"key": "dHdv"}}
    objects.patch("data", patch, "strategic")
    [found] = api.within(None).resource(kind).list(labelSelector=selector)
    assert found["data"] == {"key": "dHdv"}
    objects.update("data", lambda body: body.update(data={"other": "c2l4"}))
    assert objects.get("data")["data"] == {"other": "c2l4"}
    objects.delete_collection(labelSelector=selector)
    assert "data" not in objects.names()


@conformance("fail to create ConfigMap with empty key", "fail to create secret due to empty secret key")
@pytest.mark.parametrize("kind", ["configmaps", "secrets"])
def test_empty_key_is_invalid(api, kind):
    with pytest.raises(ApiError, match=r"422 .*data\[\]"):
        api.resource(kind).create({"metadata": {"name": "data"}, "data": {"": "b25l"}})


@conformance("lease API should be available")
def test_leases(api):
    moment = "1970-01-01T00:00:02.000000Z"
    spec = {"holderIdentity": "a", "leaseDurationSeconds": 30, "leaseTransitions": 0}
    spec |= {"acquireTime": moment, "renewTime": moment}
    api.leases.create({"metadata": {"name": "lock"}, "spec": spec})
    assert api.leases.get("lock")["spec"] == spec
    api.leases.update("lock", lambda body: body["spec"].update(holderIdentity="b"))
    api.leases.patch("lock", {"spec": {"leaseTransitions": 2}}, "strategic")
    assert api.leases.get("lock")["spec"] == spec | {"holderIdentity": "b", "leaseTransitions": 2}
    check_lifecycle(api.leases, {"spec": spec})
    assert api.leases.names() == ["lock"]
    api.leases.delete("lock")
    with pytest.raises(ApiError, match=": 404"):
        api.leases.get("lock")


@conformance(
    "should delete a collection of pod templates",
    "should replace a pod template",
    "should run the lifecycle of PodTemplates",
)
def test_pod_templates(api):
    check_lifecycle(api.podtemplates, *[{"template": {"spec": {"containers": [container()]}}}] * 3)


@conformance("should support RuntimeClasses API operations")
def test_runtime_classes(api):
    check_lifecycle(api.runtimeclasses, {"handler": "runc"})


@conformance("requesting a deleted RuntimeClass", "requesting a non-existent RuntimeClass")
def test_missing_runtime_class_is_forbidden(api):
    api.runtimeclasses.create({"metadata": {"name": api.namespace}, "handler": "runc"})
    api.runtimeclasses.delete(api.namespace)
    api.runtimeclasses.wait_gone(api.namespace)
    for name in (api.namespace, "never-created"):
        with pytest.raises(ApiError, match="403 .*RuntimeClass .* not found"):
            api.pods.create(pod("p", runtimeClassName=name))


@conformance("a RuntimeClass and initialize its Overhead", "a RuntimeClass without PodOverhead")
@pytest.mark.parametrize("overhead", [None, {"cpu": "10m", "memory": "1Mi"}])
def test_runtime_class_sets_overhead(api, overhead):
    fields = {"overhead": {"podFixed": overhead}} if overhead else {}
    api.runtimeclasses.create({"metadata": {"name": api.namespace}, "handler": "unknown", **fields})
    api.pods.create(pod("p", runtimeClassName=api.namespace))
    assert api.pods.wait_condition("p", "PodScheduled")["spec"].get("overhead") == overhead


def test_handler_of_a_runtime_class_reaches_the_runtime(api):
    api.runtimeclasses.create({"metadata": {"name": api.namespace}, "handler": "not-installed"})
    eventually(lambda: api.pods.create(pod("p", runtimeClassName=api.namespace)))
    message = wait_event(api, "p", "FailedCreatePodSandBox")["message"]
    assert 'no runtime for "not-installed" is configured' in message
    assert api.pods.get("p")["status"]["phase"] == "Pending"


@conformance("should reject invalid sysctls")
def test_invalid_sysctls(api):
    names = ["foo-", "kernel.shmmax", "safe-and-unsafe", "bar.."]
    with pytest.raises(ApiError) as error:
        api.pods.create(pod("p", securityContext={"sysctls": [{"name": n, "value": "1"} for n in names]}))
    assert [name for name in names if f'Invalid value: "{name}"' in error.value.message] == ["foo-", "bar.."]
