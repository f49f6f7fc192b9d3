"""From a claim to a prepared device and back: controller, scheduler and node together."""

import pytest

from harness import condition, container, eventually, lab, pod
from harness.dra import Plugin, claim_spec, selecting, slice_spec
from harness.objects import named

NODE = lab.WORKERS[1]


@pytest.fixture
def plugin(api):
    """A driver and a class, both named after the namespace, with a small and a large device on NODE."""
    name = api.namespace
    plugin = Plugin(name, NODE)
    try:
        eventually(lambda: plugin.registered)
        sizes = {"small": "4Gi", "large": "16Gi"}
        devices = [{"name": key, "capacity": {"memory": {"value": size}}} for key, size in sizes.items()]
        api.resourceslices.create(named(name, spec=slice_spec(name, NODE, *devices)))
        api.deviceclasses.create(named(name, spec=selecting(f"device.driver == '{name}'")))
        yield plugin
        api.pods.delete_collection()
        eventually(lambda: not plugin.prepared, "all claims to be unprepared")
    finally:
        plugin.server.stop(None).wait()


def user(name, *script, nodeName=None, **source):
    main = container(*script, resources={"claims": [{"name": "gpu"}]})
    return pod(
        name, main, resourceClaims=[{"name": "gpu", **source}], restartPolicy="Never", nodeName=nodeName
    )


def wait_for_event(api, text):
    eventually(lambda: any(text in event["message"] for event in api.events.list()), text)


def test_a_selector_that_fails_on_one_node_is_an_error_until_that_device_goes(api, plugin):
    name = api.namespace
    api.resourceslices.create(named(f"{name}-odd", spec=slice_spec(name, lab.WORKERS[0], {"name": "odd"})))
    large = selecting(f"device.capacity['{name}'].memory.isGreaterThan(quantity('8Gi'))")
    api.resourceclaims.create(named("large", spec=claim_spec(name, **large)))
    # The scheduler has seen that slice once it allocates the device.
    odd = selecting(f"!('memory' in device.capacity['{name}'])")
    api.resourceclaims.create(named("odd", spec=claim_spec(name, **odd)))
    api.pods.create(user("probe", resourceClaimName="odd"))
    api.pods.wait("probe", lambda it: it["spec"].get("nodeName"))
    api.pods.delete("probe", gracePeriodSeconds=0)
    api.resourceclaims.wait("odd", lambda it: "allocation" not in it["status"])
    api.pods.create(user("p", resourceClaimName="large"))
    waiting = api.pods.wait("p", lambda it: condition(it, "PodScheduled")["reason"] == "SchedulerError")
    assert condition(waiting, "PodScheduled")["message"] == (
        f'running "DynamicResources" filter plugin: claim {name}/large: selector #0 '
        f"on device {name}/{lab.WORKERS[0]}/odd: CEL runtime error: no such key: memory"
    )
    api.resourceslices.delete(f"{name}-odd")
    assert api.pods.wait_condition("p", "Ready")["spec"]["nodeName"] == NODE


def test_pods_take_turns_on_the_only_matching_device(api, plugin):
    api.pods.create(user("first", resourceClaimTemplateName="large"))
    wait_for_event(api, 'resource claim template "large"')
    large = selecting(f"device.capacity['{api.namespace}'].memory.isGreaterThan(quantity('8Gi'))")
    api.resourceclaimtemplates.create(named("large", spec={"spec": claim_spec(api.namespace, **large)}))
    first = api.pods.wait_condition("first", "Ready")
    name = first["status"]["resourceClaimStatuses"][0]["resourceClaimName"]
    [result] = api.resourceclaims.get(name)["status"]["allocation"]["devices"]["results"]
    assert (first["spec"]["nodeName"], result["device"], plugin.prepared) == (NODE, "large", {name})

    api.pods.create(user("second", "true", resourceClaimTemplateName="large"))
    api.pods.wait(
        "second", lambda it: "cannot allocate all claims" in condition(it, "PodScheduled")["message"]
    )
    api.pods.delete("first", gracePeriodSeconds=0)
    api.pods.wait("second", lambda it: it["status"]["phase"] == "Succeeded")
    eventually(lambda: not api.resourceclaims.list() and not plugin.prepared)


