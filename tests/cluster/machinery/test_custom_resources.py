"""CustomResourceDefinitions: life cycle, defaulting, conversion, field selectors."""

import pytest

from harness import conformance, crds, eventually
from harness.crds import ANYTHING, STRING, fields
from harness.lifecycle import check_lifecycle
from harness.objects import named, rejected


def step(watch):
    type, item = next(watch)
    return type, item["metadata"]["name"]


@conformance(
    "creating/deleting custom resource definition objects works",
    "listing custom resource definition objects works",
    "should include custom resource definition resources in discovery documents",
)
def test_lifecycle(api):
    [kept] = crds.install(api, crds.definition(api, "Kept"))
    others = [crds.definition(api, f"lower-case-{index}", scope="Cluster") for index in range(10)]
    check_lifecycle(api.customresourcedefinitions, *others)
    path = f"/apis/{kept.api_version}"
    eventually(lambda: [entry["name"] for entry in api.get(path)["resources"]] == ["kepts"])
    api.customresourcedefinitions.delete(crds.name_of(kept))
    eventually(lambda: api.request("GET", path, check=False).status_code == 404)


@conformance("getting/updating/patching custom resource definition status sub-resource works")
def test_status_takes_conditions_without_a_type(api):
    [boats] = crds.install(api, crds.definition(api))
    definitions, status = api.customresourcedefinitions, f"{crds.name_of(boats)}/status"
    assert definitions.get(status)["spec"] == definitions.get(crds.name_of(boats))["spec"]

    def assert_has(written, message):
        for crd in (written, definitions.get(status)):
            expected = {"type": "", "status": "", "lastTransitionTime": None, "message": message}
            assert expected in crd["status"]["conditions"]

    assert_has(definitions.update(status, lambda c: c["status"]["conditions"].append({"message": "a"})), "a")
    patch = [{"op": "add", "path": "/status/conditions", "value": [{"message": "b"}]}]
    assert_has(definitions.patch(status, patch, "json"), "b")


@conformance("watch on custom resource definition objects")
def test_watch(api):
    boats, newer = crds.install(api, crds.definition(api, scope="Cluster", v1beta1=ANYTHING, v1=ANYTHING))
    version = boats.create(named("first"))["metadata"]["resourceVersion"]
    boats.delete("first")
    assert step(newer.watch(resourceVersion=version)) == ("DELETED", "first")
    watches = {name: boats.watch(fieldSelector=f"metadata.name={name}") for name in "ab"}
    for name, watch in watches.items():
        made = boats.create(named(name, tons=2**63 - 1))
        assert made["tons"] == 2**63 - 1
        assert next(watch) == ("ADDED", made)
        changed = boats.patch(name, [{"op": "add", "path": "/masts", "value": 2}], "json")
        assert next(watch) == ("MODIFIED", changed)
        boats.delete(name)
        assert step(watch) == ("DELETED", name)


@conformance("custom resource defaulting for requests and from storage works")
def test_defaults_apply_on_write_and_on_read(api):
    [boats] = crds.install(api, crds.definition(api, v1=ANYTHING | fields(hull=STRING, sail=STRING)))

    def default_only(field, value):
        properties = {"hull": STRING, "sail": STRING, field: STRING | {"default": value}}
        path = "/spec/versions/0/schema/openAPIV3Schema/properties"
        patch = [{"op": "replace", "path": path, "value": properties}]
        api.customresourcedefinitions.patch(crds.name_of(boats), patch, "json")

    assert "hull" not in boats.create(named("old"))
    default_only("hull", "oak")
    boats.wait("old", lambda boat: boat["hull"] == "oak")
    assert boats.create(named("new"))["hull"] == "oak"
    default_only("sail", "red")
    assert boats.wait("new", lambda boat: boat["sail"] == "red")["hull"] == "oak"
    assert "hull" not in boats.get("old")


def convert(request):
    """v1 has `berth: pier/slot`, v2 has the two parts."""
    for item in request["objects"]:
        if item["metadata"]["name"] == "bad":
            return {"result": {"status": "Failure", "message": "no way"}}
        assert item["apiVersion"] != request["desiredAPIVersion"]
        item["apiVersion"] = request["desiredAPIVersion"]
        if "berth" in item:
            item["pier"], item["slot"] = item.pop("berth").split("/")
        else:
            item["berth"] = f"{item.pop('pier')}/{item.pop('slot')}"
    return {"convertedObjects": request["objects"], "result": {"status": "Success"}}


@pytest.fixture
def versions(api, route):
    crd = crds.definition(api, v1=fields(berth=STRING), v2=fields(pier=STRING, slot=STRING))
    for version in crd["spec"]["versions"]:
        properties = version["schema"]["openAPIV3Schema"]["properties"]
        version["selectableFields"] = [{"jsonPath": f".{name}"} for name in properties]
    webhook = {"clientConfig": route(convert), "conversionReviewVersions": ["v1", "v1beta1"]}
    crd["spec"]["conversion"] = {"strategy": "Webhook", "webhook": webhook}
    yield crds.install(api, crd)
    api.customresourcedefinitions.delete(crd["metadata"]["name"])
    api.customresourcedefinitions.wait_gone(crd["metadata"]["name"])


