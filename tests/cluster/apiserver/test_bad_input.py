"""Hostile input gets a Status, and the server goes on. Every attack here has a hard bound."""

import os
import re
import threading
from pathlib import Path

import pytest

from apiserver.support import allow, define, definition, hooked, named, refused, token, webhook
from harness import eventually
from harness.bulk import Connections

CUBIC = "{0}.all(a, {0}.all(b, {0}.all(c, a + b + c != -1)))"


def test_a_rule_that_never_ends(bare):
    numbers = {"type": "array", "items": {"type": "integer"}}
    rules = {"x-kubernetes-validations": [{"rule": CUBIC.format("self")}]}
    with refused(422, "estimated rule cost exceeds budget"):
        define(bare, "Endless", numbers | rules)

    # The cost of a policy cannot be estimated, so it is stopped while it runs.
    series = define(bare, "Serie", numbers)
    rule = dict(operations=["*"], apiGroups=["example.com"], apiVersions=["*"], resources=["series"])
    spec = {
        "matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": CUBIC.format("object.spec")}],
    }
    bare.validatingadmissionpolicies.create(named("cubic", spec=spec))
    binding = {"policyName": "cubic", "validationActions": ["Deny"]}
    bare.validatingadmissionpolicybindings.create(named("cubic", spec=binding))
    with refused(422, "cost limit exceeded"):
        series.create(named("long", spec=list(range(500))))
    series.create(named("short", spec=[1, 2]))


def test_a_schema_that_refers_to_itself(bare):
    with refused(422, "$ref is not supported") as caught:
        define(bare, "Loop", {"type": "object", "properties": {"next": {"$ref": "#/properties/spec"}}})
    assert any(cause["field"].endswith("[next].$ref") for cause in caught.value.status["details"]["causes"])
    with refused(400):
        yaml = {"Content-Type": "application/yaml"}
        bare.request("POST", bare.customresourcedefinitions.path(), data="spec: &a {next: *a}", headers=yaml)


def test_a_webhook_that_hangs(bare, servers):
    release = threading.Event()
    webhook(bare, servers, "hangs", lambda *_: release.wait(60), timeoutSeconds=1)
    with refused(500, "context deadline exceeded"):
        bare.configmaps.create(hooked("hangs"))
    release.set()


NONSENSE = {
    "html": lambda _: b"<html>",
    "empty": lambda _: {},
    "foreign": lambda review: allow(review, uid="another"),
    "deep": lambda _: b"[" * 100_000,
    "huge": lambda review: allow(review, padding="x" * (65 << 20)),
}


@pytest.mark.parametrize("name", NONSENSE)
def test_a_webhook_that_answers_nonsense(bare, servers, name):
    webhook(bare, servers, name, lambda _, review: NONSENSE[name](review))
    with refused(500, f'failed calling webhook "{name}.example.com"'):
        bare.configmaps.create(hooked(name))


def test_a_webhook_that_calls_back(bare, servers):
    depth = iter(range(8))

    def recurse(_, review):
        if next(depth) < 7:
            bare.configmaps.create(hooked("recurses"))
        return allow(review)

    webhook(bare, servers, "recurses", recurse, timeoutSeconds=30)
    bare.configmaps.create(hooked("recurses"))
    assert len(bare.configmaps.list(labelSelector="hook=recurses")) == 8


def test_credentials_of_another_cluster(bare, servers):
    other = servers.apiserver()
    for stranger in (other.as_user(token(bare, "default")), other.as_user(cert=bare.session.cert)):
        with refused(401, "Unauthorized"):
            stranger.get("/api")


def test_a_patch_that_explodes(bare):
    blobs = define(bare, "Blob", {"type": "object", "x-kubernetes-preserve-unknown-fields": True})
    before = blobs.create(named("b", spec={"seed": "x" * 1000}))
    with refused(422):
        blobs.patch("b", [{"op": "copy", "from": "/spec", "path": f"/spec/{n}"} for n in range(17)], "json")
    with refused(413, "maximum operations"):
        blobs.patch("b", [{"op": "add", "path": "/spec/a", "value": 1}] * 10_001, "json")
    laughs = "a0: &a0 ha\n" + "".join(f"a{n + 1}: &a{n + 1} [{f'*a{n},' * 10}]\n" for n in range(7))
    with refused(400, "alias"):
        apply = {"Content-Type": "application/apply-patch+yaml"}
        bare.request("PATCH", blobs.path("b?fieldManager=test"), data=laughs, headers=apply)
    assert blobs.get("b") == before


def test_discovery_of_many_definitions(servers):
    """The default is past the number of caches that are filled before their first use."""
    count = int(os.environ.get("KIJABI_DEFINITIONS", 600))
    api = servers.apiserver()
    names = [(f"K{number}", f"g{number // 4:06}.test") for number in range(count)]
    with Connections(api) as connections:
        path = api.customresourcedefinitions.path()
        connections.send(("POST", path, definition(kind, {"type": "object"}, group)) for kind, group in names)
    kind, group = names[-1]
    accept = {"Accept": "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"}

    def complete():
        response = api.request("GET", "/apis", headers=accept)
        groups = [one for one in response.json()["items"] if one["metadata"]["name"].endswith(".test")]
        return sum(len(one["versions"][0]["resources"]) for one in groups) == count and response

    eventually(lambda: api.get(f"/apis/{group}/v1"), timeout=300)
    etag = eventually(complete, timeout=300).headers["ETag"]
    assert api.request("GET", "/apis", headers=accept | {"If-None-Match": etag}).status_code == 304

    url = api.get("/openapi/v3")["paths"][f"apis/{group}/v1"]["serverRelativeURL"]
    assert any(name.endswith(f".v1.{kind}") for name in api.get(url)["components"]["schemas"])
    assert "io.k8s.api.core.v1.Pod" in api.get("/openapi/v2")["definitions"]
    path = f"/apis/{group}/v1/namespaces/default/{kind.lower()}s"
    api.request("POST", path, json=named("served", apiVersion=f"{group}/v1", kind=kind))
    assert len(api.get(path)["items"]) == 1
    print(*re.findall("Vm(?:HWM|RSS).*", Path(f"/proc/{api.process.pid}/status").read_text()))