def test_a_shared_claim_is_released_by_its_last_pod(api, plugin, kubectl):
    for name in "ab":
        api.pods.create(user(name, resourceClaimName="shared"))
    api.resourceclaims.create(named("shared", spec=claim_spec(api.namespace)))
    assert {api.pods.wait_condition(name, "Ready")["spec"]["nodeName"] for name in "ab"} == {NODE}
    assert "allocated,reserved" in kubectl("get resourceclaims")
    api.pods.delete("a")
    api.resourceclaims.wait("shared", lambda it: [c["name"] for c in it["status"]["reservedFor"]] == ["b"])
    api.pods.wait_gone("a")
    assert plugin.prepared == {"shared"}
    api.pods.delete("b")
    api.resourceclaims.wait("shared", lambda it: not it["status"] and "finalizers" not in it["metadata"])


def test_no_container_starts_without_its_devices(api, plugin):
    plugin.error = "out of order"
    for name, node in [("broken", None), ("unallocated", NODE)]:
        api.resourceclaims.create(named(name, spec=claim_spec(api.namespace)))
        api.pods.create(user(name, resourceClaimName=name, nodeName=node))
    wait_for_event(api, "NodePrepareResources failed for ResourceClaim broken: out of order")
    wait_for_event(api, "is not allowed to use ResourceClaim unallocated")
    assert {item["status"]["phase"] for item in api.pods.list()} == {"Pending"}


def test_a_tainted_device_evicts_the_pod_that_does_not_tolerate_it(api, plugin):
    for name, seconds in [("stays", None), ("goes", 1)]:
        tolerations = [
            {"key": "hot", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}
        ]
        api.resourceclaims.create(named(name, spec=claim_spec(api.namespace, tolerations=tolerations)))
        api.start(user(name, resourceClaimName=name))
    taints = [{"key": "hot", "effect": "NoExecute"}]
    patch = [{"op": "add", "path": f"/spec/devices/{index}/taints", "value": taints} for index in (0, 1)]
    api.resourceslices.patch(api.namespace, patch, "json")
    api.pods.wait_gone("goes")
    wait_for_event(api, "Marking for deletion")
    assert "deletionTimestamp" not in api.pods.get("stays")["metadata"]


def wait_unschedulable(api, name, text="cannot allocate all claims"):
    api.pods.wait(name, lambda it: text in condition(it, "PodScheduled")["message"])


def results(claim):
    return claim["status"]["allocation"]["devices"]["results"]


def test_a_rule_is_tried_out_and_then_evicts(api, plugin):
    rules, name = api.devicetaintrules, api.namespace
    api.resourceclaimtemplates.create(named("any", spec={"spec": claim_spec(name)}))
    api.start(user("first", resourceClaimTemplateName="any"))
    rules.create(
        named(name, spec={"deviceSelector": {"driver": name}, "taint": {"key": "hot", "effect": "None"}})
    )
    forecast = condition(rules.wait_condition(name, "EvictionInProgress", "False"), "EvictionInProgress")
    assert "2 published devices selected. 1 allocated device selected. 1 pod would" in forecast["message"]
    assert "deletionTimestamp" not in api.pods.get("first")["metadata"]

    rules.patch(name, {"spec": {"taint": {"effect": "NoExecute"}}})
    api.pods.wait_gone("first")
    api.pods.create(user("second", resourceClaimTemplateName="any"))
    wait_unschedulable(api, "second")
    done = "1 pod evicted since starting the controller."
    rules.wait(name, lambda it: condition(it, "EvictionInProgress")["message"] == done)
    rules.delete(name)
    api.pods.wait_condition("second", "Ready")


