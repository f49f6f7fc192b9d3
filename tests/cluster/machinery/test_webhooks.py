"""Admission webhooks. Each one selects only the objects of its own test."""

import base64
import json
import threading

import pytest

from harness import conformance, container, crds, pod
from harness.crds import STRING, fields
from harness.lifecycle import check_lifecycle
from harness.objects import UNSCHEDULED, named, rejected

VALIDATING, MUTATING = "validatingwebhookconfigurations", "mutatingwebhookconfigurations"
ALLOW = {"allowed": True}


def deny(_request):
    # Webhooks may give a reason in place of a message.
    return {"allowed": False, "status": {"metadata": {}, "reason": "not on my watch"}}


def denied():
    return rejected(400, "denied the request: not on my watch")


def add(path, value):
    patch = json.dumps([{"op": "add", "path": path, "value": value}])
    return {**ALLOW, "patchType": "JSONPatch", "patch": base64.b64encode(patch.encode()).decode()}


def stage(after, key):
    return lambda request: add(f"/data/{key}", "1") if after in request["object"]["data"] else ALLOW


STAGES = [stage("start", "first"), stage("first", "second")]


def keys_after_create(resource, name):
    return set(resource.create(named(name, data={"start": "1"}))["data"])


def police(request):
    """Denies writing `state: bad` and deleting `state: keep`."""
    side, state = ("oldObject", "keep") if request["operation"] == "DELETE" else ("object", "bad")
    return deny(request) if request[side]["metadata"].get("labels", {}).get("state") == state else ALLOW


@pytest.fixture
def configuration(api, route):
    def build(*reviews, resources=("configmaps",), operations=("CREATE",), scope="Namespaced", **extra):
        rule = {"apiGroups": ["*"], "apiVersions": ["*"], "resources": resources, "operations": operations}
        common = {
            "rules": [rule | {"scope": scope}],
            "sideEffects": "None",
            "admissionReviewVersions": ["v1", "v1beta1"],
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": api.namespace}},
        }
        hooks = [
            {"name": f"hook{index}.example.com", "clientConfig": route(review), **common, **extra}
            for index, review in enumerate(reviews)
        ]
        return {"metadata": {"generateName": "test-", "labels": {"test": api.namespace}}, "webhooks": hooks}

    return build


@pytest.fixture
def register(api, configuration):
    def create(kind, *reviews, **options):
        return api.resource(kind).create(configuration(*reviews, **options))["metadata"]["name"]

    return create


def both(name):
    """Runs a test for both kinds of configuration, each for its own conformance test."""
    kinds = {"validating": VALIDATING, "mutating": MUTATING}
    cases = [pytest.param(kind, marks=conformance(name.format(word))) for word, kind in kinds.items()]
    return pytest.mark.parametrize("kind", cases)


REVIEW = {VALIDATING: deny, MUTATING: STAGES[0]}


def assert_in_force(api, kind, name):
    if kind == MUTATING:
        assert keys_after_create(api.configmaps, name) == {"start", "first"}
    else:
        with denied():
            keys_after_create(api.configmaps, name)


@conformance("should include webhook resources in discovery documents")
@pytest.mark.parametrize("kind", [VALIDATING, MUTATING])
def test_lifecycle(api, configuration, kind):
    check_lifecycle(api.resource(kind), configuration(deny))


@both("listing {} webhooks should work")
def test_deleting_the_collection_ends_all_webhooks(api, register, kind):
    names = [register(kind, REVIEW[kind]) for _ in range(10)]
    mine = {"labelSelector": f"test={api.namespace}"}
    assert api.resource(kind).names(**mine) == sorted(names)
    assert_in_force(api, kind, "before")
    api.resource(kind).delete_collection(**mine)
    assert api.resource(kind).names(**mine) == []
    assert keys_after_create(api.configmaps, "after") == {"start"}


