"""No request holds a thread of the runtime, which also serves Leases and health checks.

The server logs the CPU time of long polls, with a limit that fits its build. The objects consist of
tiny fields, which cost the most for their size.
"""

import re

import pytest

from harness import crds, eventually
from harness.api import Resource
from harness.objects import named, rejected
from harness.servers import Servers, stop

LONG_POLL = re.compile(
    r"DEBUG (.*): kijabi_common::tasks: long poll cpu_ms=(\d+) limit_ms=(\d+) is_offloaded=(\w+)"
)
META = "g=meta.k8s.io;v=v1"
# Each rule costs about 700,000 of the 1,000,000 that are allowed.
NUMBERS = list(range(340))
SQUARE = "{0}.all(a, {0}.all(b, a + b >= 0))"


def tiny_fields(count, value=0):
    return {f"k{number}": {"n": value} for number in range(count)}


class Watched:
    """An API server on a store that outlives it, and the long polls in its log."""

    def __init__(self, servers, capfd):
        self.servers, self.capfd, self.store = servers, capfd, servers.store()
        self.api = self.start()

    def start(self):
        history = f"--history-dir={self.servers.directory}/history"
        return self.servers.apiserver(history, store=self.store, log="kijabi_common::tasks=debug")

    def restart(self):
        stop(self.api.process)
        self.api = self.start()

    def check(self, *heavy):
        """No poll on the runtime was too long, and the detector has seen each of `heavy` off it."""
        polls = LONG_POLL.findall(self.capfd.readouterr().err)
        long = [
            f"{ms} ms: {name}" for name, ms, limit, off in polls if off == "false" and int(ms) > int(limit)
        ]
        assert not long, "\n".join(long)
        for part in heavy:
            assert any(part in name and off == "true" for name, _, _, off in polls), (part, polls)


@pytest.fixture
def servers():
    with Servers() as servers:
        yield servers


def test_large_objects(servers, capfd):
    watched = Watched(servers, capfd)
    api = watched.api
    (boats,) = crds.install(api, crds.definition(api))
    events = boats.watch(timeoutSeconds=600)
    body = {"apiVersion": boats.api_version, "kind": "Boat", **named("b", spec=tiny_fields(20_000))}
    boats.patch("b", body, "apply", fieldManager="first")
    boats.patch("b", body | {"spec": {"k0": {"n": 1}}}, "apply", fieldManager="second", force="true")
    boats.patch("b", {"spec": {"k1": {"n": 2}}})
    boats.update("b", lambda boat: boat["spec"].update(k2={"n": 3}))
    assert [next(events)[0] for _ in range(4)] == ["ADDED", *["MODIFIED"] * 3]
    past = f"/history/at/{api.get('/history')['now']}"
    for accept in ["application/yaml", f"application/json;as=Table;{META}"]:
        for path in [boats.path(), boats.path("b"), past + boats.path()]:
            api.request("GET", path, headers={"Accept": accept}, params={"includeObject": "Object"})
    assert len(api.get("/history/changes", resource=crds.name_of(boats), objects="true")["items"]) == 4
    assert len(boats.delete_collection()["items"]) == 1
    watched.check("PATCH", "PUT")


def test_small_requests_that_cause_much_work(servers, capfd):
    watched = Watched(servers, capfd)
    api = watched.api
    (boats,) = crds.install(api, crds.definition(api))
    boats.create(named("b", spec={"a": {"b": 1}}))
    copies = [{"op": "copy", "from": "/spec", "path": f"/spec/c{number}"} for number in range(15)]
    assert "c14" in boats.patch("b", copies, "json", dryRun="All")["spec"]
    terms = [f"!k{number}" for number in range(256)]
    assert len(boats.list(labelSelector=",".join(terms))) == 1
    with rejected(400, "more than 256 terms"):
        boats.list(labelSelector=",".join(terms), fieldSelector="metadata.name!=a")
    watched.check("PATCH")


def test_costly_expressions_on_small_objects(servers, capfd):
    watched = Watched(servers, capfd)
    api = watched.api
    numbers = {"type": "array", "maxItems": len(NUMBERS), "items": {"type": "integer"}}
    rules = {"x-kubernetes-validations": [{"rule": SQUARE.format("self")}] * 4}
    (boats,) = crds.install(api, crds.definition(api, v1=crds.fields(numbers=numbers | rules)))
    boats.create(named("b", numbers=NUMBERS))
    with rejected(422, "failed rule"):
        boats.patch("b", {"numbers": [*NUMBERS[1:], -1]})
    watched.check("POST", "PATCH")

    (cars,) = crds.install(api, crds.definition(api, kind="Car"))
    rule = {"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["CREATE"], "resources": ["cars"]}
    validations = [{"expression": SQUARE.format("object.numbers")}] * 4
    policy = {"matchConstraints": {"resourceRules": [rule]}, "validations": validations}
    api.validatingadmissionpolicies.create(named("p", spec=policy))
    binding = {"policyName": "p", "validationActions": ["Deny"]}
    api.validatingadmissionpolicybindings.create(named("p", spec=binding))
    cars.create(named("c", numbers=NUMBERS))
    with rejected(422, "failed expression"):
        cars.create(named("d", numbers=[*NUMBERS[1:], -1]))
    watched.check("/cars")


def test_many_definitions_and_a_start_with_full_caches(servers, capfd):
    watched = Watched(servers, capfd)
    api = watched.api
    schema = crds.fields(spec=crds.fields(**{f"field{number}": crds.STRING for number in range(100)}))
    for number in range(200):
        api.customresourcedefinitions.create(crds.definition(api, group=f"g{number}.example.com", v1=schema))
    (boats,) = crds.install(api, crds.definition(api))
    for number in range(100):
        boats.create(named(f"b{number}", findings=[{"id": {"n": it}} for it in range(2_000)]))
    watched.restart()
    api = watched.api
    boats = Resource(api, boats.api_version, "boats", "Boat", True)
    eventually(lambda: len(boats.list(resourceVersion="0")) == 100)
    discovery = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
    assert "g199.example.com" in api.request("GET", "/apis", headers={"Accept": discovery}).text
    for path in ["/apis", "/openapi/v2", "/openapi/v3", "/openapi/v3/apis/g199.example.com/v1", "/metrics"]:
        assert "example.com" in api.request("GET", path, timeout=300).text
    assert len(api.request("DELETE", boats.path(), timeout=300).json()["items"]) == 100
    watched.check("definitions")
