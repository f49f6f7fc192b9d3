"""Malformed requests, protobuf, custom resources, and requests that other servers answer."""

import json

import pytest

from apiserver.test_storage import etcdctl
from harness import condition, crds, eventually, pod
from harness.commands import pki_of
from harness.csi import Message
from harness.lab import hollow_cluster, run
from harness.objects import named, rejected

PROTOBUF = "application/vnd.kubernetes.protobuf"
DEFAULT = "/api/v1/namespaces/default"


def curl(api, path, *options):
    """The answer to a request over HTTP/2, whose path is sent as it is."""
    if api.session.cert:
        options += ("--cert", api.session.cert[0], "--key", api.session.cert[1])
    return run(
        "curl", "-sS", "--noproxy", "*", "--path-as-is", "--cacert", api.ca, *options, api.server + path
    )


def test_paths_do_not_lead_elsewhere(admin):
    paths = ["/api/v1//pods", "/api/v1/namespaces/%2e%2e%2fkube-system/secrets/x"]
    for part in ("..", "%2e%2e", "a%2fb"):
        paths += [f"/api/v1/namespaces/{part}/pods", f"{DEFAULT}/configmaps/{part}"]
    assert {json.loads(curl(admin, it))["reason"] for it in paths} == {"BadRequest"}


def test_bad_bodies_get_a_status(admin, servers):
    maps, large = f"{DEFAULT}/configmaps", json.dumps(named("x", data={"k": "x" * (3 << 20)}))
    deep = '{"metadata": {"name": "x"}, "x": ' + "[" * 10_001 + "]" * 10_001 + "}"
    for user, path, type, body, code, text in [
        (admin, maps, "yaml", "metadata: [x\n", 400, "yaml"),
        (admin, maps, "yaml", deep, 400, "BadRequest"),
        (admin, maps, "json", deep, 400, "BadRequest"),
        (admin, maps, "json", large, 413, "RequestEntityTooLarge"),
        # These are answered before their bodies are read.
        (admin, f"{DEFAULT}/gadgets", "json", large, 404, "the server could not find the requested resource"),
        (admin, "/apis/gadgets/v1/things", "json", large, 404, ""),
        (admin.as_user(), maps, "json", large, 401, "Unauthorized"),
    ]:
        options = ["-HExpect:", f"-HContent-Type: application/{type}", "-w %{http_code}"]
        said = curl(user, path, *options, "--data-binary", "@" + servers.file("body", body))
        assert said.endswith(f" {code}") and text in said
    with rejected(413):
        admin.request("POST", maps, data=large)
    assert admin.code("/version", "HEAD") == 200
    assert "content-length: " in curl(admin, "/version", "--head", "--http2")
    schema = admin.request("GET", maps).headers["X-Kubernetes-PF-FlowSchema-UID"]
    assert schema == admin.flowschemas.get("exempt")["metadata"]["uid"]


def protobuf(api, path, method="GET", shape="", **options):
    """The status code, and the type and bytes in the envelope."""
    response = api.request(method, path, False, headers={"Accept": PROTOBUF + shape}, **options)
    assert response.headers["Content-Type"].startswith(PROTOBUF) and response.content.startswith(b"k8s\0")
    envelope = Message(response.content[4:])
    type = Message(envelope[1][0])
    return response.status_code, f"{type.text(1)} {type.text(2)}", envelope[2][0]


