"""Admission policies, and the objects of priority and fairness."""

import pytest

from harness import conformance
from harness.lifecycle import check_lifecycle
from harness.objects import UNSCHEDULED, named, rejected, replicated

RULE = {"apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"], "operations": ["CREATE"]}
DEPLOYMENTS = {"matchConstraints": {"resourceRules": [RULE]}}
DENY = {"validationActions": ["Deny"]}
CONDITION = {"type": "Probed", "status": "False", "reason": "test"}


def bind(api, sort, spec, **binding):
    name = f"{api.namespace}.example.com"
    api.resource(f"{sort}AdmissionPolicy").create(named(name, spec=DEPLOYMENTS | spec))
    here = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": api.namespace}}}
    binding |= {"policyName": name, "matchResources": here}
    api.resource(f"{sort}AdmissionPolicyBinding").create(named(name, spec=binding))


def create(api, replicas, kind="Deployment"):
    return api.create(replicated(kind, f"{kind.lower()}{replicas}", replicas, **UNSCHEDULED))


def mutating(*expressions):
    mutations = [
        {"patchType": "JSONPatch", "jsonPatch": {"expression": source}}
        if source.startswith("[")
        else {"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": source}}
        for source in expressions
    ]
    return {"mutations": mutations, "reinvocationPolicy": "Never"}


@conformance("should validate against a Deployment")
def test_validation(api):
    validations = [
        # The message fails to evaluate, so the expression is quoted instead.
        {"expression": "object.spec.replicas > 1", "messageExpression": "'only ' + object.spec.replicas"},
        {"expression": f"namespaceObject.metadata.name == '{api.namespace}'"},
    ]
    bind(api, "Validating", {"validations": validations}, **DENY)
    with rejected(422, "failed expression: object.spec.replicas > 1") as error:
        create(api, 1)
    assert error.value.reason == "Invalid"
    create(api, 2)
    create(api, 1, "ReplicaSet")


@conformance("should allow expressions to refer variables")
def test_variables(api):
    variables = [
        {"name": "size", "expression": "object.spec.replicas"},
        {"name": "odd", "expression": "variables.size % 2 == 1"},
    ]
    validations = [{"expression": "variables.size > 1"}, {"expression": "variables.odd"}]
    bind(api, "Validating", {"variables": variables, "validations": validations}, **DENY)
    for replicas, failed in [(1, "variables.size"), (2, "variables.odd")]:
        with rejected(422, failed):
            create(api, replicas)
    create(api, 3)


@conformance("should mutate a Deployment", "should mutate a Deployment with annotations")
def test_mutation(api):
    spec = mutating(
        "Object{spec: Object.spec{replicas: object.spec.replicas + 1}}",
        '\n\tObject{\n\tmetadata: Object.metadata{annotations: {"seen-by": "policy"}}}',
        '[JSONPatch{op: "add", path: "/spec/minReadySeconds", value: 7}]',
    )
    bind(api, "Mutating", spec)
    made = create(api, 1)
    assert (made["spec"]["replicas"], made["spec"]["minReadySeconds"]) == (2, 7)
    assert made["metadata"]["annotations"] == {"seen-by": "policy"}


def operations(kind, spec, change, condition=None):
    marks = conformance(f"should support {kind} API operations")
    return pytest.param(kind, spec, change, condition, marks=marks, id=kind)


FLOW = {
    "subjects": [{"kind": "User", "user": {"name": "nobody"}}],
    "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
}
LIMITED = {"nominalConcurrencyShares": 2, "limitResponse": {"type": "Reject"}}
KINDS = [
    operations(
        "ValidatingAdmissionPolicy",
        DEPLOYMENTS | {"validations": [{"expression": "object.spec.replicas < 9"}]},
        {"failurePolicy": "Ignore"},
        CONDITION | {"message": "m", "lastTransitionTime": "2026-01-01T00:00:00Z"},
    ),
    operations(
        "ValidatingAdmissionPolicyBinding", DENY | {"policyName": "x"}, {"validationActions": ["Warn"]}
    ),
    operations("MutatingAdmissionPolicy", DEPLOYMENTS | mutating("Object{}"), {"failurePolicy": "Ignore"}),
    operations("MutatingAdmissionPolicyBinding", {"policyName": "x"}, {"policyName": "y"}),
    operations(
        "FlowSchema",
        {
            "matchingPrecedence": 10000,
            "priorityLevelConfiguration": {"name": "global-default"},
            "rules": [FLOW],
        },
        {"matchingPrecedence": 9999},
        CONDITION,
    ),
    operations(
        "PriorityLevelConfiguration",
        {"type": "Limited", "limited": LIMITED},
        {"limited": LIMITED | {"nominalConcurrencyShares": 4, "lendablePercent": 0}},
        CONDITION,
    ),
]


@pytest.mark.parametrize("kind, spec, change, condition", KINDS)
def test_api_operations(api, kind, spec, change, condition):
    resource = api.resource(kind)
    check_lifecycle(resource, {"spec": spec}, status=condition and {"conditions": [condition]})
    made = resource.create({"metadata": {"generateName": "test-"}, "spec": spec})
    assert resource.patch(made["metadata"]["name"], {"spec": change})["spec"] == made["spec"] | change
