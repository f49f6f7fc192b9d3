"""The checks that every kind's "API operations" test has in common."""

import copy
import uuid

from .wait import eventually


def check_lifecycle(resource, *bodies, status=None):
    """Checks discovery and every verb of a resource with two or more objects.

    A single body is created twice under generated names. `status` is written through the status
    subresource by patch and by update.
    """
    api, run = resource.api, uuid.uuid4().hex[:8]
    selector = {"labelSelector": f"lifecycle={run}"}
    _check_discovery(resource, status is not None)
    names = []
    for body in map(copy.deepcopy, bodies if len(bodies) > 1 else bodies * 2):
        metadata = body.setdefault("metadata", {})
        metadata.setdefault("name", f"lifecycle-{run}-{len(names)}")
        metadata.setdefault("labels", {})["lifecycle"] = run
        made = resource.create(body)["metadata"]
        assert resource.get(made["name"])["metadata"]["uid"] == made["uid"]
        names.append(made["name"])
    everywhere = api.within(None).resource(resource.plural, resource.api_version)
    assert resource.names(**selector) == everywhere.names(**selector) == sorted(names)

    name, before = names[0], resource.get("", **selector)["metadata"]["resourceVersion"]
    watches = [scope.watch(resourceVersion=before, **selector) for scope in (resource, everywhere)]
    patched = resource.patch(name, {"metadata": {"annotations": {"step": "patched"}}})["metadata"]
    assert patched["annotations"]["step"] == "patched"
    assert int(patched["resourceVersion"]) > int(before)
    resource.update(name, lambda body: body["metadata"]["annotations"].update(step="updated"))
    for watch in watches:
        steps = ((kind, body["metadata"].get("annotations", {}).get("step")) for kind, body in watch)
        assert ("MODIFIED", "patched") in steps
        assert ("MODIFIED", "updated") in steps

    if status is not None:
        assert contains(resource.patch(f"{name}/status", {"status": status})["status"], status)
        updated = resource.update(f"{names[1]}/status", lambda b: b.setdefault("status", {}).update(status))
        assert contains(updated["status"], status)

    resource.delete(name)
    assert ("DELETED", name) in ((kind, body["metadata"]["name"]) for kind, body in watches[0])
    assert resource.names(**selector) == sorted(names[1:])
    resource.delete_collection(**selector)
    eventually(lambda: not resource.list(**selector), f"the deletion of all {resource.plural}")


def _check_discovery(resource, with_status):
    api = resource.api
    group, _, version = resource.api_version.rpartition("/")
    if group:
        listed = {entry["name"]: entry for entry in api.get("/apis")["groups"]}[group]
        for document in (listed, api.get(f"/apis/{group}")):
            assert version in [entry["version"] for entry in document["versions"]]
    document = api.get(f"/{'apis' if group else 'api'}/{resource.api_version}")
    served = [entry["name"] for entry in document["resources"]]
    assert resource.plural in served
    assert not with_status or f"{resource.plural}/status" in served


def contains(actual, expected):
    """Whether `actual` has all fields and list items of `expected`, at any depth."""
    if isinstance(expected, dict):
        return all(key in actual and contains(actual[key], value) for key, value in expected.items())
    if isinstance(expected, list):
        return all(any(contains(item, value) for item in actual) for value in expected)
    return actual == expected