@conformance("convert from CR v1 to CR v2", "convert a non homogeneous list of CRs")
def test_conversion(versions):
    v1, v2 = versions
    v1.create(named("a", berth="north/1"))
    converted = v2.get("a")
    assert (converted["apiVersion"], converted["pier"], converted["slot"]) == (v2.api_version, "north", "1")
    assert "berth" not in converted
    crds.store_as(v2)
    v1.create(named("b", berth="south/2"))
    assert [boat["pier"] for boat in v2.list()] == ["north", "south"]
    assert [boat["berth"] for boat in v1.list()] == ["north/1", "south/2"]
    watch = v1.watch()
    assert [next(watch)[1]["berth"] for _ in "ab"] == ["north/1", "south/2"]
    assert v1.api.customresourcedefinitions.get(crds.name_of(v1))["status"]["storedVersions"] == ["v1", "v2"]


def test_updates_and_their_events_are_converted(versions):
    v1, v2 = versions
    v1.create(named("a", berth="south/1"))
    assert v2.update("a", lambda it: it.update(slot="9"))["metadata"]["generation"] == 2
    assert (before := v1.get("a"))["berth"] == "south/9"
    for berth in ("north/2", "north/3", "south/4"):
        v1.patch("a", {"berth": berth})
    watch = v2.watch(fieldSelector="pier=north", resourceVersion=before["metadata"]["resourceVersion"])
    for expected, (type, boat) in zip([("ADDED", "2"), ("MODIFIED", "3"), ("DELETED", "3")], watch):
        assert (type, boat["slot"]) == expected


def test_a_failed_conversion_affects_only_other_versions(versions):
    v1, v2 = versions
    v1.create(named("bad", berth="north/1"))
    for name in ("bad", ""):
        with rejected(500, f"conversion webhook for {v1.api_version}, Kind=Boat failed: no way"):
            v2.get(name)
    with rejected(500, f"conversion webhook for {v2.api_version}, Kind=Boat failed: no way"):
        v2.create(named("bad", pier="north", slot="1"))
    assert v1.list()[0]["berth"] == "north/1"


@conformance("MUST list and watch custom resources matching the field selector")
def test_field_selectors_in_each_version(versions):
    v1, v2 = versions
    cases = [(v2, "pier=north", "ab"), (v2, "pier=north,slot=1", "a"), (v1, "berth=north/1", "a")]
    watches = [(resource.watch(fieldSelector=selector), names) for resource, selector, names in cases]
    for name, pier, slot in [("a", "north", "1"), ("b", "north", "2"), ("c", "south", "1")]:
        v2.create(named(name, pier=pier, slot=slot))
    streaming = {"sendInitialEvents": "true", "resourceVersionMatch": "NotOlderThan"}
    for resource, selector, names in cases:
        assert resource.names(fieldSelector=selector) == list(names)
        informer = resource.watch(fieldSelector=selector, allowWatchBookmarks="true", **streaming)
        assert [step(informer) for _ in names] == [("ADDED", name) for name in names]
        type, end = next(informer)
        assert (type, end["apiVersion"]) == ("BOOKMARK", resource.api_version)
        assert end["metadata"]["annotations"]["k8s.io/initial-events-end"] == "true"
    v2.delete("", {"kind": "DeleteOptions", "apiVersion": "v1"}, fieldSelector="pier=north,slot=1")
    v2.update("b", lambda boat: boat.update(pier="south"))
    assert v2.names() == v2.names(fieldSelector="pier=south") == ["b", "c"]
    for watch, names in watches:
        expected = [(type, name) for type in ("ADDED", "DELETED") for name in names]
        assert [step(watch) for _ in expected] == expected
    with rejected(400, "field label not supported: berth"):
        v2.list(fieldSelector="berth=x")


def test_a_list_has_the_rows_of_its_single_objects(api):
    """A list decodes only what the columns show, and keeps that for the next list."""
    paths = [
        ".spec.size",
        ".spec.mode",
        ".spec.pruned",
        '.status.conditions[?(@.type=="Ready")].status',
        ".metadata.labels.a",
    ]
    columns = [{"name": f"C{n}", "type": "string", "jsonPath": path} for n, path in enumerate(paths)]
    rest = {"status": ANYTHING, "bulk": STRING}
    v1 = fields(spec=fields(size=STRING, mode=STRING, pruned=STRING), **rest)
    v2 = fields(spec=fields(size=STRING, mode=STRING | {"default": "b"}), **rest)
    definition = crds.definition(api, v1=v1, v2=v2)
    for version in definition["spec"]["versions"]:
        version["additionalPrinterColumns"] = columns
    [boats, converted] = crds.install(api, definition)
    status = {"conditions": [{"type": "Old", "status": "True"}, {"type": "Ready", "status": "False"}]}
    body = {"spec": {"size": "3", "pruned": "p"}, "status": status, "bulk": "x" * 10_000}
    boats.create({"metadata": {"name": "full", "labels": {"a": "l"}}, **body})
    boats.create(named("empty"))

    def rows(path):
        accept = {"Accept": "application/json;as=Table;v=v1;g=meta.k8s.io"}
        return api.request("GET", path, headers=accept).json()["rows"]

    def cells(resource):
        listed = rows(resource.path())
        assert listed == rows(resource.path("empty")) + rows(resource.path("full"))
        return listed[1]["cells"][1:]

    assert cells(boats) == cells(boats) == ["3", None, "p", "False", "l"]
    assert cells(converted) == ["3", None, None, "False", "l"]

    def change(crd):
        stored = crd["spec"]["versions"][0]
        stored["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["mode"]["default"] = "a"
        stored["additionalPrinterColumns"] = [columns[1], columns[0] | {"jsonPath": ".bulk"}]

    api.customresourcedefinitions.update(crds.name_of(boats), change)
    eventually(lambda: cells(boats) == ["a", body["bulk"]])
