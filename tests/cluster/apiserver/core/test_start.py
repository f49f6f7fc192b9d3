"""What a server creates at its start, what its flags change, and how it stops."""

import base64
import json
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from apiserver.oidc import provider
from apiserver.test_storage import etcdctl
from harness import container, eventually, pod
from harness.objects import named, rejected
from harness.servers import stop

DNS = "/api/v1/namespaces/kube-system/services/kube-dns"
CLASS = "/apis/storage.k8s.io/v1/storageclasses/local-path"
TRANSIENT = {"uid", "resourceVersion", "creationTimestamp", "time", "lastTransitionTime"}


def lasting(value):
    """Without what differs between two creations, and without a status that is written later."""
    if isinstance(value, list):
        return [lasting(it) for it in value if not isinstance(it, dict) or it.get("subresource") != "status"]
    if isinstance(value, dict):
        dropped = TRANSIENT | ({"status"} if value.get("kind") == "FlowSchema" else set())
        return {key: lasting(it) for key, it in value.items() if key not in dropped}
    return value


@pytest.mark.parametrize(
    "kind",
    "ClusterRole ClusterRoleBinding Role RoleBinding FlowSchema PriorityLevelConfiguration APIService".split(),
)
def test_default_objects_are_stored_in_batches_as_creates_would_store_them(admin, kind):
    resource = admin.within("kube-system").resource(kind)
    objects = eventually(resource.list)
    assert len({it["metadata"]["resourceVersion"] for it in objects}) < len(objects) or kind == "FlowSchema"
    for name in resource.names():
        sent = lasting(seeded := resource.get(name))
        manager = {"fieldManager": sent["metadata"].pop("managedFields")[0]["manager"]}
        resource.delete(name)
        # The server may have restored it already.
        assert admin.request("POST", resource.path(), False, json=sent, params=manager).status_code in (
            201,
            409,
        )
        assert lasting(resource.get(name)) == lasting(seeded)


def test_cluster_defaults_come_with_a_controller_manager_or_never(start):
    api = start("--cluster-defaults=never")
    own = [api.apiservices.path("v1beta1.metrics.k8s.io"), api.clusterroles.path("kijabi:node-policies")]
    assert {api.code(it) for it in (DNS, CLASS, *own)} == {404}
    assert [it.code(api.clusterroles.path("system:node")) for it in (api, api.as_user("bob"))] == [200, 403]
    assert 'kubernetes_healthcheck{name="etcd",type="readyz"} 1' in api.request("GET", "/metrics/slis").text
    stop(api.process)
    api = start(store=api.store)
    assert api.code(DNS) == api.code(CLASS) == 404
    api.within("kube-system").leases.create(named("kube-controller-manager"))
    eventually(lambda: api.code(DNS) == api.code(CLASS) == 200)


def test_a_restart_restores_default_roles_and_survives_a_dead_webhook(servers, start):
    def restart():
        stop(api.process)
        api.process = servers.spawn(*api.process.args)
        # Already the first answer follows the stored roles.
        assert eventually(lambda: scheduler.code("/api/v1/nodes")) == 403
        eventually(lambda: api.request("GET", "/readyz"))

    api = start("--cluster-defaults=always")
    roles, scheduler = api.clusterroles, api.as_user("scheduler")
    assert roles.names(labelSelector="kubernetes.io/bootstrapping!=rbac-defaults") == []
    assert scheduler.code("/api/v1/nodes") == 200
    pinned = {"annotations": {"rbac.authorization.kubernetes.io/autoupdate": "false"}}
    roles.patch("system:kube-scheduler", {"metadata": pinned, "rules": []})
    roles.patch("system:kube-dns", {"rules": []})
    restart()
    assert not roles.get("system:kube-scheduler")["rules"]
    assert roles.get("system:kube-dns")["rules"][0]["resources"] == ["endpoints"]
    hook = {"name": "dead.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"]}
    hook["clientConfig"] = {"service": {"namespace": "default", "name": "gone"}}
    hook["rules"] = [dict.fromkeys(["operations", "apiGroups", "apiVersions", "resources"], ["*"])]
    api.validatingwebhookconfigurations.create(named("dead", webhooks=[hook]))
    restart()


