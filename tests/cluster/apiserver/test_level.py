"""The API level, and stored objects of other versions."""

import json
import subprocess

import pytest
from urllib3.util import SKIP_HEADER

from apiserver.gated import CERTIFICATE, projecting
from apiserver.support import account, deployment, named, refused
from apiserver.test_storage import etcdctl
from harness import Api, eventually, pod
from harness.kubectl import CLIENTS
from harness.lab import run
from harness.servers import stop
from harness.version import KUBERNETES, MINOR

KEY, OLD = "/kijabi/level", "--emulated-version=1.36"
BUNDLES = "/apis/certificates.k8s.io/v1/clustertrustbundles"
SOURCES = [{"podCertificate": CERTIFICATE}]
UNSAFE = {"ignoreStoreReadErrorWithClusterBreakingPotential": True}


def level(api):
    return api.get("/version")["emulationMinor"]


def projected(api):
    """What a template keeps of a source of 1.37, and the warning."""
    body = named("a", template=projecting("a", *SOURCES))
    response = api.request("POST", api.podtemplates.path(), json=body, params={"dryRun": "All"})
    return response.json()["template"]["spec"]["volumes"][0]["projected"]["sources"], response.headers.get(
        "Warning"
    )


@pytest.fixture
def old_store(servers):
    """Data that names no level."""
    store = servers.store()
    stop(servers.apiserver(OLD, store=store).process)
    assert etcdctl(store, "del", KEY).strip() == "1"
    return store


def test_new_kinds_fields_and_defaults_come_when_the_level_rises(servers, old_store):
    api, pinned = servers.apiserver(store=old_store), servers.apiserver(OLD, store=old_store)
    assert level(api) == "36" and not etcdctl(old_store, "get", KEY).strip()
    assert api.request("GET", BUNDLES, False).status_code == 404 and "storagemigration" not in str(
        api.get("/apis")
    )
    sources, warning = projected(api)
    assert sources == [{}] and "needs API level 1.37" in warning
    assert "preventPodSchedulingIfMissing" not in api.csidrivers.create(named("a", spec={}))["spec"]
    assert "status" not in api.csinodes.create(named("a", spec={"drivers": []}))
    metric = {
        "type": "External",
        "external": {"metric": {"name": "m"}, "target": {"type": "Value", "value": 1}},
    }
    target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"}
    scalers = api.horizontalpodautoscalers
    made = scalers.create(named("a", spec=dict(maxReplicas=1, metrics=[metric], scaleTargetRef=target)))
    assert "generation" not in made["metadata"]
    with refused(422, "greater than or equal to 1"):
        scalers.patch("a", {"spec": {"minReplicas": 0}})

    etcdctl(old_store, "put", KEY, run("kijabi", "program-versions"))
    assert projected(api) == (SOURCES, None), "a write does not wait for the next poll"
    assert level(api) == MINOR and api.get(BUNDLES)["items"] == []
    assert scalers.patch("a", {"spec": {"minReplicas": 0}})["metadata"]["generation"] == 1
    eventually(lambda: "preventPodSchedulingIfMissing" in api.csidrivers.list(resourceVersion=0)[0]["spec"])
    assert api.csidrivers.get("a")["spec"]["preventPodSchedulingIfMissing"] is False
    api.apiservices.wait("v1.storagemigration.k8s.io")
    assert projected(pinned)[0] == [{}] and level(pinned) == "36"

    main = {"name": "c", "image": "i", "resources": {"limits": {"cpu": "2"}}}
    sized = pod("a", main, resources={"limits": {"memory": "1Gi"}})
    api.serviceaccounts.create(named("default"))
    for server, limit in [(api, "2"), (pinned, None)]:
        assert server.pods.create(sized, dryRun="All")["spec"]["resources"]["limits"].get("cpu") == limit


