"""`fieldValidation=Strict` on built-in and custom kinds."""

import json

from harness import conformance, crds
from harness.api import PATCH_TYPES
from harness.crds import ANYTHING, STRING, fields
from harness.objects import rejected, replicated

STRICT = {"fieldValidation": "Strict", "fieldManager": "test"}
CREW = {
    "type": "array",
    "x-kubernetes-list-type": "map",
    "x-kubernetes-list-map-keys": ["rank", "watch"],
    "items": fields(rank=STRING, watch={"type": "integer", "format": "int32"})
    | {"required": ["rank", "watch"]},
}


def applier(api, schema):
    """Returns a function that applies an object whose YAML continues, in line 5, with the given text."""
    boats, _ = crds.install(api, crds.definition(api, scope="Cluster", v1beta1=schema, v1=schema))

    def apply(rest):
        body = f"apiVersion: {boats.api_version}\nkind: Boat\nmetadata:\n  name: x\n{rest}"
        headers = {"Content-Type": PATCH_TYPES["apply"]}
        return api.request("PATCH", boats.path("x"), data=body, params=STRICT, headers=headers).json()

    return apply


@conformance(
    "should detect unknown and duplicate fields of a typed object",
    "should detect unknown metadata fields of a typed object",
)
def test_built_in_kind(api):
    def post(before, extra):
        body = json.dumps(replicated("Deployment", "x", 0)).replace(before, f"{extra}, {before}", 1)
        api.request("POST", api.deployments.path(), data=body, params=STRICT)

    with rejected(400, 'strict decoding error: unknown field "spec.odd", duplicate field "spec.replicas"'):
        post('"replicas"', '"odd": 1, "replicas": 2')
    with rejected(400, 'strict decoding error: unknown field "metadata.odd"'):
        post('"name"', '"odd": 1')


@conformance(
    "should create/apply a valid CR for CRD with validation schema",
    "should create/apply an invalid CR with extra properties for CRD with validation schema",
)
def test_closed_schema(api):
    apply = applier(
        api, fields(spec=fields(crew=CREW, shift=STRING | {"pattern": r"^(\d+|\*)(\s+\*/\d){2}$"}))
    )
    valid = "spec:\n  shift: '* */2 */5'\n  crew:\n  - {rank: mate, watch: 2}"
    with rejected(500, ".odd: field not declared in schema"):
        apply(f"odd: 1\n{valid}")
    assert apply(valid)["spec"]["crew"] == [{"rank": "mate", "watch": 2}]


@conformance(
    "should create/apply a CR with unknown fields for CRD with no validation schema",
    "should detect duplicates in a CR when preserving unknown fields",
)
def test_open_schema(api):
    apply = applier(api, ANYTHING)
    with rejected(400, 'line 7: key "odd" already set in map'):
        apply("spec:\n  odd: 1\n  odd: 2")
    assert apply("spec:\n  odd: [{a: 1}]")["spec"] == {"odd": [{"a": 1}]}


@conformance("should detect unknown metadata fields in both the root and embedded object of a CR")
def test_metadata(api):
    tender = fields(metadata=fields(name=STRING), spec={"type": "object"})
    apply = applier(
        api, fields(spec=ANYTHING | fields(tender=tender | {"x-kubernetes-embedded-resource": True}))
    )
    embedded = "spec:\n  tender: {apiVersion: a/v1, kind: T, metadata: {name: t, namespace: ns, odd: 1}}"
    with rejected(500, ".spec.tender.metadata.odd: field not declared in schema"):
        apply(embedded)
    # It is reported whatever else is wrong.
    with rejected(500, ".metadata.stray: field not declared in schema"):
        apply("  stray: 1\n" + embedded.replace("apiVersion", "apiversion"))
