"""Authentication and authorization of users, nodes and joining machines."""

import contextlib

import pytest

from apiserver.support import (
    BOOTSTRAPPERS,
    CLIENT_SIGNER,
    NODE_SIGNER,
    account,
    bootstrap_token,
    signing_request,
    token,
    whoami,
)
from harness import eventually, pod
from harness.objects import named, rejected
from harness.ports import free_port

INFO = "/api/v1/namespaces/kube-public/configmaps/cluster-info"


def review(api, token, *audiences):
    return api.tokenreviews.create({"spec": {"token": token, "audiences": audiences}})["status"]


def decide(api, path, type):
    condition = {"type": type, "status": "True", "reason": "Test"}
    request = api.certificatesigningrequests.get(path.split("/")[0])
    request["status"].setdefault("conditions", []).append(condition)
    return api.certificatesigningrequests.replace(path, request)["status"]


def test_strangers_read_only_health_and_cluster_info(admin, servers):
    admin.within("kube-public").configmaps.create(named("cluster-info", data={"kubeconfig": "k"}))
    nobody = admin.as_user()
    foreign = servers.certificate("kubernetes-admin", "/O=system:masters")
    self_signed = servers.ca, servers.ca.replace(".crt", ".key")
    for stranger in (nobody, admin.as_user(cert=foreign), admin.as_user(cert=self_signed)):
        with rejected(401, "Unauthorized") as error:
            stranger.namespaces.list()
        assert error.value.reason == "Unauthorized"
    assert {nobody.code(it) for it in ("/healthz", "/livez", "/readyz", "/version")} == {200}
    assert nobody.get(INFO)["data"] == {"kubeconfig": "k"} and nobody.code(INFO, "DELETE") == 403
    assert {nobody.code(INFO.replace("/cluster-info", it)) for it in ("", "/kube-root-ca.crt")} == {401}


def test_a_token_file_and_a_front_proxy_name_users(admin, servers):
    alice = {"username": "alice", "uid": "7", "groups": ["devs", "ops", "system:authenticated"]}
    assert whoami(admin.as_user("alice")) == alice
    assert review(admin, "alice").items() >= {"authenticated": True, "user": alice}.items()
    proxy = tuple(f"{servers.directory}/pki/front-proxy-client.{it}" for it in ("crt", "key"))
    assert whoami(admin.as_user(cert=proxy), **{"X-Remote-User": "grace"})["username"] == "grace"
    assert (me := whoami(admin, **{"X-Remote-User": "grace"}))["username"] == "kubernetes-admin"
    assert me["extra"]["authentication.kubernetes.io/credential-id"][0].startswith("X509SHA256=")


def test_a_given_client_ca_replaces_the_servers_own(admin, servers):
    flags = [f"--client-ca-file={servers.ca}", "--authorization-mode=AlwaysAllow"]
    other = admin.as_user(cert=servers.certificate("anybody"))
    port = free_port()
    flags += [f"--secure-port={port}", "--bind-address=127.0.0.1", f"--cert-dir={servers.directory}/pki"]
    servers.spawn("kijabi", "--log=error", "apiserver", "--etcd-servers", *admin.store, *flags)
    other.server = f"https://127.0.0.1:{port}"
    eventually(other.namespaces.list)
    assert other.as_user(cert=admin.session.cert).code("/api") == 401
    assert other.as_user().code(INFO, "DELETE") == 403


def test_a_token_is_valid_only_for_its_audience(api):
    vault = token(api, "default", audiences=["vault"])
    assert api.as_user(vault).code("/api") == 401
    assert review(api, vault, "vault")["user"]["username"] == f"system:serviceaccount:{api.namespace}:default"
    assert review(api, vault, "other") == {"user": {}, "error": "invalid bearer token"}


def test_users_review_only_their_own_access(admin):
    alice = admin.as_user("alice")
    own = alice.selfsubjectaccessreviews.create
    bind = {"resourceAttributes": {"verb": "create", "resource": "pods", "subresource": "binding"}}
    assert own({"spec": bind})["status"] == {"allowed": False}
    assert own({"spec": {"nonResourceAttributes": {"verb": "get", "path": "/version"}}})["status"][
        "reason"
    ] == (
        'RBAC: allowed by ClusterRoleBinding "system:discovery" of ClusterRole "system:discovery" '
        'to Group "system:authenticated"'
    )
    others = {"spec": bind | {"user": "system:kube-scheduler"}}
    assert admin.subjectaccessreviews.create(others)["status"]["allowed"]
    with rejected(403):
        alice.subjectaccessreviews.create(others)