def test_a_master_whose_release_is_too_old_gets_no_keys(servers):
    api = servers.apiserver()
    joiner = {"Impersonate-User": "system:bootstrap:abcdef", "Impersonate-Group": "system:bootstrappers"}
    subjects = [{"kind": "Group", "name": "system:bootstrappers"}]
    api.clusterrolebindings.create(
        named("a", subjects=subjects, roleRef={"kind": "ClusterRole", "name": "cluster-admin"})
    )
    path = api.within("kube-system").secrets.path("kubeadm-certs")

    def ask(agent):
        return api.request("GET", path, False, headers=joiner | {"User-Agent": agent})

    own = json.loads(run("kijabi", "program-versions"))["kijabi"]
    for agent in (f"kijabi/{own}", "kubeadm/v1.37.4 (linux/amd64)"):
        eventually(lambda: ask(agent).status_code == 404)
    # 0.2.0 sends no user agent.
    for agent, version in [("kijabi/0.4.0", "0.4.0"), (SKIP_HEADER, "0.2.0")]:
        assert ask(agent).status_code == 403 and f"{version} cannot join" in ask(agent).text


def test_the_flag_raises_the_level_for_all_servers_of_one_prefix(servers, old_store):
    assert level(servers.apiserver("--etcd-prefix=/other", store=old_store)) == MINOR
    api = servers.apiserver(store=old_store)
    assert level(api) == "36"
    stop(servers.apiserver(f"--emulated-version={KUBERNETES}", store=old_store).process)
    eventually(lambda: level(api) == MINOR)


def test_data_of_kubernetes_1_37_keeps_its_level(servers):
    store = servers.store()
    first = servers.apiserver("--cluster-defaults=never", store=store)
    first.apiservices.wait("v1.storagemigration.k8s.io")
    stop(first.process)
    etcdctl(store, "del", KEY)
    assert level(servers.apiserver(store=store)) == "37"


def test_a_server_does_not_serve_a_newer_level(servers, old_store):
    api = servers.apiserver(store=old_store)
    maps = api.configmaps
    etcdctl(old_store, "put", KEY, json.dumps({"kijabi": "9.0.0", "kubernetes": "v1.99.0"}))
    eventually(lambda: not api.request("GET", "/readyz", False).ok)
    with refused(503, "API level is 1.99"):
        maps.create(named("a"))


def test_a_field_of_a_newer_version_is_not_dropped_in_silence(servers):
    store, key = servers.store(), "/registry/deployments/default/a"
    api = servers.apiserver(store=store)
    stored = api.deployments.create(deployment("a"))
    stored["spec"]["template"]["spec"]["later"] = "kept"
    etcdctl(store, "put", key, json.dumps(stored))
    with refused(422, "spec.template.spec.later: Forbidden"):
        api.deployments.replace("a", api.deployments.get("a"))
    with refused(422, "spec.template.spec.later: Forbidden"):
        api.deployments.patch("a", {"spec": {"replicas": 2}})
    assert "kept" in etcdctl(store, "get", key)
    api.deployments.replace("a", api.deployments.get("a"), fieldValidation="Ignore")
    assert "kept" not in etcdctl(store, "get", key)

    # A ConfigMap named "a" with a field 15.
    body = b"k8s\0\x0a\x0f\x0a\x02v1\x12\x09ConfigMap\x12\x07\x0a\x03\x0a\x01a\x78\x01"
    headers = {"Content-Type": "application/vnd.kubernetes.protobuf"}
    assert "#15" in api.request("POST", api.configmaps.path(), data=body, headers=headers).headers["Warning"]

    def store_newer(name):
        """As a kube-apiserver would whose ConfigMaps have a field 15."""
        api.configmaps.create({"metadata": {"name": name, "finalizers": ["example.com/a"]}})
        accept = {"Accept": headers["Content-Type"]}
        whole = api.request("GET", api.configmaps.path(name), headers=accept).content
        # After the kind come the message's length in two bytes, the message, and two empty fields.
        message = whole[24:-4] + b"\x78\x01"
        value = whole[:22] + bytes([len(message) & 127 | 128, len(message) >> 7]) + message
        put = ["etcdctl", "--endpoints", *store, "put", f"/registry/configmaps/default/{name}"]
        subprocess.run(put, input=value, check=True, timeout=60)
        assert api.configmaps.get(name)["unknownFields"] == ["#15"]

    store_newer("b")
    with refused(422, "#15: Forbidden"):
        api.configmaps.patch("b", {"metadata": {"labels": {"a": "b"}}})
    assert "unknownFields" not in api.configmaps.patch("b", {}, fieldValidation="Ignore")
    store_newer("c")
    api.configmaps.delete("c")
    api.configmaps.update("c", lambda it: it["metadata"].pop("finalizers"))
    assert api.configmaps.names() == ["a", "b"]


