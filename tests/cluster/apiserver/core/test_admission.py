"""Admission plugins, policies and webhooks. Each applies to the very next request."""

import base64
import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from apiserver.support import allow
from harness import container, crds, pod
from harness.crds import STRING, fields
from harness.objects import named, rejected
from harness.ports import free_port

RULE = {"apiGroups": ["*"], "apiVersions": ["v1"], "operations": ["*"], "resources": ["configmaps"]}


def sized(name, size, **labels):
    return named(name, labels, data={"size": str(size)})


def warnings(api, method, path, body):
    return api.request(method, path, json=body).raw.headers.getlist("Warning")


def test_a_limit_ranges_maximum_is_its_default(api):
    limits = [{"type": "Container", "max": {"memory": "1Gi"}, "default": {"cpu": "500m"}}]
    api.limitranges.create(named("r", spec={"limits": limits}))
    made, both = api.pods.create(pod("small")), {"cpu": "500m", "memory": "1Gi"}
    assert made["spec"]["containers"][0]["resources"] == {"limits": both, "requests": both}
    assert made["status"]["qosClass"] == "Guaranteed"
    large = pod("large", container(resources={"limits": {"memory": "2Gi"}}))
    with rejected(403, "maximum memory usage per Container is 1Gi, but limit is 2Gi"):
        api.pods.create(large)
    api.limitranges.delete("r")
    api.pods.create(large)


def test_pods_have_the_priority_of_their_class_or_of_the_default(api):
    def priority(name=None):
        spec = api.pods.create(pod("", metadata={"generateName": "web-"}, priorityClassName=name))["spec"]
        return spec.get("priorityClassName"), spec["priority"], spec["preemptionPolicy"]

    classes = api.priorityclasses
    assert api.code(classes.path("system-node-critical"), "DELETE") == 403
    classes.create(named("usual", value=7, globalDefault=True))
    classes.create(named("polite", value=1000, preemptionPolicy="Never"))
    with rejected(403, "PriorityClass usual is already marked as default. Only one default can exist"):
        classes.create(named("second", value=1, globalDefault=True))
    assert priority() == ("usual", 7, "PreemptLowerPriority")
    assert priority("polite") == ("polite", 1000, "Never")
    with rejected(403, 'pods "web-" is forbidden: no PriorityClass with name ghost was found'):
        priority("ghost")
    classes.delete("usual")
    assert priority()[1] == 0


def test_a_quota_holds_for_concurrent_creates_on_two_servers(api, start):
    def create(number, cpu="100m"):
        body = pod(f"p{number}", container(resources={"requests": {"cpu": cpu}}))
        return (api, other)[number % 2].request("POST", api.pods.path(), False, json=body)

    hard = {"pods": "5", "requests.cpu": "1"}
    api.resourcequotas.create(named("q", spec={"hard": hard}))
    api.resourcequotas.patch("q/status", {"status": {"hard": hard, "used": dict.fromkeys(hard, "0")}})
    other = start(store=api.store).within(api.namespace)
    with ThreadPoolExecutor(20) as pool:
        assert sorted(it.status_code for it in pool.map(create, range(20))) == [201] * 5 + [403] * 15
    assert api.resourcequotas.get("q")["status"]["used"] == {"pods": "5", "requests.cpu": "500m"}
    with rejected(403, "failed quota: q: must specify requests.cpu for: main"):
        other.pods.create(pod("silent"))
    assert create(20, "600m").json()["message"] == (
        'pods "p20" is forbidden: exceeded quota: q, requested: pods=1,requests.cpu=600m, '
        "used: pods=5,requests.cpu=500m, limited: pods=5,requests.cpu=1"
    )


def test_pod_security_enforces_the_namespaces_level(api):
    def enforce(level):
        body = named(api.namespace, {"pod-security.kubernetes.io/enforce": level})
        return warnings(api, "PUT", api.namespaces.path(api.namespace), body)

    api.pods.create(pod("before", hostNetwork=True))
    first = f'existing pods in namespace "{api.namespace}" violate the new PodSecurity enforce level "baseline:latest"'
    assert enforce("baseline") == [f"299 - {json.dumps(first)}", '299 - "before: host namespaces"']
    with rejected(403, 'violates PodSecurity "baseline:latest": host namespaces (hostPID=true)'):
        api.pods.create(pod("out", hostPID=True))
    api.pods.create(pod("in"))
    with rejected(422):
        enforce("tight")


def test_a_runtime_class_selects_nodes_and_alone_sets_overhead(api):
    api.runtimeclasses.create(named("vm", handler="kata", scheduling={"nodeSelector": {"vm": "yes"}}))
    assert api.pods.create(pod("a", runtimeClassName="vm"))["spec"]["nodeSelector"] == {"vm": "yes"}
    with rejected(403, "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead"):
        api.pods.create(pod("b", overhead={"cpu": "1"}))


