"""Mechanisms of the API that no conformance test asks for."""

import base64
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from apiserver.support import (
    account,
    allow,
    define,
    definition,
    deployment,
    hooked,
    named,
    refused,
    token,
    webhook,
)
from harness import Kubectl, condition, eventually

SIZED = {"type": "object", "properties": {"size": {"type": "integer"}}}


@pytest.mark.parametrize("field", ["replicas", "size"])
def test_apply_of_a_scale_shares_the_replicas(bare, field):
    resource, body = bare.deployments, deployment("web")
    if field == "size":
        paths = {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"}
        resource, body = (
            define(bare, "Pool", SIZED, subresources={"scale": paths}),
            named("web", spec={"size": 1}),
        )
    body |= {"apiVersion": resource.api_version, "kind": resource.kind}
    resource.patch("web", body, "apply", fieldManager="owner")

    def scale(replicas, **params):
        scale = {"apiVersion": "autoscaling/v1", "kind": "Scale", "spec": {"replicas": replicas}}
        return resource.patch("web/scale", scale, "apply", fieldManager="scaler", **params)

    with refused(409, 'conflict with "owner"'):
        scale(3)
    assert scale(3, force="true")["spec"] == {"replicas": 3}
    with refused(409, 'conflict with "scaler" with subresource "scale"'):
        resource.patch("web", body, "apply", fieldManager="owner")
    with refused(422):
        scale(-1)
    scale(0)
    scaled = resource.get("web")
    (entry,) = (entry for entry in scaled["metadata"]["managedFields"] if entry["manager"] == "scaler")
    assert (scaled["spec"][field], entry["fieldsV1"]) == (0, {"f:spec": {f"f:{field}": {}}})


def test_a_browser_watches_over_websocket(bare):
    account(bare, "browser", ("watch", "", "secrets"))
    encoded = base64.urlsafe_b64encode(token(bare, "browser").encode()).decode().rstrip("=")
    for name in "ab":
        bare.secrets.create(named(name))
    protocols = [f"base64url.bearer.authorization.k8s.io.{encoded}", "base64.binary.k8s.io"]
    socket = bare.as_user().websocket(bare.secrets.path(), protocols, watch="true")
    assert socket.getsubprotocol() == "base64.binary.k8s.io"
    bare.secrets.delete("a")
    events = [json.loads(socket.recv()) for _ in range(3)]
    socket.shutdown()
    seen = [(event["type"], event["object"]["metadata"]["name"]) for event in events]
    assert seen == [("ADDED", "a"), ("ADDED", "b"), ("DELETED", "a")]


def test_a_name_is_accepted_once_its_holder_is_gone(bare):
    definitions = bare.customresourcedefinitions
    lamps = define(bare, "Lamp", SIZED)
    lamps.create(named("one"))
    watch = lamps.watch()
    rival = definition("Light", SIZED)
    rival["spec"]["names"]["shortNames"] = ["lamp"]
    definitions.create(rival)
    waiting = definitions.wait_condition("lights.example.com", "NamesAccepted", "False")
    assert condition(waiting, "NamesAccepted")["reason"] == "ShortNamesConflict"
    definitions.delete("lamps.example.com")
    assert [next(watch)[0], next(watch)[0]] == ["ADDED", "DELETED"]
    definitions.wait_condition("lights.example.com", "Established")
    with refused(404):
        lamps.list()


def test_a_second_service_cidr_gives_addresses(bare):
    service = named("far", spec={"clusterIP": "10.200.0.7", "ports": [{"port": 80}]})
    with refused(422):
        bare.services.create(service)
    bare.servicecidrs.create(named("more", spec={"cidrs": ["10.200.0.0/24"]}))
    bare.servicecidrs.wait_condition("more", "Ready")
    bare.services.create(service)
    assert bare.ipaddresses.get("10.200.0.7")["spec"]["parentRef"]["name"] == "far"
    bare.services.delete("far")
    bare.ipaddresses.wait_gone("10.200.0.7")


def test_a_full_priority_level_answers_429_and_spares_others(servers):
    api = servers.apiserver("--max-requests-inflight=10", "--max-mutating-requests-inflight=10")
    noisy, quiet = (account(api, name, ("*", "", "configmaps")) for name in ("noisy", "quiet"))
    limited = {"nominalConcurrencyShares": 1, "borrowingLimitPercent": 0, "limitResponse": {"type": "Reject"}}
    level = api.prioritylevelconfigurations.create(
        named("narrow", spec={"type": "Limited", "limited": limited})
    )
    subject = {"kind": "ServiceAccount", "serviceAccount": {"namespace": "default", "name": "noisy"}}
    everything = dict.fromkeys(["verbs", "apiGroups", "resources", "namespaces"], ["*"])
    rules = [{"subjects": [subject], "resourceRules": [everything]}]
    api.flowschemas.create(
        named("noisy", spec={"priorityLevelConfiguration": {"name": "narrow"}, "rules": rules})
    )
    entered, release = threading.Event(), threading.Event()

    def hold(_, review):
        entered.set()
        release.wait(30)
        return allow(review)

    webhook(api, servers, "hold", hold, timeoutSeconds=30)
    with ThreadPoolExecutor() as pool:
        holder = pool.submit(noisy.configmaps.create, hooked("hold"))
        eventually(entered.is_set)
        response = noisy.request("GET", api.configmaps.path(), check=False)
        quiet.configmaps.list()
        release.set()
        holder.result()
    assert response.status_code == 429 and int(response.headers["Retry-After"]) >= 1
    assert response.headers["X-Kubernetes-PF-PriorityLevel-UID"] == level["metadata"]["uid"]
    noisy.configmaps.list()


def test_component_statuses(bare, kubectl):
    def health(kubectl):
        return dict(line.split()[:2] for line in kubectl("get cs --no-headers").splitlines())

    eventually(lambda: set(health(kubectl).values()) == {"Healthy"})
    assert health(Kubectl(bare)) == {
        "controller-manager": "Unhealthy",
        "scheduler": "Unhealthy",
        "etcd-0": "Healthy",
    }


def test_the_range_of_node_ports_can_be_set(servers):
    api = servers.apiserver("--service-node-port-range=80-90")
    made = api.services.create(named("low", spec={"type": "NodePort", "ports": [{"port": 80}]}))
    assert 80 <= made["spec"]["ports"][0]["nodePort"] <= 90


def test_put_creates_the_kinds_that_allow_it(bare):
    assert bare.clusterroles.replace("put", named("put"))["metadata"]["uid"]
    assert bare.services.replace("put", named("put", spec={"ports": [{"port": 80}]}))["spec"]["clusterIP"]
    with refused(404):
        bare.configmaps.replace("put", named("put"))


def test_a_new_custom_resource_has_its_default_status(bare):
    schema = {"type": "object", "properties": {"status": SIZED | {"default": {"size": 0}}}}
    gates = define(bare, "Gate", None, schema={"openAPIV3Schema": schema}, subresources={"status": {}})
    assert gates.create(named("g", status={"size": 9}))["status"] == {"size": 0}


@pytest.mark.parametrize("custom", [False, True])
def test_a_client_can_do_without_managed_fields(bare, custom):
    resource = define(bare, "Lean", SIZED) if custom else bare.configmaps
    selector = {"labelSelector": "lean"}

    def lean(method, name="", shape="", body=None, **params):
        shape = shape and f";as={shape};g=meta.k8s.io;v=v1"
        accept = {"Accept": f"application/json{shape};drop=metadata.managedFields"}
        return bare.request(method, resource.path(name), headers=accept, json=body, params=params).json()

    since = bare.get(resource.path())["metadata"]["resourceVersion"]
    watch = resource.watch(**selector)
    body = {
        "apiVersion": resource.api_version,
        "kind": resource.kind,
        "metadata": {"name": "lean", "labels": {"lean": "yes"}},
    }
    created = lean("POST", body=body)
    _, whole = next(watch)
    managers = whole["metadata"].pop("managedFields")
    assert created == whole == lean("GET", "lean") == lean("PUT", "lean", body=created)
    assert resource.get("lean")["metadata"]["managedFields"] == managers
    for shape in ("", "PartialObjectMetadata"):
        (item,) = lean("GET", shape=shape and f"{shape}List", **selector)["items"]
        event = lean("GET", shape=shape, watch=1, timeoutSeconds=1, resourceVersion=since, **selector)
        assert item["metadata"] == event["object"]["metadata"] == whole["metadata"]


def test_a_list_of_many_pieces_arrives_whole(bare):
    api = bare.within(bare.namespaces.create(named("pieces"))["metadata"]["name"])
    sizes = [1, 200_000, 30_000, 30_000, 1, 70_000]
    for number, size in enumerate(sizes):
        api.configmaps.create(named(f"m{number}", data={"a": "x" * size}))
    for encoding in ("identity", "gzip"):
        response = api.request("GET", api.configmaps.path(), headers={"Accept-Encoding": encoding})
        assert response.headers.get("Content-Encoding", "identity") == encoding
        assert [len(item["data"]["a"]) for item in response.json()["items"]] == sizes
