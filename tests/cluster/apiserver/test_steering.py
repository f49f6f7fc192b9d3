"""Only administrators, and roles that name them, write the objects that SECURITY.md lists as guarded."""

import re

import pytest

from harness import eventually
from harness.lab import ROOT
from harness.objects import named
from harness.servers import Servers
from tools.api_diff.client import MERGE, ok, start_kijabi

RBAC, NODE = "/apis/rbac.authorization.k8s.io/v1", "/api/v1/nodes/n1"
MAPS = "/api/v1/namespaces/kube-system/configmaps"
REFUSAL = "steers the cluster's machines"
COLLECTIONS = {
    "ConfigMap": "/api/v1/namespaces/{}/configmaps",
    "Secret": "/api/v1/namespaces/{}/secrets",
    "Lease": "/apis/coordination.k8s.io/v1/namespaces/{}/leases",
    "EndpointSlice": "/apis/discovery.k8s.io/v1/namespaces/{}/endpointslices",
    "Endpoints": "/api/v1/namespaces/{}/endpoints",
}
# What the published roles of these add-ons allow on the kinds above, as resources and verbs.
ADD_ONS = {
    "cluster-autoscaler": {"configmaps leases": "create", "endpoints": "create patch", "nodes": "update"},
    "prometheus-operator": {"configmaps secrets endpoints": "create update delete"},
    "flannel": {"nodes/status": "patch"},
    "kured": {"nodes": "update"},
    "all-verbs": {"configmaps secrets leases endpoints endpointslices nodes nodes/status": "*"},
}


def guarded():
    table = (ROOT / "SECURITY.md").read_text().split("| Guarded object |")[1].split("\n\n")[0]
    found = re.findall(r"(\w+) `([a-z-]+)/([a-z-]+)`", table)
    return [
        (COLLECTIONS[kind].format(namespace), name) for kind, namespace, name in found if kind in COLLECTIONS
    ]


@pytest.fixture(scope="module")
def call():
    with Servers() as servers:
        call = start_kijabi(servers)
        assert ok(call("POST", "/api/v1/nodes", named("n1")))
        for path, name in guarded():
            assert call("POST", path, named(name, addressType="IPv4")).code in (201, 409), name
        yield call


def grant(call, user, rules):
    """In the whole cluster. Returns once it is in force."""
    binding = {"roleRef": {"kind": "ClusterRole", "name": user}, "subjects": [{"kind": "User", "name": user}]}
    rules = [*rules, {"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]}]
    assert ok(call("POST", f"{RBAC}/clusterroles", named(user, rules=rules)))
    assert ok(call("POST", f"{RBAC}/clusterrolebindings", named(user, **binding)))
    eventually(lambda: ok(call("GET", NODE, user=user)))


def attempts(call, **who):
    """The answer to each way of writing each object, by its name and the method."""
    for path, name in guarded():
        stored, at = call("GET", f"{path}/{name}").body, f"{path}/{name}?dryRun=All"
        stored["metadata"]["labels"] = {"a": "b"}
        yield name, "POST", call("POST", f"{path}?dryRun=All", named(name, addressType="IPv4"), **who)
        yield name, "PUT", call("PUT", at, stored, **who)
        yield name, "PATCH", call("PATCH", at, {"metadata": {"labels": {"a": "b"}}}, type=MERGE, **who)
        yield name, "DELETE", call("DELETE", at, **who)
        yield name, "DELETE", call("DELETE", f"{path}?dryRun=All&fieldSelector=metadata.name%3D{name}", **who)
    for key in ("kijabi.io/wireguard-key", "kijabi/local-path"):
        node = call("GET", NODE).body
        node["metadata"]["annotations"] = {key: "x"}
        for at in (f"{NODE}?dryRun=All", f"{NODE}/status?dryRun=All"):
            yield "n1", "PUT", call("PUT", at, node, **who)
            yield "n1", "PATCH", call("PATCH", at, node, type=MERGE, **who)


def allowed(call, **who):
    return {(name, method) for name, method, answer in attempts(call, **who) if answer.code != 403}


def test_the_page_lists_what_the_server_guards():
    source = (ROOT / "controlplane/apiserver/src/security/admission/steering.rs").read_text()
    lists = re.findall(r'&\[\s*(".*?)\]', source.split("const NODE_ANNOTATIONS")[0], re.S)
    assert sorted(re.findall(r'"(.+?)"', "".join(lists))) == sorted(name for _, name in guarded())


@pytest.mark.parametrize("user", ADD_ONS)
def test_an_add_on_writes_none_of_them(call, user):
    rights = ADD_ONS[user].items()
    grant(
        call,
        user,
        [{"apiGroups": ["*"], "resources": it.split(), "verbs": verbs.split()} for it, verbs in rights],
    )
    answers = list(attempts(call, user=user))
    assert [it for it in answers if it[2].code != 403] == []
    assert any(REFUSAL in it[2].body["message"] for it in answers)


def test_all_built_in_roles_together_write_only_what_they_name(call):
    roles = [it for kind in ("clusterroles", "roles") for it in call("GET", f"{RBAC}/{kind}").body["items"]]
    roles = [it for it in roles if it["metadata"].get("labels") and it["metadata"]["name"] != "cluster-admin"]
    assert "system:controller:cloud-provider" in [it["metadata"]["name"] for it in roles]
    grant(call, "built-in", [rule for it in roles for rule in it.get("rules") or []])
    assert {name for name, _ in allowed(call, user="built-in")} == {"cluster-info"}
    assert ok(call("POST", MAPS, named("another"), user="built-in"))
    assert ok(call("PATCH", NODE, {"spec": {"unschedulable": True}}, type=MERGE, user="built-in"))


def test_an_administrator_the_node_itself_and_a_role_with_the_name_may_write(call):
    grant(call, "everything", [{"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]}])
    assert all(it[2].code in (200, 409) for it in attempts(call, user="everything"))
    assert allowed(call, user="system:node:n1", groups=["system:nodes"]) == {("n1", "PUT"), ("n1", "PATCH")}
    maps = {"apiGroups": [""], "resources": ["configmaps"]}
    by_name = [
        {"verbs": ["update"], "resourceNames": ["kube-dns"]},
        {"verbs": ["get"], "resourceNames": ["kijabi-ca"]},
    ]
    grant(call, "dns", [maps | it for it in ({"verbs": ["create"]}, *by_name)])
    assert allowed(call, user="dns") == {("kube-dns", "POST"), ("kube-dns", "PUT")}
