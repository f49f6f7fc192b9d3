"""RBAC and impersonation."""

import itertools
import time

from ..client import APPLY, MERGE, Answer, Json, Side, ok
from ..run import Run

GROUP = "rbac.authorization.k8s.io"
RBAC = "/apis/rbac.authorization.k8s.io/v1"
NS, OTHER = "access", "access-other"
API = f"/api/v1/namespaces/{NS}"
WHO = "/apis/authentication.k8s.io/v1/selfsubjectreviews"


def rule(verbs: str, resources: str, groups: str = "", names: str | None = None) -> Json:
    return {
        "verbs": verbs.split(),
        "resources": resources.split(),
        "apiGroups": groups.split(" "),
        **({"resourceNames": names.split()} if names else {}),
    }


def grant(run: Run, user: str, rules: list[Json], ns: str | None = None, kind: str = "User") -> None:
    where, role, name = (f"{RBAC}/namespaces/{ns}", "Role", user) if ns else (RBAC, "ClusterRole", user)
    run.both("POST", f"{where}/{role.lower()}s", {"metadata": {"name": name}, "rules": rules})
    run.both(
        "POST",
        f"{where}/{role.lower()}bindings",
        {
            "metadata": {"name": name},
            "roleRef": {"kind": role, "name": name},
            "subjects": [{"kind": kind, "name": user}],
        },
    )


def token(s: Side, account: str = "default", **spec: Json) -> Answer:
    return s("POST", f"{API}/serviceaccounts/{account}/token", {"spec": spec})


def escalation(run: Run) -> None:
    manage = rule("create update patch get", "roles rolebindings clusterroles clusterrolebindings", GROUP)
    held = {
        "plain": [rule("get list", "pods")],
        "named": [rule("get", "secrets", names="a")],
        "sub": [rule("get", "*/status", "*")],
        "star": [rule("*", "pods")],
        "all": [rule("get", "*", "*")],
        "escalate": [rule("escalate", "roles clusterroles", GROUP)],
        "escalate-named": [rule("escalate", "roles clusterroles", GROUP, "new")],
        "bind": [rule("bind", "clusterroles", GROUP, "w0")],
        "bind-role": [rule("bind", "roles", GROUP)],
        "url": [{"verbs": ["get"], "nonResourceURLs": ["/a/*"]}],
    }
    wanted = [
        [rule("get", "pods")],
        [rule("get watch", "pods")],
        [rule("*", "pods")],
        [rule("get", "pods/log")],
        [rule("get", "pods/status")],
        [rule("get", "*/status")],
        [rule("get", "pods/*")],
        [rule("get", "*")],
        [rule("get", "pods", "*")],
        [rule("get", "secrets")],
        [rule("get", "secrets", names="a")],
        [rule("get", "secrets", names="a b")],
        [rule("get", "secrets", names="*")],
        [rule("GET", "Pods")],
        [],
        *([{"verbs": ["get"], "nonResourceURLs": [u]}] for u in ("/a/b", "/a", "/a/*", "*", "/a/b*")),
    ]
    for i, rules in enumerate(wanted):
        run.both("POST", RBAC + "/clusterroles", {"metadata": {"name": f"w{i}"}, "rules": rules})
    users = []
    for name, rules in held.items():
        grant(run, "c-" + name, rules + [manage])
        users.append("c-" + name)
        if name != "url":
            grant(run, "n-" + name, rules + [manage], NS)
            users.append("n-" + name)
    time.sleep(1)
    for user in users:
        attempts(run, user, wanted)


def attempts(run: Run, user: str, wanted: list[Json]) -> None:
    for i, rules in enumerate(wanted):
        for where in (f"{RBAC}/namespaces/{NS}/roles", RBAC + "/clusterroles"):
            run.verdict(
                f"{user} creates {where.split('/')[-1]} {rules}",
                "POST",
                where + "?dryRun=All",
                {"metadata": {"name": "new"}, "rules": rules},
                user=user,
            )
            run.verdict(
                f"{user} binds {where.split('/')[-1]} {rules}",
                "POST",
                where[:-1] + "bindings?dryRun=All",
                {
                    "metadata": {"name": "new"},
                    "roleRef": {"kind": "ClusterRole", "name": f"w{i}"},
                    "subjects": [{"kind": "User", "name": user}],
                },
                user=user,
            )
    other_ways(run, user)


