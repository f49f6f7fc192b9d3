"""Who requests are made as, and what follows from it."""

import base64
import json
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import rsa

from apiserver.oidc import RotatingProvider, provider
from apiserver.support import account, deployment, named, refused, token
from harness import Kubectl, eventually, pod
from harness.lab import hollow_cluster


def test_controllers_act_as_their_own_accounts(servers):
    policy = {"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [{"level": "Metadata"}]}
    log = servers.directory / "audit.log"
    with hollow_cluster(
        1, "--audit-policy-file=" + servers.file("policy", policy), f"--audit-log-path={log}"
    ) as api:
        api.deployments.create(deployment("web"))
        assert api.deployments.wait_condition("web", "Available")["metadata"]["generation"] == 1
        # Deleting an account invalidates the controller's token; it recovers.
        api.within("kube-system").serviceaccounts.delete("replicaset-controller")
        api.deployments.patch("web", {"spec": {"replicas": 2}})
        api.deployments.wait("web", lambda web: web["status"]["readyReplicas"] == 2)
        api.deployments.delete("web")
        eventually(lambda: not api.pods.list())
        manager = Kubectl(api).run("auth can-i create pods --as=system:kube-controller-manager")
        assert manager.stdout.strip() == "no"
    events = [json.loads(line) for line in log.read_text().split("\n")[:-1]]

    def actors(verb, resource):
        return {
            event["user"]["username"].removeprefix("system:serviceaccount:kube-system:")
            for event in events
            if event["verb"] == verb
            and event.get("responseStatus", {}).get("code") in (200, 201)
            and (event["objectRef"]["resource"], event["objectRef"].get("subresource")) == (resource, None)
        }

    assert actors("create", "replicasets") == {"deployment-controller"}
    assert actors("create", "pods") == {"replicaset-controller"}
    assert actors("delete", "replicasets") == {"generic-garbage-collector"}
    assert not [event for event in events if event.get("responseStatus", {}).get("code") == 403]


def test_patch_and_update_do_not_imply_create(bare):
    editor = account(bare, "editor", ("patch update", "*", "*"))
    with refused(403, 'cannot create resource "pods"'):
        editor.pods.patch("p", pod("p"), "apply", fieldManager="test")
    with refused(403, 'cannot create resource "leases"'):
        editor.leases.replace("l", named("l"))
    creator = account(bare, "creator", ("create patch", "", "pods"))
    for user in (creator, editor):
        user.pods.patch("p", pod("p"), "apply", fieldManager="test")


def test_the_injected_token_outlives_its_hour_but_not_its_pod(bare):
    bare.pods.create(pod("holder"))
    bound = {"apiVersion": "v1", "kind": "Pod", "name": "holder"}

    def lifetime(token):
        claims = json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "=="))
        return claims["exp"] - claims["iat"]

    injected = token(bare, "default", expirationSeconds=3607, boundObjectRef=bound)
    assert lifetime(injected) == 365 * 24 * 3600
    assert lifetime(token(bare, "default", expirationSeconds=3607)) == 3607
    assert (
        lifetime(token(bare, "default", expirationSeconds=3607, boundObjectRef=bound, audiences=["a"]))
        == 3607
    )
    bare.as_user(injected).get("/api")
    bare.pods.delete("holder")
    eventually(lambda: bare.as_user(injected).request("GET", "/api", check=False).status_code == 401)


def test_kubectl_auth_reconcile_and_impersonation(bare):
    account(bare, "viewer", ("get", "", "pods"))
    kubectl, who = Kubectl(bare), "--as=system:serviceaccount:default:viewer"
    rules = [{"verbs": ["list"], "apiGroups": [""], "resources": ["secrets"]}]
    role = named("viewer", apiVersion="rbac.authorization.k8s.io/v1", kind="Role", rules=rules)
    role["metadata"]["namespace"] = "default"
    kubectl("auth reconcile -f -", json.dumps(role))
    assert {"pods", "secrets"} <= set(kubectl(f"auth can-i --list {who}").split())
    assert "Forbidden" in kubectl.run(f"get configmaps {who}").stderr


def test_a_new_key_of_the_issuer_counts_at_once_and_unknown_ones_cause_few_fetches(servers):
    sso = RotatingProvider(servers)
    flags = [f"--oidc-issuer-url={sso.issuer}", f"--oidc-ca-file={servers.ca}", "--oidc-client-id=k8s"]
    api = servers.apiserver(*flags, "--oidc-signing-algs=ES512")

    def status(token):
        return api.as_user(token).request("GET", "/api", False).status_code

    eventually(lambda: status(sso.token()) == 200)
    assert [status(sso.token()) for _ in range(2)] == [200, 200]
    before, began = sso.fetches, time.monotonic()
    with ThreadPoolExecutor(20) as pool:
        assert set(pool.map(status, [sso.token(publish=False) for _ in range(20)])) == {401}
    assert sso.fetches - before <= 1 + time.monotonic() - began


def test_oidc_with_structured_configuration(servers):
    foreign = rsa.generate_private_key(65537, 2048)
    issuer, id_token = provider(servers, aud="k8s", sub="ann", tenant="acme", teams=["a"])
    jwt = {
        "issuer": {"url": issuer, "audiences": ["k8s"], "certificateAuthority": Path(servers.ca).read_text()},
        "claimValidationRules": [{"expression": "claims.tenant == 'acme'", "message": "another tenant"}],
        "claimMappings": {
            "username": {"expression": "'sso:' + claims.sub"},
            "groups": {"claim": "teams", "prefix": "t:"},
        },
    }
    config = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration", "jwt": [jwt]}
    api = servers.apiserver("--authentication-config=" + servers.file("authentication", config))

    def who(**changed):
        return api.as_user(id_token(**changed)).selfsubjectreviews.create({})["status"]["userInfo"]

    user = eventually(who)
    assert (user["username"], user["groups"]) == ("sso:ann", ["t:a", "system:authenticated"])
    for wrong in ({"tenant": "other"}, {"aud": "other"}, {"exp": 1}, {"signer": foreign}):
        with refused(401):
            who(**wrong)
