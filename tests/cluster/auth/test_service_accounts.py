"""Service accounts, their tokens, and reviews."""

import base64
import itertools
import json
from pathlib import Path
from urllib.parse import urlparse

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, utils

from harness import conformance, container, images, pod
from harness.lifecycle import check_lifecycle
from harness.objects import UNSCHEDULED, named

MOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"


@pytest.fixture(scope="module")
def client_pod(module_api):
    image = images.push("token-client:1", images.program("curl"))
    source = {"serviceAccountToken": {"path": "token", "audience": "vault", "expirationSeconds": 3600}}
    main = container(image=image, volumeMounts=[{"name": "vault", "mountPath": "/vault"}])
    return module_api.start(
        pod("client", main, volumes=[{"name": "vault", "projected": {"sources": [source]}}])
    )


def review(api, token, **spec):
    return api.tokenreviews.create({"spec": {"token": token, **spec}})["status"]


@conformance("should mount an API token into pods")
def test_mounted_credentials(module_api, client_pod):
    api, node = module_api, client_pod["spec"]["nodeName"]
    token, ca, namespace = (
        api.exec("client", f"cat {MOUNT}/{file}") for file in ("token", "ca.crt", "namespace")
    )
    assert (ca, namespace) == (api.configmaps.get("kube-root-ca.crt")["data"]["ca.crt"], api.namespace)
    user = review(api, token)["user"]
    assert user["username"] == f"system:serviceaccount:{namespace}:default"
    groups = {"system:authenticated", "system:serviceaccounts", f"system:serviceaccounts:{namespace}"}
    assert set(user["groups"]) == groups
    extra = {
        key.removeprefix("authentication.kubernetes.io/"): value for key, [value] in user["extra"].items()
    }
    assert extra.pop("credential-id").startswith("JTI=")
    uids = {"pod-uid": client_pod["metadata"]["uid"], "node-uid": api.nodes.get(node)["metadata"]["uid"]}
    assert extra == {"pod-name": "client", "node-name": node, **uids}


@conformance("should mount projected service account token")
def test_projected_token_is_for_its_audience_only(module_api, client_pod):
    token = module_api.exec("client", "cat /vault/token")
    assert review(module_api, token, audiences=["vault"])["authenticated"]
    assert not review(module_api, token).get("authenticated")


def decode(text):
    return base64.urlsafe_b64decode(text + "==")


@conformance("should support OIDC discovery of service account issuer")
def test_a_pod_finds_the_key_of_its_token(module_api, client_pod):
    def fetch(url):
        assert urlparse(url).scheme == "https"
        curl = f'curl -fsS --cacert {MOUNT}/ca.crt -H "Authorization: Bearer $(cat {MOUNT}/token)"'
        return json.loads(module_api.exec("client", f"{curl} {url}"))

    signed, _, signature = module_api.exec("client", "cat /vault/token").rpartition(".")
    header, claims = (json.loads(decode(part)) for part in signed.split("."))
    issuer = fetch(f"{claims['iss']}/.well-known/openid-configuration")
    assert issuer["issuer"] == claims["iss"]
    assert header["alg"] in issuer["id_token_signing_alg_values_supported"]
    [key] = [key for key in fetch(issuer["jwks_uri"])["keys"] if key["kid"] == header["kid"]]
    point, raw = b"\x04" + decode(key["x"]) + decode(key["y"]), decode(signature)
    der = utils.encode_dss_signature(int.from_bytes(raw[:32], "big"), int.from_bytes(raw[32:], "big"))
    public = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), point)
    public.verify(der, signed.encode(), ec.ECDSA(hashes.SHA256()))


@conformance("should allow opting out of API token automount")
def test_automount_of_the_pod_overrides_that_of_the_account(api):
    for index, (of_account, of_pod) in enumerate(itertools.product([None, True, False], repeat=2)):
        name = f"case-{index}"
        api.serviceaccounts.create(named(name, automountServiceAccountToken=of_account))
        made = api.pods.create(
            pod(name, serviceAccountName=name, automountServiceAccountToken=of_pod, **UNSCHEDULED)
        )
        mounts = [mount["mountPath"] for mount in made["spec"]["containers"][0].get("volumeMounts", [])]
        assert (MOUNT in mounts) == (of_account is not False if of_pod is None else of_pod), name


@conformance("should run through the lifecycle of a ServiceAccount", "should update a ServiceAccount")
def test_lifecycle(api):
    accounts, field = api.serviceaccounts, "automountServiceAccountToken"
    check_lifecycle(accounts, {})
    watch = accounts.watch(labelSelector="team")
    made = accounts.create(named("a", {"team": "x"}))
    assert next(watch) == ("ADDED", made)
    accounts.patch("a", {field: False}, "strategic")
    assert [account[field] for account in accounts.list(labelSelector="team")] == [False]
    assert accounts.update("a", lambda account: account.update({field: True}))[field] is True


@conformance("should create a serviceAccountToken and ensure a successful TokenReview")
def test_token_request(api):
    uid = api.serviceaccounts.create(named("a"))["metadata"]["uid"]
    request = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}}
    status = review(api, api.serviceaccounts.create(request, "a/token")["status"]["token"])
    assert (status["authenticated"], status["user"]["uid"], status.get("error")) == (True, uid, None)


@conformance("should guarantee kube-root-ca.crt exist in any namespace")
def test_root_ca_is_restored(api):
    name, data = "kube-root-ca.crt", {"ca.crt": Path(api.ca).read_text()}
    assert api.configmaps.get(name)["data"] == data
    api.configmaps.delete(name)
    assert api.configmaps.wait(name)["data"] == data
    api.configmaps.replace(name, named(name, data={"ca.crt": ""}))
    api.configmaps.wait(name, lambda found: found["data"] == data)


@conformance("should support SubjectReview API operations")
def test_access_reviews_agree_with_impersonation(api):
    user = f"system:serviceaccount:{api.namespace}:default"
    role = {"kind": "ClusterRole", "name": "view"}
    api.rolebindings.create(named("view", roleRef=role, subjects=[{"kind": "User", "name": user}]))
    for resource, allowed in [("configmaps", True), ("secrets", False)]:
        path = api.resource(resource).path()
        assert api.request("GET", path, check=False, headers={"Impersonate-User": user}).ok == allowed
        asked = {"verb": "list", "resource": resource, "namespace": api.namespace}
        for reviews in (api.subjectaccessreviews, api.localsubjectaccessreviews):
            answer = reviews.create({"spec": {"user": user, "resourceAttributes": asked}})
            assert answer["status"]["allowed"] == allowed