def other_ways(run: Run, user: str) -> None:
    admin = [rule("*", "*", "*")]
    run.verdict(
        f"{user} applies a role",
        "PATCH",
        f"{RBAC}/namespaces/{NS}/roles/new?dryRun=All&fieldManager=m",
        {"apiVersion": GROUP + "/v1", "kind": "Role", "metadata": {"name": "new"}, "rules": admin},
        type=APPLY,
        user=user,
    )
    run.verdict(
        f"{user} puts a role",
        "PUT",
        f"{RBAC}/namespaces/{NS}/roles/new?dryRun=All",
        {"metadata": {"name": "new"}, "rules": admin},
        user=user,
    )
    run.verdict(
        f"{user} aggregates",
        "POST",
        RBAC + "/clusterroles?dryRun=All",
        {"metadata": {"name": "new"}, "aggregationRule": {"clusterRoleSelectors": [{}]}},
        user=user,
    )
    run.verdict(
        f"{user} binds what is not there",
        "POST",
        f"{RBAC}/namespaces/{NS}/rolebindings?dryRun=All",
        {"metadata": {"name": "new"}, "roleRef": {"kind": "Role", "name": "none"}},
        user=user,
    )
    for patch in [
        {"metadata": {"labels": {"a": "b"}}},
        {"metadata": {"finalizers": ["a.b/c"]}},
        {"rules": []},
        {"subjects": []},
    ]:
        for target in (
            "clusterroles/cluster-admin",
            "clusterroles/admin",
            "clusterrolebindings/cluster-admin",
        ):
            run.verdict(
                f"{user} patches {target} {patch}",
                "PATCH",
                f"{RBAC}/{target}?dryRun=All",
                patch,
                type=MERGE,
                user=user,
            )
    for path in [
        "secrets",
        "secrets/a",
        "secrets?fieldSelector=metadata.name%3Da",
        "pods",
        "pods/a/status",
        "pods/a/log",
        "pods/a/exec",
        "",
    ]:
        run.verdict(f"{user} gets {path}", "GET", f"{API}/{path}".rstrip("/"), user=user)


def narrow_rights(run: Run) -> None:
    """A right to patch or update is no right to create."""
    grant(
        run,
        "patcher",
        [
            rule("patch update", "configmaps services endpoints"),
            rule("patch update", "leases", "coordination.k8s.io"),
        ],
        NS,
    )
    grant(run, "lister", [rule("list watch deletecollection create", "secrets", names="a")], NS)
    grant(
        run,
        "mask",
        [
            rule("impersonate", "users", names="bob"),
            rule("impersonate", "groups", names="g"),
            rule("impersonate", "userextras/k uids", "authentication.k8s.io", "v"),
        ],
    )
    grant(run, "mask", [rule("impersonate", "serviceaccounts")], NS)
    time.sleep(1)
    run.verdict(
        "apply creates",
        "PATCH",
        API + "/configmaps/x?fieldManager=m&dryRun=All",
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "x"}},
        type=APPLY,
        user="patcher",
    )
    for path in (API + "/endpoints/x", f"/apis/coordination.k8s.io/v1/namespaces/{NS}/leases/x"):
        run.verdict(
            "put creates " + path, "PUT", path + "?dryRun=All", {"metadata": {"name": "x"}}, user="patcher"
        )
    for method, q in itertools.product(
        ["GET", "DELETE", "POST"],
        [
            "",
            "metadata.name%3Da",
            "metadata.name%3D%3Da",
            "metadata.name!%3Da",
            "metadata.name%3Da,type%3Dx",
            "metadata.name%3Db,metadata.name%3Da",
            "metadata.name%3Da&fieldSelector=",
            "&fieldSelector=metadata.name%3Da",
        ],
    ):
        run.verdict(
            f"by name {method} {q}",
            method,
            f"{API}/secrets?dryRun=All&fieldSelector={q}",
            {"metadata": {"name": "a"}} if method == "POST" else None,
            user="lister",
        )


def impersonation(run: Run) -> None:
    run.both("POST", API + "/serviceaccounts", {"metadata": {"name": "mask"}})
    for path, kind in (
        (RBAC + "/clusterrolebindings", "ClusterRole"),
        (f"{RBAC}/namespaces/{NS}/rolebindings", "Role"),
    ):
        run.both(
            "POST",
            path,
            {
                "metadata": {"name": "mask-account"},
                "roleRef": {"kind": kind, "name": "mask"},
                "subjects": [{"kind": "ServiceAccount", "name": "mask", "namespace": NS}],
            },
        )
    time.sleep(1)
    masks = {s: token(s, "mask").body["status"]["token"] for s in run.sides}
    for lines in [
        "User:bob",
        "User:eve",
        "User:bob Group:g",
        "User:bob Group:g Group:system:masters",
        "Group:g",
        "Uid:v",
        "User:bob Uid:v",
        "User:bob Uid:w",
        "User:bob Extra-k:v",
        "User:bob Extra-K:v",
        "User:bob Extra-k:w",
        "User:bob Extra-l:v",
        "User:bob Extra-%6b:v",
        "User:bob User:eve",
        "User:",
        f"User:system:serviceaccount:{NS}:x",
        f"User:system:serviceaccount:{OTHER}:x",
        f"User:system:serviceaccount:{NS}:x Group:g",
        f"User:system:serviceaccount:{NS}:X_",
        f"User:system:serviceaccount:{NS}:x:y",
        "User:system:anonymous",
        "User:bob Group:system:unauthenticated",
        "User:system:node:n1",
    ]:
        headers = [("Impersonate-" + h.split(":")[0], h.split(":", 1)[1]) for h in lines.split()]
        for tokens in (masks, {}):
            run.judge(
                f"impersonate {lines} as {'mask' if tokens else 'admin'}",
                *(
                    (lambda a: a._replace(body=a.body["status"]) if ok(a) else a)(
                        s("POST", WHO, {}, token=tokens.get(s), headers=headers)
                    )
                    for s in run.sides
                ),
            )


def main(run: Run) -> None:
    run.namespace(NS)
    run.namespace(OTHER)
    escalation(run)
    narrow_rights(run)
    impersonation(run)