@pytest.mark.parametrize("kind", ["ConfigMap", "Service", "EndpointSlice", "ClusterRole"])
def test_protobuf_has_what_json_has(api, kind):
    body = {
        "ConfigMap": {"data": {"k": "v"}},
        "Service": {"spec": {"ports": [{"port": 80}]}},
        "EndpointSlice": {"addressType": "IPv4", "endpoints": [{"addresses": ["192.0.2.1"]}]},
        "ClusterRole": {"aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"a": "b"}}]}},
    }[kind]
    resource = api.resource(kind)
    type = f"{resource.api_version} {kind}"
    assert protobuf(api, resource.path(), "POST", json=named("a", {"own": "x"}, **body))[:2] == (201, type)
    shown, (_, _, item) = resource.get("a"), protobuf(api, resource.path("a"))
    # The second list is made of what the first has cached.
    for _ in range(2):
        code, list_type, items = protobuf(api, f"{resource.path()}?labelSelector=own")
        assert (code, list_type, Message(items)[2]) == (200, f"{type}List", [item])
        assert int(Message(Message(items)[1][0]).text(2)) >= int(shown["metadata"]["resourceVersion"])
    whole = api.request("GET", resource.path("a"), headers={"Accept": PROTOBUF}).content
    assert (
        api.request("PUT", resource.path("a"), data=whole, headers={"Content-Type": PROTOBUF}).json() == shown
    )


def test_watches_and_errors_in_protobuf_and_an_object_in_gzip(api):
    maps, data = api.configmaps, {"k": "x" * 200_000}
    maps.create(named("a", data=data))
    packed = api.request("GET", maps.path("a"), headers={"Accept-Encoding": "gzip"})
    assert packed.headers["Content-Encoding"] == "gzip" and packed.json()["data"] == data
    assert packed.raw.tell() < 10_000
    with api.request("GET", f"{maps.path()}?watch=1", headers={"Accept": PROTOBUF}, stream=True) as watch:
        assert watch.headers["Content-Type"] == f"{PROTOBUF};stream=watch"
        for type in ("ADDED", "DELETED"):
            event = Message(watch.raw.read(int.from_bytes(watch.raw.read(4), "big")))
            envelope = Message(Message(event[2][0])[1][0][4:])
            assert (event.text(1), Message(envelope[2][0]).map(2)) == (type, data)
            maps.delete_collection()
    code, type, status = protobuf(api, maps.path("a"))
    assert (code, type, (status := Message(status))[6]) == (404, "v1 Status", [404])
    assert (status.text(3), status.text(4)) == ('configmaps "a" not found', "NotFound")


def test_a_custom_resource_from_its_definition_to_its_deletion(api):
    scale = {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"}
    crd = crds.definition(api, group="example.com", v1=crds.ANYTHING, v1beta1=crds.ANYTHING)
    crd["spec"]["versions"][0]["subresources"] = {"status": {}, "scale": scale}
    boats, older = crds.install(api, crd)
    assert len(api.get("/apis/example.com/v1")["resources"]) == 3
    assert api.get("/apis/example.com")["preferredVersion"]["version"] == "v1"
    assert "com.example.v1.Boat" in api.get("/openapi/v3/apis/example.com/v1")["components"]["schemas"]
    made = boats.create(named("a", spec={"size": 3}))
    assert boats.replace("a/status", made | {"spec": {}, "status": {"size": 2}})["spec"] == {"size": 3}
    scaled = api.request("PUT", boats.path("a/scale"), json=named("a", spec={"replicas": 6})).json()
    assert (scaled["spec"], scaled["status"]) == ({"replicas": 6}, {"replicas": 2})
    old = older.get("a")
    assert (old["apiVersion"], old["spec"]["size"], old["metadata"]["generation"]) == (
        older.api_version,
        6,
        2,
    )

    code, _, status = protobuf(api, boats.path())
    assert code == 406 and Message(status).text(3).endswith(f"application/json, application/yaml, {PROTOBUF}")
    assert api.request("GET", boats.path(), headers={"Accept": f"{PROTOBUF},application/json"}).json()[
        "items"
    ]
    _, _, partial = protobuf(api, boats.path(), shape=";as=PartialObjectMetadataList;g=meta.k8s.io;v=v1")
    assert Message(Message(Message(partial)[2][0])[1][0]).text(1) == "a"

    keys = ["get", "--prefix", "--keys-only", "/registry/example.com/"]
    assert etcdctl(api.store, *keys)
    api.customresourcedefinitions.delete("boats.example.com")
    api.customresourcedefinitions.wait_gone("boats.example.com")
    boats.wait_gone("")
    assert not etcdctl(api.store, *keys) and crds.install(api, crd)[0].list() == []


def test_an_extension_behind_an_external_name(api, servers):
    def answer(request, _):
        if request.headers["Upgrade"]:
            request.wfile.write(b"HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n")
            request.wfile.write(request.rfile.read(4))
        return {
            root: {"kind": "APIResourceList", "groupVersion": "ext.example.com/v1", "resources": []},
            f"{root}/things": {"user": request.headers["X-Remote-User"]},
            "/openapi/v3": {"paths": {root[1:]: {"serverRelativeURL": f"/openapi/v3{root}?hash=1"}}},
            f"/openapi/v3{root}": {"openapi": "3.0.0"},
        }.get(request.path.partition("?")[0], (404, {}, b""))

    root, name = "/apis/ext.example.com/v1", "v1.ext.example.com"
    settings = api.within("kube-system").configmaps.wait("extension-apiserver-authentication")["data"]
    ca = servers.file("proxy-ca", settings["requestheader-client-ca-file"])
    port = servers.https(answer, name=f"ext.{api.namespace}.svc", client_ca=ca)
    api.services.create(named("ext", spec={"type": "ExternalName", "externalName": "localhost"}))
    spec = {"group": "ext.example.com", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 100}
    spec |= {
        "caBundle": servers.ca_bundle,
        "service": {"namespace": api.namespace, "name": "ext", "port": port},
    }
    api.apiservices.create(named(name, spec=spec))
    api.apiservices.wait(name, lambda it: condition(it, "Available")["reason"] == "Passed")
    assert eventually(lambda: api.get(f"{root}/things")) == {"user": "kubernetes-admin"}
    assert api.as_user("alice").code(f"{root}/things") == 403
    assert "ext.example.com" in [it["name"] for it in api.get("/apis")["groups"]]
    assert api.get("/apis/ext.example.com")["preferredVersion"]["version"] == "v1"
    assert api.get(api.get("/openapi/v3")["paths"][root[1:]]["serverRelativeURL"]) == {"openapi": "3.0.0"}
    upgrade = {"Connection": "Upgrade", "Upgrade": "echo"}
    with api.request("GET", f"{root}/things/x/echo", headers=upgrade, stream=True) as response:
        response.raw.connection.sock.sendall(b"ping")
        assert (response.status_code, response.raw.connection.sock.recv(4)) == (101, b"ping")

    api.services.delete("ext")
    api.apiservices.patch(name, named(name, {"look": "again"}))
    api.apiservices.wait(name, lambda it: condition(it, "Available")["reason"] == "ServiceNotFound")
    eventually(lambda: api.code(f"{root}/things") == 503)
    assert api.request("GET", f"{root}/things", False).text == "service unavailable\n"


def test_logs_come_only_from_a_trusted_node_at_an_allowed_address(api, servers):
    def answer(request, _):
        return (400, {}, b"is waiting to start\n") if "previous" in request.path else request.path.encode()

    def place(api, name, port):
        status = {"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}]}
        api.nodes.create(
            named(name, status=status | {"daemonEndpoints": {"kubeletEndpoint": {"Port": port}}})
        )
        return api.pods.create(pod(name, nodeName=name))["metadata"]["name"]

    foreign = servers.https(answer)
    with rejected(500, "address not allowed"):
        api.logs(place(api, "loopback", foreign))
    # Only `kijabi up` allows nodes on loopback.
    with hollow_cluster(1, "--ingress-ports=none") as up:
        with rejected(500, "tls: "):
            up.logs(place(up, "foreign", foreign))
        pair = servers.certificate("p", "", "-CA", pki_of(up) / "ca.crt", "-CAkey", pki_of(up) / "ca.key")
        place(up, "p", servers.https(answer, pair=pair, client_ca=up.ca))
        assert up.logs("p", follow="true", x=1) == "/containerLogs/default/p/main?follow=true"
        with rejected(400, "container z is not valid for pod p"):
            up.logs("p", container="z")
        with rejected(400) as error:
            up.logs("p", previous="true")
        assert (error.value.reason, error.value.message) == ("BadRequest", "is waiting to start")