def test_a_pod_has_the_zone_of_its_node(api):
    zone = {"topology.kubernetes.io/zone": "z"}
    api.nodes.create(named("n", zone | {"disk": "ssd"}))
    api.pods.create(pod("a"))
    api.pods.create(named("a", kind="Binding", target={"kind": "Node", "name": "n"}), "a/binding")
    api.pods.create(pod("b", nodeName="n"))
    assert [it["metadata"]["labels"] for it in api.pods.list()] == [zone, zone]


def policy(name, condition, **spec):
    conditions = [{"name": "c", "expression": condition}]
    return named(
        name, spec={"matchConstraints": {"resourceRules": [RULE]}, "matchConditions": conditions, **spec}
    )


def test_policies_deny_warn_and_take_parameters(api):
    api.configmaps.create(sized("limits", 5))
    check = {"expression": "int(object.data.size) <= variables.most", "reason": "Forbidden"}
    spec = {
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "variables": [{"name": "most", "expression": "int(params.data.size)"}],
        "validations": [check | {"messageExpression": "'at most ' + string(variables.most)"}],
    }
    made = api.validatingadmissionpolicies.create(policy("small", "request.name != 'limits'", **spec))
    assert made["spec"]["failurePolicy"] == "Fail"
    limits = {"name": "limits", "namespace": api.namespace, "parameterNotFoundAction": "Deny"}
    for action, operator in [("Deny", "DoesNotExist"), ("Warn", "Exists")]:
        match = {"objectSelector": {"matchExpressions": [{"key": "warn", "operator": operator}]}}
        binding = dict(policyName="small", validationActions=[action], matchResources=match, paramRef=limits)
        api.validatingadmissionpolicybindings.create(named(action.lower(), spec=binding))
    text = "ValidatingAdmissionPolicy 'small' with binding 'deny' denied request: at most 5"
    with rejected(403, f'configmaps "big" is forbidden: {text}') as error:
        api.configmaps.create(sized("big", 6))
    assert error.value.status["details"]["causes"] == [{"message": text}]
    api.configmaps.replace("limits", sized("limits", 9))
    api.configmaps.create(sized("big", 9))
    assert warnings(api, "POST", api.configmaps.path(), sized("huge", 10, warn="")) == [
        "299 - \"Validation failed for ValidatingAdmissionPolicy 'small' with binding 'warn': at most 9\""
    ]

    rules = [{"verbs": ["*"], "apiGroups": ["admissionregistration.k8s.io"], "resources": ["*"]}]
    api.clusterroles.create(named("author", rules=rules))
    role, subjects = {"kind": "ClusterRole", "name": "author"}, [{"kind": "User", "name": "alice"}]
    api.clusterrolebindings.create(named("author", roleRef=role, subjects=subjects))
    with rejected(422, 'must have "get" permission on all objects'):
        api.as_user("alice").validatingadmissionpolicies.create(policy("own", "true", **spec))


def test_mutating_policies_are_reinvoked(api):
    patch = "JSONPatch{op: 'add', path: '/data/' + jsonpatch.escapeKey('c'), value: 'yes'}"
    patch = {"jsonPatch": {"expression": f"has(object.metadata.labels) ? [{patch}] : []"}}
    apply = {"expression": "Object{metadata: Object.metadata{labels: {'by': request.userInfo.username}}}"}
    # The first needs what the second adds.
    for name, again, mutation in [
        ("a", "IfNeeded", {"patchType": "JSONPatch", **patch}),
        ("b", "Never", {"patchType": "ApplyConfiguration", "applyConfiguration": apply}),
    ]:
        body = policy(name, "!has(object.data.size)", reinvocationPolicy=again, mutations=[mutation])
        api.mutatingadmissionpolicies.create(body)
        api.mutatingadmissionpolicybindings.create(named(name, spec={"policyName": name}))
    made = api.configmaps.create(named("x", data={"a": "b"}))
    assert (made["metadata"]["labels"], made["data"]) == ({"by": "kubernetes-admin"}, {"a": "b", "c": "yes"})
    assert "labels" not in api.configmaps.create(sized("z", 1))["metadata"]
    with rejected(403, "policy 'a' with binding 'a' denied request: ") as error:
        api.configmaps.create(named("none"))
    assert error.value.reason == "Invalid"