def test_a_user_grants_only_the_rights_that_it_holds(api):
    def bind(kind, role):
        subjects = [{"kind": "User", "name": "eve"}]
        return user.rolebindings.create(named(kind, roleRef={"kind": kind, "name": role}, subjects=subjects))

    user = account(api, "owner", ("get", "", "pods"), ("create", "rbac.authorization.k8s.io", "*"))
    eventually(lambda: bind("Role", "owner"))
    with rejected(403, "not currently held"):
        bind("ClusterRole", "cluster-admin")
    rule = {"verbs": ["get", "delete"], "apiGroups": [""], "resources": ["pods"]}
    why = '"system:authenticated"]) is attempting to grant RBAC permissions not currently held:\n'
    with rejected(403, why + '{APIGroups:[""], Resources:["pods"], Verbs:["delete"]}'):
        user.roles.create(named("more", rules=[rule]))


def test_the_first_authorizer_that_allows_or_denies_decides(admin, servers, start):
    def answer(_, review):
        user, resource = review["spec"]["user"], review["spec"]["resourceAttributes"]["resource"]
        groups[user] = review["spec"]["groups"]
        status = {"allowed": (user, resource) == ("alice", "pods"), "denied": resource == "secrets"}
        return (500, {}, b"broken") if resource == "services" else {"status": status}

    groups = {}
    cluster = {"server": f"https://127.0.0.1:{servers.https(answer)}", "certificate-authority": "test-ca.crt"}
    config = {"current-context": "c", "contexts": [{"name": "c", "context": {"cluster": "k"}}]}
    file = servers.file("hook.conf", config | {"clusters": [{"name": "k", "cluster": cluster}]})
    flags = ["--authorization-webhook-version=v1", f"--authorization-webhook-config-file={file}"]
    api = start("--authorization-mode=Webhook,RBAC", *flags, store=admin.store)
    for user, codes in [
        ("alice", {"pods": 200, "configmaps": 403, "services": 500}),
        ("bob", {"services": 200, "secrets": 403}),
        ("node", {"pods/gone": 403}),
    ]:
        assert {it: api.as_user(user).code(f"/api/v1/namespaces/default/{it}") for it in codes} == codes
    assert groups["alice"] == ["devs", "ops", "system:authenticated"]


def test_a_bootstrap_token_allows_the_requests_of_kubeadm_join_until_it_is_deleted(admin):
    system = admin.within("kube-system")
    joining = system.as_user(secret := bootstrap_token(admin, "abcdef"))
    eventually(lambda: joining.get("/api"))
    assert review(admin, secret)["user"]["username"] == "system:bootstrap:abcdef"
    assert review(admin, secret, "vault")["error"] == "invalid bearer token"
    for name in ("kubeadm-config", "kubelet-config"):
        made = system.configmaps.create(named(name))
        assert joining.configmaps.get(name) == made
    assert system.as_user("node").configmaps.get("kubelet-config") == made
    paths = [system.configmaps.path("kube-proxy"), "/api/v1/nodes/w1", system.configmaps.path()]
    assert [joining.code(it) for it in paths] == [404, 404, 403]

    requests, forged = joining.certificatesigningrequests, {"username": "root", "groups": ["system:masters"]}
    made = requests.create(signing_request("w1", NODE_SIGNER, "/O=system:nodes/CN=system:node:w1", **forged))
    assert (made["spec"]["username"], made["status"]) == ("system:bootstrap:abcdef", {})
    assert made["spec"]["groups"] == ["system:bootstrappers", BOOTSTRAPPERS, "system:authenticated"]
    assert requests.names(fieldSelector="metadata.name=w1") == ["w1"]
    watch = requests.watch(
        fieldSelector="metadata.name=w1", resourceVersion=made["metadata"]["resourceVersion"]
    )
    with rejected(403):
        decide(joining, "w1/approval", "Approved")
    status = decide(admin, "w1/approval", "Approved")
    assert status["conditions"][0]["lastUpdateTime"] and status["conditions"][0]["lastTransitionTime"]
    assert next(watch)[1]["status"] == status
    system.secrets.delete("bootstrap-token-abcdef")
    eventually(lambda: joining.code("/api") == 401)