@both("patching/updating a {} webhook should work")
def test_rules_follow_update_and_patch(api, register, kind):
    name = register(kind, REVIEW[kind])
    api.resource(kind).update(name, lambda c: c["webhooks"][0]["rules"][0].update(operations=["UPDATE"]))
    assert keys_after_create(api.configmaps, "unmatched") == {"start"}
    patch = [{"op": "replace", "path": "/webhooks/0/rules/0/operations", "value": ["CREATE"]}]
    api.resource(kind).patch(name, patch, "json")
    assert_in_force(api, kind, "matched")


@both("create and update {} webhook configurations with match conditions")
def test_match_conditions_are_stored(api, register, kind):
    conditions = [{"name": name, "expression": f"object.metadata.namespace == '{name}'"} for name in "ab"]
    name, resource = register(kind, deny, matchConditions=conditions[:1]), api.resource(kind)
    assert resource.get(name)["webhooks"][0]["matchConditions"] == conditions[:1]
    resource.update(name, lambda c: c["webhooks"][0].update(matchConditions=conditions))
    assert resource.get(name)["webhooks"][0]["matchConditions"] == conditions


@both("should reject {} webhook configurations with invalid match conditions")
def test_match_conditions_must_compile(register, kind):
    with rejected(422, "compilation failed"):
        register(kind, deny, matchConditions=[{"name": "broken", "expression": "... [] no"}])


@conformance("should mutate configmap", "should mutate everything except 'skip-me' configmaps")
def test_mutations_chain_unless_a_condition_excludes_the_object(api, register):
    register(MUTATING, *STAGES, matchConditions=[{"name": "c", "expression": "object.metadata.name != 'x'"}])
    assert keys_after_create(api.configmaps, "y") == {"start", "first", "second"}
    assert keys_after_create(api.configmaps, "x") == {"start"}


@conformance("should mutate pod and apply defaults after mutation")
def test_mutated_pod_is_defaulted(api, register):
    injected = [{"name": "injected", "image": "any", "resources": {}}]
    register(MUTATING, lambda _: add("/spec/initContainers", injected), resources=["pods"])
    [init] = api.pods.create(pod("p", **UNSCHEDULED))["spec"]["initContainers"]
    assert (init["name"], init["terminationMessagePolicy"]) == ("injected", "File")


def assert_policed(resource, **body):
    with denied():
        resource.create(named("x", {"state": "bad"}, **body))
    resource.create(named("x", {"state": "keep"}, **body))
    with denied():
        resource.update("x", lambda item: item["metadata"]["labels"].update(state="bad"))
    with denied():
        resource.patch("x", named("x", {"state": "bad"}))
    with denied():
        resource.delete("x")
    with denied():
        resource.delete_collection(labelSelector="state")
    resource.patch("x", named("x", {"state": "good"}))
    resource.delete("x")


@conformance("should be able to deny pod and configmap creation")
def test_denial_of_built_in_kinds(api, register):
    register(VALIDATING, police, resources=["pods", "configmaps"], operations=["*"])
    assert_policed(api.configmaps)
    assert_policed(api.pods, spec=pod("x", **UNSCHEDULED)["spec"])
    api.new_namespace().configmaps.create(named("exempt", {"state": "bad"}))


@conformance("should be able to deny custom resource creation, update and deletion")
def test_denial_of_custom_resources(api, register):
    [boats] = crds.install(api, crds.definition(api))
    register(VALIDATING, police, resources=["boats"], operations=["*"])
    assert_policed(boats)


