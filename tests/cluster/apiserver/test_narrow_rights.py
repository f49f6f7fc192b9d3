"""Rights on single objects and verbs. The expected answers are those of kube-apiserver 1.34.3."""

import pytest

from harness import container, eventually, pod
from harness.objects import named
from harness.servers import Servers
from tools.api_diff.client import MERGE, start_kijabi

API, RBAC = "/api/v1/namespaces/default", "/apis/rbac.authorization.k8s.io/v1"
CSI_NODES, BY_NAME = "/apis/storage.k8s.io/v1/csinodes", "?fieldSelector=metadata.name%3D"
NODE = {"user": "system:node:n1", "groups": ["system:nodes"]}


@pytest.fixture(scope="module")
def call():
    with Servers() as servers:
        call = start_kijabi(servers)
        call("POST", f"{API}/serviceaccounts", named("default"))
        volumes = [{"name": "v", "persistentVolumeClaim": {"claimName": "claim"}}]
        for name, node in [("other", "n2"), ("own", "n1")]:
            assert (
                call("POST", f"{API}/pods", pod(name, container(), nodeName=node, volumes=volumes)).code
                == 201
            )
        eventually(lambda: call("GET", f"{API}/persistentvolumeclaims/claim", **NODE).code == 404)
        yield call


def grant(call, user, **rule):
    binding = {"roleRef": {"kind": "ClusterRole", "name": user}, "subjects": [{"kind": "User", "name": user}]}
    assert call("POST", f"{RBAC}/clusterroles", named(user, rules=[rule])).code == 201
    assert call("POST", f"{RBAC}/clusterrolebindings", named(user, **binding)).code == 201


@pytest.mark.parametrize(
    ("method", "path", "code"),
    [
        ("GET", f"{API}/pods{BY_NAME}own", 200),
        ("GET", f"{API}/pods{BY_NAME}own&watch=1&timeoutSeconds=1", 200),
        ("GET", f"{API}/pods{BY_NAME}other&watch=1&timeoutSeconds=1", 403),
        ("GET", f"{API}/pods?fieldSelector=spec.nodeName%3D%3Dn1", 200),
        ("GET", f"{API}/pods?fieldSelector=spec.nodeName!%3Dn1", 403),
        ("GET", f"{API}/pods?fieldSelector=status.phase!%3Da%5C,spec.nodeName%3Dn1", 403),
        ("GET", f"{API}/pods{BY_NAME}other", 403),
        ("GET", f"{API}/pods{BY_NAME}absent", 403),
        ("GET", f"/api/v1/pods{BY_NAME}own", 403),
        ("GET", f"{CSI_NODES}/n1", 404),
        ("GET", f"{CSI_NODES}{BY_NAME}n1", 403),
        ("PATCH", f"{API}/persistentvolumeclaims/claim/status", 404),
        ("GET", f"{API}/persistentvolumeclaims/claim/status", 403),
    ],
)
def test_what_a_node_may_ask(call, method, path, code):
    assert call(method, path, {} if method == "PATCH" else None, type=MERGE, **NODE).code == code


def test_of_two_names_in_a_selector_the_least_counts(call):
    grant(call, "lister", apiGroups=[""], resources=["pods"], verbs=["list"], resourceNames=["other"])
    eventually(lambda: call("GET", f"{API}/pods{BY_NAME}other", user="lister").code == 200)
    assert call("GET", f"{API}/pods{BY_NAME}own,metadata.name%3Dother", user="lister").body["items"] == []
    assert call("GET", f"{API}/pods{BY_NAME}other,metadata.name%3Dabsent", user="lister").code == 403


def test_a_name_with_a_comma_is_authorized_whole(call):
    grant(call, "comma", apiGroups=["*"], resources=["clusterroles"], verbs=["list"], resourceNames=["a,b"])
    eventually(lambda: call("GET", f"{RBAC}/clusterroles{BY_NAME}a%5C,b", user="comma").code == 200)
    assert call("GET", f"{RBAC}/clusterroles{BY_NAME}a", user="comma").code == 403


def test_empty_rules_in_place_of_none_are_no_escalation(call):
    grant(call, "patcher", apiGroups=["*"], resources=["clusterroles"], verbs=["patch"])

    def patch(body):
        return call("PATCH", f"{RBAC}/clusterroles/admin?dryRun=All", body, type=MERGE, user="patcher").code

    eventually(lambda: patch({}) == 200)
    assert patch({"rules": []}) == 200
    assert patch({"rules": [], "metadata": {"labels": {"a": "b"}}}) == 403


def test_a_create_that_admission_refuses_has_its_warnings(call):
    call("POST", "/api/v1/namespaces", named("strict", {"pod-security.kubernetes.io/enforce": "restricted"}))
    call("POST", "/api/v1/namespaces/strict/serviceaccounts", named("default"))
    affinity = {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "a"}]}}
    answer = call("POST", "/api/v1/namespaces/strict/pods", pod("p", container(), affinity=affinity))
    assert "violates PodSecurity" in answer.body["message"]
    assert "a null labelSelector" in "".join(answer.warnings)