def test_two_servers_share_addresses_and_endpoints(start):
    def create(number):
        service = named(f"s{number}", spec={"ports": [{"port": 80}]})
        return (first, second)[number % 2].services.create(service)["spec"]["clusterIP"]

    def wait_for(*addresses):
        first.endpoints.wait(
            "kubernetes", lambda it: it["subsets"][0]["addresses"] == [{"ip": ip} for ip in addresses]
        )
        first.endpointslices.wait("kubernetes", lambda it: len(it["endpoints"]) == len(addresses))

    first = start("--advertise-address=192.0.2.1")
    second = start("--advertise-address=192.0.2.2", store=first.store)
    with ThreadPoolExecutor(2) as pool:
        assert len(set(pool.map(create, range(20)))) == 20
    wait_for("192.0.2.1", "192.0.2.2")
    # A server that stops leaves the endpoints at once, unless it is the last.
    for api in (second, first):
        api.process.terminate()
        assert api.process.wait() == 0
        stored = etcdctl(api.store, "get", "-w=fields", "/registry/services/endpoints/default/kubernetes")
        assert "192.0.2.1" in stored and "192.0.2.2" not in stored


def test_a_taken_port_or_a_wrong_key_ends_the_start(admin, servers, tmp_path):
    def error(*flags):
        command = ["kijabi", "apiserver", "--bind-address=127.0.0.1", f"--cert-dir={tmp_path}/pki", *flags]
        done = subprocess.run([*command, "--etcd-servers", *admin.store], capture_output=True, text=True)
        assert done.returncode == 1
        return done.stderr

    port = admin.server.rpartition(":")[2]
    assert f"listen 127.0.0.1:{port}: Address already in use" in error(f"--secure-port={port}")
    assert not list(tmp_path.iterdir())
    pair = [f"--tls-cert-file={servers.ca}", f"--tls-private-key-file={servers.key}"]
    assert f"{servers.key}: it is not the key of" in error("--secure-port=0", *pair)


def test_another_prefix_no_limits_no_plugins_and_no_privileges(admin, start):
    flags = ["--max-requests-inflight=0", "--max-mutating-requests-inflight=0", "--admission-control="]
    api = start("--etcd-prefix=other/", "--allow-privileged=false", *flags, store=admin.store)
    with rejected(422, "privileged"):
        api.pods.create(pod("p", container(securityContext={"privileged": True})))
    api.pods.create(pod("p", container(securityContext={"privileged": False})))
    assert (api.pods.names(), admin.pods.names()) == (["p"], [])
    assert etcdctl(api.store, "get", "--keys-only", "/other/pods/default/p")
    api.pods.delete("p")
    eventually(lambda: api.pods.list(resourceVersion=0) == [])


def test_a_secret_is_neither_stored_nor_audited_in_clear_text(servers, start):
    rule = {"level": "Metadata", "verbs": ["create"], "resources": [{"group": "", "resources": ["secrets"]}]}
    policy = {"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "omitStages": ["RequestReceived"]}
    aescbc = {"aescbc": {"keys": [{"name": "one", "secret": base64.b64encode(bytes(range(32))).decode()}]}}
    keys = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration"}
    keys["resources"] = [{"resources": ["secrets"], "providers": [aescbc]}]
    log = servers.directory / "audit.log"
    api = start(
        "--audit-policy-file=" + servers.file("policy", policy | {"rules": [rule, {"level": "None"}]}),
        f"--audit-log-path={log}",
        "--encryption-provider-config=" + servers.file("keys", keys),
    )
    assert api.secrets.list() == []
    api.secrets.create(named("s", stringData={"word": "swordfish"}))
    assert api.secrets.get("s")["data"] == {"word": "c3dvcmRmaXNo"}
    assert '"k8s:enc:aescbc:v1:one:' in etcdctl(api.store, "get", "-w=fields", "/registry/secrets/default/s")
    event = json.loads(eventually(log.read_text))
    assert (event["level"], event["verb"], event["user"]["username"]) == (
        "Metadata",
        "create",
        "kubernetes-admin",
    )
    assert "swordfish" not in str(event)


def test_an_issuer_redirects_to_its_keys_on_another_server(admin, servers, start):
    def issuer(request, _):
        moved = 302, {"Location": f"https://127.0.0.1:{other}/keys?appid=42"}, b""
        return moved if request.path == "/keys" else {"issuer": url, "jwks_uri": f"{url}/keys"}

    paths, url = set(), f"https://127.0.0.1:{servers.https(issuer)}"
    other = servers.https(lambda request, _: paths.add(request.path) or {"keys": []})
    api = start(
        f"--oidc-issuer-url={url}", "--oidc-client-id=k8s", f"--oidc-ca-file={servers.ca}", store=admin.store
    )
    user = api.as_user(provider(servers, iss=url)[1]())
    eventually(lambda: user.code("/api") == 401 and paths == {"/keys?appid=42"})
