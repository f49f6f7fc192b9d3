"""What OpenAPI publishes of custom resources, and what kubectl makes of it."""

import json
import re

import pytest

from harness import Kubectl, Resource, conformance, crds, eventually
from harness.crds import ANYTHING, STRING, fields
from harness.objects import named

SAIL = fields(
    cut=STRING | {"description": "Shape of the sail.", "enum": ["Gaff", "Square"]},
    reefs={"type": "array", "items": STRING | {"pattern": "low|high"}},
) | {"required": ["cut"]}
RIG = fields(sails={"description": "All sails.", "type": "array", "items": SAIL}) | {
    "description": "The rig."
}
BOAT = fields(spec=RIG) | {"description": "A sailing boat."}
RAFT = fields(spec=fields(logs={"type": "object"})) | {"description": "A raft."}


def assert_published(*expected):
    """Waits until OpenAPI v2 has each (resource, schema); a schema of None must be absent."""

    def check():
        definitions = expected[0][0].api.get("/openapi/v2")["definitions"]
        for resource, schema in expected:
            group, version = resource.api_version.split("/")
            found = definitions.get(".".join([*reversed(group.split(".")), version, resource.kind]))
            if found:
                [kind] = found.pop("x-kubernetes-group-version-kind")
                assert kind == {"group": group, "version": version, "kind": resource.kind}
                for added in ("apiVersion", "kind", "metadata"):
                    found.get("properties", {}).pop(added, None)
            assert found == schema
        return True

    eventually(check)


def manifest(resource, **body):
    return json.dumps(named("x", apiVersion=resource.api_version, kind=resource.kind, **body))


def assert_accepted(kubectl, resource, **body):
    for verb in ("create", "apply"):
        kubectl(f"{verb} -f -", manifest(resource, **body))
        assert resource.get("x").keys() >= body.keys()
        resource.delete("x")


@conformance("CustomResourcePublishOpenAPI works for CRD with validation schema")
def test_kubectl_validates_and_explains(api, kubectl):
    [boats] = crds.install(api, crds.definition(api, f"Boat-{api.namespace}", v1=BOAT))
    assert_published((boats, BOAT))
    assert_accepted(kubectl, boats, spec={"sails": [{"cut": "Gaff"}]})
    for spec, error in [
        ({"sails": [{"cut": "Round"}]}, 'Unsupported value: "Round"'),
        ({"motor": True}, 'unknown field "spec.motor"'),
        ({"sails": [{}]}, "spec.sails[0].cut: Required value"),
    ]:
        for verb in ("create", "apply"):
            assert error in kubectl.run(f"{verb} -f -", manifest(boats, spec=spec)).stderr
    for path, pattern in {
        "": r"A sailing boat.*apiVersion\s+<string>\s+APIVersion defines.*spec\s+<Object>\s+The rig",
        ".metadata": r"Standard object's metadata.*creationTimestamp\s+<string>\s+CreationTimestamp is a timestamp",
        ".spec.sails": r"sails <\[\]Object>.*All sails.*Shape of the sail.*reefs\s+<\[\]string>",
    }.items():
        assert re.search(pattern, kubectl(f"explain {boats.plural}{path}"), re.S)
    assert 'field "motor" does not exist' in kubectl.run(f"explain {boats.plural}.spec.motor").stderr


def open_case(name, *values):
    return pytest.param(*values, marks=conformance(f"works for CRD {name}"), id=name)


NESTED = {"description": "Open below spec."}


@pytest.mark.parametrize(
    "schema, published, field, explained",
    [
        open_case(
            "without validation schema", ANYTHING, {"type": "object"}, "any", r"DESCRIPTION:\s+<empty>"
        ),
        open_case(
            "preserving unknown fields at the schema root",
            RAFT | ANYTHING,
            {"type": "object"},
            "any",
            r"KIND:\s+Boat",
        ),
        open_case(
            "preserving unknown fields in an embedded object",
            fields(spec=ANYTHING | fields(known=STRING)) | NESTED,
            fields(spec={"x-kubernetes-preserve-unknown-fields": True}) | NESTED,
            "spec",
            r"DESCRIPTION:\s+Open below spec",
        ),
    ],
)
def test_unknown_fields(api, kubectl, schema, published, field, explained):
    [boats] = crds.install(api, crds.definition(api, f"Boat-{api.namespace}", v1=schema))
    assert_published((boats, published))
    assert_accepted(kubectl, boats, **{field: {"nothing": None, "list": [{"a": "b"}]}})
    assert re.search(explained, kubectl(f"explain {boats.plural}"))


@conformance(
    "works for multiple CRDs of different groups",
    "works for multiple CRDs of same group and version but different kinds",
    "works for multiple CRDs of same group but different versions",
)
def test_several_definitions(api):
    boats = crds.install(api, crds.definition(api, v1=BOAT, v2=BOAT))
    rafts = crds.install(api, crds.definition(api, "Raft", v2=RAFT, v3=RAFT))
    rafts += crds.install(api, crds.definition(api, group=f"other-{api.namespace}.example.com", v1beta1=RAFT))
    remaining = [(raft, RAFT) for raft in rafts]
    assert_published(*[(boat, BOAT) for boat in boats], *remaining)
    api.customresourcedefinitions.delete(crds.name_of(boats[0]))
    assert_published(*[(boat, None) for boat in boats], *remaining)


@conformance(
    "updates the published spec when one version gets renamed",
    "removes definition from spec when one version gets changed to not be served",
)
def test_versions_come_and_go(api):
    v1, v2 = crds.install(api, crds.definition(api, v1=BOAT, v2=RAFT))
    v3 = Resource(api, v2.api_version.replace("/v2", "/v3"), v2.plural, v2.kind, True)
    definitions, name = api.customresourcedefinitions, crds.name_of(v1)
    assert_published((v1, BOAT), (v2, RAFT))
    cached = {"If-None-Match": api.request("GET", "/openapi/v2").headers["ETag"]}
    definitions.patch(name, [{"op": "replace", "path": "/spec/versions/1/name", "value": "v3"}], "json")
    assert_published((v1, BOAT), (v2, None), (v3, RAFT))
    assert api.request("GET", "/openapi/v2", headers=cached).status_code == 200
    definitions.update(name, lambda crd: crd["spec"]["versions"][1].update(served=False))
    assert_published((v1, BOAT), (v3, None))


def test_client_side_validation_accepts_embedded_resources_and_nulls(api):
    tender = fields(spec=STRING) | {"x-kubernetes-embedded-resource": True}
    schema = fields(tender=tender, flag=STRING | {"nullable": True}) | {"required": ["flag"]}
    [boats] = crds.install(api, crds.definition(api, v1=schema))
    kubectl, embedded = Kubectl(api, "1.20"), named("t", apiVersion="a/v1", kind="T")
    assert "ValidationError" in kubectl.run("create -f -", manifest(boats, odd=1)).stderr
    kubectl("create -f -", manifest(boats, tender=embedded, flag=None))
