"""Impersonation that is limited to some requests (KEP-5284)."""

from harness import eventually

IDENTITIES = "authentication.k8s.io"


def test_it_takes_a_right_on_the_identity_and_one_on_the_request(servers):
    api = servers.apiserver("--token-auth-file=" + servers.file("tokens.csv", "secret,deputy,1"))

    def grant(user, *rules):
        rules = [{"verbs": [verb], "apiGroups": [group], "resources": [what]} for verb, group, what in rules]
        api.clusterroles.create({"metadata": {"name": user}, "rules": rules})
        role, subjects = {"kind": "ClusterRole", "name": user}, [{"kind": "User", "name": user}]
        api.clusterrolebindings.create({"metadata": {"name": user}, "roleRef": role, "subjects": subjects})

    def code(resource, user, group=None):
        headers = {"Impersonate-User": user, "Impersonate-Group": group}
        deputy = api.as_user(token="secret")
        return deputy.request("GET", f"/api/v1/{resource}", headers=headers, check=False).status_code

    grant("alice", ("list", "", "*"))
    grant(
        "deputy",
        ("impersonate:user-info", IDENTITIES, "*"),
        ("impersonate-on:user-info:list", "", "services"),
        ("impersonate:arbitrary-node", IDENTITIES, "nodes"),
        ("impersonate-on:arbitrary-node:list", "", "services"),
        ("impersonate-on:serviceaccount:list", "", "services"),
    )
    eventually(lambda: code("services", "alice") == 200)
    assert code("services", "alice", "devs") == 200
    assert code("services", "system:node:n1") == 200
    assert code("secrets", "alice") == 403
    assert code("services", "bob") == 403
    assert code("services", "alice", "system:masters") == 403
    assert code("services", "system:node:n1", "system:nodes") == 403
    assert code("services", "system:serviceaccount:kube-system:endpoint-controller") == 403