def test_an_extended_resource_from_a_class(api, plugin):
    resource = f"example.com/{api.namespace}"
    api.pods.create(pod("p", container(resources={"limits": {resource: 2}}), restartPolicy="Never"))
    wait_unschedulable(api, "p", f"Insufficient {resource}")
    api.deviceclasses.patch(api.namespace, {"spec": {"extendedResourceName": resource}})
    status = api.pods.wait_condition("p", "Ready")["status"]["extendedResourceClaimStatus"]
    mapping = {"containerName": "main", "resourceName": resource, "requestName": "container-0-request-0"}
    assert (status["requestMappings"], plugin.prepared) == ([mapping], {status["resourceClaimName"]})
    assert len(results(api.resourceclaims.get(status["resourceClaimName"]))) == 2
    api.exec("p", "kill 1", check=False)
    eventually(lambda: not api.resourceclaims.list() and not plugin.prepared)


def test_claims_share_a_device_by_its_capacity(api, plugin):
    patch = [{"op": "add", "path": "/spec/devices/1/allowMultipleAllocations", "value": True}]
    api.resourceslices.patch(api.namespace, patch, "json")
    share = {"capacity": {"requests": {"memory": "8Gi"}}, **selecting("device.allowMultipleAllocations")}
    api.resourceclaimtemplates.create(named("half", spec={"spec": claim_spec(api.namespace, **share)}))
    for name in "ab":
        api.start(user(name, resourceClaimTemplateName="half"))
    [a], [b] = map(results, api.resourceclaims.list())
    assert (
        a["consumedCapacity"] == b["consumedCapacity"] == {"memory": "8Gi"} and a["shareID"] != b["shareID"]
    )
    api.pods.create(user("c", resourceClaimTemplateName="half"))
    wait_unschedulable(api, "c")
    api.pods.delete("a")
    api.pods.wait_condition("c", "Ready")


def report(api, claim, type):
    """Gives the device that the pod waits for a condition, and returns the claim's uid."""
    api.resourceclaims.wait(claim, lambda it: results(it) and "devices" not in it["status"])
    waiting = api.pods.wait("p", lambda it: it["status"]["nominatedNodeName"] == NODE)
    assert "nodeName" not in waiting["spec"]
    holds = {"type": type, "status": "True", "reason": type, "lastTransitionTime": "2026-01-01T00:00:00Z"}
    status = {"driver": api.namespace, "pool": NODE, "device": "far", "conditions": [holds]}
    return api.resourceclaims.patch(f"{claim}/status", {"status": {"devices": [status]}})["metadata"]["uid"]


def test_a_pod_is_bound_when_its_device_is_attached(api, plugin):
    device = {"name": "far", "bindingConditions": ["Attached"], "bindingFailureConditions": ["Broken"]}
    api.resourceslices.patch(api.namespace, {"spec": {"devices": [device]}})
    api.resourceclaims.create(named("c", spec=claim_spec(api.namespace)))
    api.pods.create(user("p", resourceClaimName="c"))
    assert report(api, "c", "Broken") == report(api, "c", "Attached")
    api.pods.wait_condition("p", "Ready")
    wait_for_event(api, "waiting for binding conditions")
    wait_for_event(api, "device binding failed: claim=c, reason=Broken")


def test_the_claim_of_an_extended_resource_is_replaced_if_its_device_fails(api, plugin):
    device = {"name": "far", "bindingConditions": ["Attached"], "bindingFailureConditions": ["Broken"]}
    api.resourceslices.patch(api.namespace, {"spec": {"devices": [device]}})
    limits = {f"deviceclass.resource.kubernetes.io/{api.namespace}": 1}
    api.pods.create(pod("p", container(resources={"limits": limits})))
    [name] = eventually(api.resourceclaims.names)
    assert report(api, name, "Broken") != report(api, name, "Attached")
    api.pods.wait_condition("p", "Ready")
    assert plugin.prepared == {name}