@pytest.fixture
def register(api, servers):
    """Registers one webhook, which answers with a function or is at a `clientConfig`."""

    def register(kind, name, answer, path="", **more):
        if callable(answer):
            answer = {
                "url": f"https://127.0.0.1:{servers.https(answer)}{path}",
                "caBundle": servers.ca_bundle,
            }
        hook = {"name": f"{name}.example.com", "clientConfig": answer, "rules": [RULE], "sideEffects": "None"}
        hook |= {"admissionReviewVersions": ["v1"], **more}
        api.resource(f"{kind}webhookconfigurations").create(named(name, webhooks=[hook]))

    return register


def test_mutating_webhooks_are_reinvoked_and_get_the_version_that_they_name(api, register):
    def adding(key, after):
        def answer(_, review):
            asked.update(review["request"])
            patch = [{"op": "add", "path": f"/{key}", "value": "yes"}] * (after in asked["object"])
            return allow(
                review, patchType="JSONPatch", patch=base64.b64encode(json.dumps(patch).encode()).decode()
            )

        return answer

    asked, schema = {}, fields(hull=STRING, mast=STRING, sail=STRING)
    boats, _ = crds.install(api, crds.definition(api, v2=schema, v1=schema))
    rules = [RULE | {"resources": ["boats"]}]
    register("mutating", "a", adding("sail", after="mast"), rules=rules, reinvocationPolicy="IfNeeded")
    register("mutating", "b", adding("mast", after="hull"), rules=rules)
    made = boats.create(named("x", hull="yes"))
    assert (made["apiVersion"], made["mast"], made["sail"]) == (boats.api_version, "yes", "yes")
    assert (asked["kind"]["version"], asked["requestKind"]["version"]) == ("v1", "v2")
    assert (
        asked["object"]["apiVersion"].endswith("/v1") and asked["userInfo"]["username"] == "kubernetes-admin"
    )


def test_a_redirected_webhook_warns_and_denies(api, register):
    def answer(request, review):
        if (path := request.path.partition("?")[0]) != "/new":
            return 307, {"Location": "new" if path == "/old" else path}, b""
        asked.update(review["request"])
        status = {"status": {"code": 403, "message": "no"}} if asked["operation"] == "DELETE" else {}
        return allow(review, allowed=asked["operation"] == "CREATE", warnings=["looked at"], **status)

    asked = {}
    register("validating", "a", answer, "//old/")
    for query in ("?dryRun=All", ""):
        assert warnings(api, "POST", api.configmaps.path() + query, named("x")) == ['299 - "looked at"']
    with rejected(400, 'admission webhook "a.example.com" denied the request without explanation'):
        api.configmaps.replace("x", sized("x", 1))
    with rejected(403, 'admission webhook "a.example.com" denied the request: no'):
        api.configmaps.delete("x")
    assert (asked["object"], asked["oldObject"]["metadata"]["name"]) == (None, "x")
    assert asked["options"]["kind"] == "DeleteOptions"


def test_a_failed_call_follows_the_failure_policy(api, servers, register):
    closed, hooks = f"127.0.0.1:{free_port()}", api.validatingwebhookconfigurations
    for answer, why in [
        (lambda *_: (500, {}, b"oops"), 'an error on the server ("oops") has prevented the request'),
        (lambda *_: b"<html>", "expected value at line 1 column 1"),
        (lambda *_: (307, {"Location": f"http://{closed}/"}, b""), "is not followed"),
        (lambda *_: (307, {"Location": "/"}, b""), "stopped after 10 redirects"),
        ({"url": f"https://127.0.0.1:{servers.https(None)}"}, "unknown authority"),
        ({"url": f"https://{closed}"}, f"dial tcp {closed}: connect: connection refused"),
        ({"service": {"namespace": "b", "name": "a"}}, 'a.b.svc:443/?timeout=30s": service "a" not found'),
    ]:
        register("validating", "a", answer, timeoutSeconds=30)
        with rejected(500, 'failed calling webhook "a.example.com": failed to call webhook: ', why):
            api.configmaps.create(named("x"))
        hooks.update("a", lambda it: it["webhooks"][0].update(failurePolicy="Ignore"))
        api.configmaps.create(named("x"), dryRun="All")
        hooks.delete("a")


def test_a_webhook_is_called_only_if_its_conditions_hold(api, register):
    def conditional(*expressions):
        conditions = [{"name": f"c{n}", "expression": it} for n, it in enumerate(expressions)]
        register("validating", "a", lambda *_: {}, matchConditions=conditions)

    with rejected(
        422, 'matchConditions[0].expression: Invalid value: "1": must evaluate to bool but got int'
    ):
        conditional("1")
    may_read = "authorizer.group('').resource('configmaps').namespace('default').check('get').allowed()"
    conditional("object.data.size == '9'", may_read)
    api.configmaps.create(sized("small", 1))
    with rejected(500, "failed calling webhook"):
        api.configmaps.create(sized("big", 9))
    with rejected(403, "no such key: data"):
        api.configmaps.create(named("none"))