@conformance("should honor timeout", "should be able to deny pod and configmap creation")
def test_timeout_and_failure_policy(api, register):
    released = threading.Event()

    def slow(_request):
        released.wait(60)
        return ALLOW

    def change(**fields):
        api.resource(VALIDATING).update(name, lambda c: c["webhooks"][0].update(fields))

    name = register(VALIDATING, slow, resources=["pods"], timeoutSeconds=1)
    with rejected(500, "failed calling webhook", "?timeout=1s", "context deadline exceeded"):
        api.pods.create(pod("late", **UNSCHEDULED))
    change(failurePolicy="Ignore")
    api.pods.create(pod("ignored", **UNSCHEDULED))
    change(failurePolicy="Fail", timeoutSeconds=None)
    assert api.resource(VALIDATING).get(name)["webhooks"][0]["timeoutSeconds"] == 10
    threading.Timer(1.2, released.set).start()
    api.pods.create(pod("patient", **UNSCHEDULED))
    assert api.pods.names() == ["ignored", "patient"]


@conformance("should unconditionally reject operations on fail closed webhook")
def test_untrusted_webhook_fails_closed(api, configuration):
    untrusted = configuration(lambda _: ALLOW)
    del untrusted["webhooks"][0]["clientConfig"]["caBundle"]
    api.resource(VALIDATING).create(untrusted)
    with rejected(500, "unknown authority") as error:
        api.configmaps.create(named("x"))
    assert error.value.reason == "InternalError"


@conformance("should be able to deny attaching pod")
def test_denial_of_attach(api, register, kubectl):
    seen = []
    register(VALIDATING, lambda r: deny(seen.append(r)), resources=["pods/attach"], operations=["CONNECT"])
    api.start(pod("p", container(stdin=True)))
    done = kubectl.run("attach p -i -c main")
    assert done.returncode != 0 and "not on my watch" in done.stderr
    assert seen[0]["resource"] == {"group": "", "version": "v1", "resource": "pods"}
    assert (seen[0]["name"], seen[0]["subResource"]) == ("p", "attach")
    options = seen[0]["object"]
    assert (options["kind"], options["stdin"], options["container"]) == ("PodAttachOptions", True, "main")


@conformance("should deny crd creation")
def test_denial_of_definitions(api, register):
    labels = {"test": api.namespace}
    register(
        VALIDATING,
        deny,
        resources=["customresourcedefinitions"],
        scope="Cluster",
        objectSelector={"matchLabels": labels},
    )
    crd = crds.definition(api)
    crd["metadata"]["labels"] = labels
    with denied():
        api.customresourcedefinitions.create(crd)


@conformance("should not be able to mutate or prevent deletion of webhook configuration objects")
def test_configurations_are_exempt(api, register):
    scope = {
        "scope": "Cluster",
        "resources": [VALIDATING, MUTATING],
        "objectSelector": {"matchLabels": {"test": api.namespace}},
    }
    register(VALIDATING, deny, operations=["DELETE"], **scope)
    register(MUTATING, lambda _: add("/metadata/labels/mutated", "yes"), **scope)
    for kind in (VALIDATING, MUTATING):
        name = register(kind, deny)
        assert "mutated" not in api.resource(kind).get(name)["metadata"]["labels"]
        api.resource(kind).delete(name)


@conformance("should mutate custom resource", "should mutate custom resource with different stored version")
def test_custom_resource_is_mutated_across_storage_versions(api, register):
    v1, v2 = crds.install(api, crds.definition(api, v1=crds.ANYTHING, v2=crds.ANYTHING))
    register(MUTATING, *STAGES, resources=["boats"], operations=["CREATE", "UPDATE"])
    assert keys_after_create(v1, "x") == {"start", "first", "second"}
    crds.store_as(v2)
    patched = v2.patch("x", [{"op": "add", "path": "/data", "value": {"first": "2"}}], "json")
    assert patched["data"] == {"first": "2", "second": "1"}


@conformance("should mutate custom resource with pruning")
def test_mutations_are_pruned(api, register):
    [boats] = crds.install(api, crds.definition(api, v1=fields(data=fields(start=STRING, first=STRING))))
    register(MUTATING, *STAGES, resources=["boats"])
    assert keys_after_create(boats, "x") == {"start", "first"}
