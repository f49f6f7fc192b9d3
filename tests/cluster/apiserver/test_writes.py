"""Details of creates, updates and applies. The expected answers are those of kube-apiserver 1.34.3."""

import pytest

from harness import eventually
from harness.objects import named
from harness.servers import Servers
from tools.api_diff.client import APPLY, MERGE, start_kijabi
from tools.api_diff.suites.custom import CRDS, definition

SLICES = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
TEMPLATES = "/api/v1/namespaces/default/podtemplates"
ENDPOINT = {"addresses": ["10.0.0.1"]}


@pytest.fixture(scope="module")
def call():
    with Servers() as servers:
        yield start_kijabi(servers)


@pytest.mark.parametrize(
    ("name", "patch", "generation"),
    [
        ("annotations", {"metadata": {"annotations": {"a": "b"}}}, 1),
        ("labels", {"metadata": {"labels": {"a": "b"}}}, 2),
        ("topology", {"endpoints": [ENDPOINT | {"deprecatedTopology": {"a": "b"}}]}, 2),
    ],
)
def test_what_raises_the_generation_of_an_endpoint_slice(call, name, patch, generation):
    created = call("POST", SLICES, named(name, addressType="IPv4", endpoints=[ENDPOINT])).body
    patched = call("PATCH", f"{SLICES}/{name}", patch, type=MERGE).body
    assert (patched["metadata"]["generation"], patched["endpoints"]) == (generation, created["endpoints"])


@pytest.mark.parametrize(
    ("container", "field"),
    [
        ({"image": "i"}, "name"),
        ({"name": "c", "image": "i", "env": [{"value": "v"}]}, "env[0].name"),
        ({"name": "c", "image": "i", "ports": [{"name": "p"}]}, "ports[0].containerPort"),
    ],
)
def test_an_applied_item_without_its_key_is_invalid(call, container, field):
    body = named("t", apiVersion="v1", kind="PodTemplate", template={"spec": {"containers": [container]}})
    answer = call("PATCH", f"{TEMPLATES}/t?fieldManager=m", body, type=APPLY)
    causes = [cause["field"] for cause in answer.body.get("details", {}).get("causes", [])]
    assert (answer.code, causes) == (422, [f"template.spec.containers[0].{field}"]), answer


def test_an_unknown_field_in_embedded_metadata_is_reported(call):
    embedded = {"type": "object", "x-kubernetes-embedded-resource": True}
    call("POST", CRDS, definition("holders", embedded | {"x-kubernetes-preserve-unknown-fields": True}))
    path = "/apis/example.com/v1/holders"
    eventually(lambda: call("GET", path).code == 200)
    spec = {"apiVersion": "v1", "kind": "K", "metadata": {"name": "a", "x": 1}}
    body = named("h", apiVersion="example.com/v1", kind="Holders", spec=spec)
    refused = call("POST", f"{path}?fieldValidation=Strict", body)
    assert refused.code == 400 and 'unknown field "spec.metadata.x"' in refused.body["message"]
    created = call("POST", path, body)
    assert created.body["spec"]["metadata"] == {"name": "a"}
    assert "spec.metadata.x" in "".join(created.warnings)