def test_a_taint_rule_does_not_grow_by_what_its_selector_loses(servers):
    def field(number, *parts):
        return bytes([number << 3 | 2, len(b"".join(parts))]) + b"".join(parts)

    store = servers.store()
    api = servers.apiserver(store=store)
    kind = field(1, field(1, b"resource.k8s.io/v1alpha3"), field(2, b"DeviceTaintRule"))
    taint = field(2, field(1, b"k"), field(3, b"NoExecute"))
    for name, more, selector, unknown in [
        ("driver", b"", {"driver": "a.io"}, None),
        ("class", field(1, b"gpu"), None, ["spec.deviceSelector.#1"]),
        ("cel", field(5, field(1, field(1, b"false"))), None, ["spec.deviceSelector.#5"]),
    ]:
        spec = field(2, field(1, field(2, b"a.io"), more), taint)
        value = b"k8s\0" + kind + field(2, field(1, field(1, name.encode())), spec)
        put = ["etcdctl", "--endpoints", *store, "put", f"/registry/devicetaintrules/{name}"]
        subprocess.run(put, input=value, check=True, timeout=60)
        rule = api.devicetaintrules.get(name)
        assert (rule["spec"].get("deviceSelector"), rule.get("unknownFields")) == (selector, unknown)
        api.devicetaintrules.delete(name)


def test_an_unreadable_object_can_be_deleted_with_a_right_of_its_own(servers):
    store = servers.store()
    api = servers.apiserver(store=store)
    user = account(api, "user", ("delete", "", "secrets"))
    api.secrets.create(named("good"))
    etcdctl(store, "put", "/registry/secrets/default/bad", "k8s:enc:aescbc:v1:lost:x")
    api.secrets.delete("bad", UNSAFE | {"dryRun": ["All"]})
    for client, name, options, code, text in [
        (api, "bad", {}, 500, "unable to decode"),
        (user, "bad", UNSAFE, 403, "unsafe-delete-ignore-read-errors"),
        (api, "good", UNSAFE, 409, "decodable"),
        (api, "", UNSAFE, 422, "DELETECOLLECTION"),
        (api, "bad", UNSAFE | {"gracePeriodSeconds": 0}, 422, "cannot be set together"),
    ]:
        with refused(code, text):
            client.secrets.delete(name, options)
    api.secrets.delete("bad", UNSAFE)
    assert api.secrets.names() == ["good"]


@pytest.mark.parametrize("flags, wanted", [([], MINOR), ([OLD], "36")])
def test_test_clusters_can_be_asked_for_a_level(servers, flags, wanted):
    ask = [CLIENTS / f"kubectl-{KUBERNETES}", "get", "--raw=/version"]
    assert json.loads(run("kijabi", "test-cluster", *flags, "--", *ask))["emulationMinor"] == wanted
    assets = run("kijabi", "envtest", *flags, servers.directory / "assets").strip()
    assert level(servers.kube_apiserver(f"{assets}/kube-apiserver")) == wanted


@pytest.mark.long
def test_up_keeps_the_level_of_its_data(servers):
    data = servers.directory / "up"
    own = [
        f"--data-dir={data}",
        "--hollow=1",
        "--bind-address=127.0.0.1",
        "--secure-port=0",
        "--kubelet-port=0",
    ]
    for flags, wanted in [
        ([OLD], "36"),
        ([], "36"),
        ([f"--emulated-version={KUBERNETES}"], MINOR),
        ([], MINOR),
    ]:
        process = servers.spawn("kijabi", "--log=warn", "up", *own, *flags)
        eventually(lambda: (data / "admin.conf").exists() and Api(data / "admin.conf").nodes.list())
        assert level(Api(data / "admin.conf")) == wanted
        stop(process)