def test_signers_are_guarded(admin):
    requests, controller = admin.certificatesigningrequests, admin.as_user("signer")
    with rejected(403, f"use of {CLIENT_SIGNER} signer with system:masters group is not allowed"):
        requests.create(signing_request("evil", CLIENT_SIGNER, "/O=system:masters/CN=evil"))
    for signer, allowed in [(NODE_SIGNER, "approve sign"), (CLIENT_SIGNER, "sign"), ("example.com/any", "")]:
        requests.create(signing_request(name := signer.replace("/", "."), signer, "/CN=a"))
        for verb, subresource, type in [("approve", "approval", "Denied"), ("sign", "status", "Failed")]:
            refusal = rejected(403, f'user not permitted to {verb} requests with signerName "{signer}"')
            with contextlib.nullcontext() if verb in allowed else refusal:
                decide(controller, f"{name}/{subresource}", type)


@pytest.fixture
def node(api):
    """The client of the node n1, which has registered itself."""
    node = api.as_user("node")
    made = node.nodes.create(named("n1", {"kubernetes.io/os": "linux"}))
    assert made["spec"]["taints"][0]["key"] == "node.kubernetes.io/not-ready"
    return node


def test_a_node_changes_and_requests_certificates_only_for_itself(node):
    notes = {"kubeadm.alpha.kubernetes.io/cri-socket": "unix:///run/containerd/containerd.sock"}
    updated = node.nodes.update("n1", lambda it: it["metadata"].update(annotations=notes))
    assert updated["metadata"]["annotations"] == notes
    with rejected(403, 'nodes "n2" is forbidden: node "n1" is not allowed to modify node "n2"'):
        node.nodes.create(named("n2"))
    # Network policies select pods on all nodes.
    assert (node.code("/api/v1/pods"), node.code("/api/v1/secrets")) == (200, 403)
    node.create(signing_request("n1", NODE_SIGNER, "/CN=system:node:n1"))
    with rejected(403):
        node.create(signing_request("n2", NODE_SIGNER, "/CN=system:node:n2"))


def test_a_mirror_pod_belongs_to_its_node_and_refers_to_nothing(api, node):
    def mirror(*owners, **spec):
        metadata = {"annotations": {"kubernetes.io/config.mirror": "x"}, "ownerReferences": owners}
        return pod("mirror", metadata=metadata, nodeName="n1", **spec)

    uid = api.nodes.get("n1")["metadata"]["uid"]
    owner = dict(apiVersion="v1", kind="Node", name="n1", uid=uid, controller=True, blockOwnerDeletion=False)
    volumes = [{"name": "v", "csi": {"driver": "d", "nodePublishSecretRef": {"name": "s"}}}]
    for user, wrong, why in [
        (api, mirror(owner, volumes=volumes), "reference secrets"),
        (node, mirror(owner, volumes=volumes), "reference secrets"),
        (node, mirror(), "an owner reference set to itself"),
        (node, mirror(owner | {"uid": "other"}), "UID mismatch"),
        (node, mirror(owner | {"controller": False}), "controller owner"),
        (node, mirror(owner | {"blockOwnerDeletion": True}), "blockOwnerDeletion"),
    ]:
        with rejected(403, why):
            user.pods.create(wrong)
    node.pods.create(mirror(owner, volumes=[{"name": "v", "emptyDir": {}}]))


def test_a_node_gets_tokens_only_for_the_audiences_of_its_pods(api, node):
    api.csidrivers.create(named("d", spec={"tokenRequests": [{"audience": "csi"}]}))
    made = api.pods.create(pod("p", nodeName="n1", volumes=[{"name": "v", "csi": {"driver": "d"}}]))
    node.serviceaccounts.wait("default")
    with rejected(403):
        node.serviceaccounts.list(fieldSelector="metadata.name=default")
    bound = {"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": made["metadata"]["uid"]}
    for allowed, forbidden in [([], ["vault"]), (["csi"], ["csi", "x"])]:
        token(node, "default", audiences=allowed, boundObjectRef=bound)
        with rejected(403):
            token(node, "default", audiences=forbidden, boundObjectRef=bound)
