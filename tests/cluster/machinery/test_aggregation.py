"""An extension API server behind an APIService, which authenticates the aggregator as real ones do."""

import json

from harness import Resource, condition, conformance, eventually, serial
from harness.objects import named
from harness.webhook import serve

GROUP = "harbour.example.com"
ROOT = f"/apis/{GROUP}/v1alpha1"


class Extension:
    """Serves `buoys` from memory. It has neither aggregated discovery nor OpenAPI v3."""

    def __init__(self, settings):
        self.settings, self.items = settings, {}

    def __call__(self, request):
        subject = dict(part[0] for part in request.connection.getpeercert()["subject"])
        assert subject["commonName"] in json.loads(self.settings["requestheader-allowed-names"])
        user = request.headers[json.loads(self.settings["requestheader-username-headers"])[0]]
        path = request.path.partition("?")[0]
        if path == ROOT:
            buoys = {"name": "buoys", "kind": "Buoy", "namespaced": True, "verbs": ["create", "list"]}
            return 200, {"kind": "APIResourceList", "groupVersion": f"{GROUP}/v1alpha1", "resources": [buoys]}
        if "/buoys" not in path:
            return 404, {}
        if request.command == "POST":
            return 201, self.items.setdefault(request.body["metadata"]["name"], request.body | {"by": user})
        if request.command == "DELETE":
            return 200, self.items.pop(path.rpartition("/")[2])
        return 200, {"apiVersion": f"{GROUP}/v1alpha1", "kind": "BuoyList", "items": [*self.items.values()]}


# Until it is available, an APIService makes discovery fail for every client.
@serial
@conformance("Should be able to support the 1.17 Sample API Server using the current Aggregator")
def test_extension_server(api, kubectl):
    system = api.within("kube-system")
    settings = system.configmaps.get("extension-apiserver-authentication")["data"]
    assert "client-ca-file" in settings
    assert system.roles.get("extension-apiserver-authentication-reader")["rules"]
    assert api.clusterroles.get("system:auth-delegator")["rules"]
    services, name = api.apiservices, f"v1alpha1.{GROUP}"
    buoys = Resource(api, f"{GROUP}/v1alpha1", "buoys", "Buoy", True)
    with serve(api, "extension", Extension(settings), settings["requestheader-client-ca-file"]) as config:
        spec = {"group": GROUP, "version": "v1alpha1", "groupPriorityMinimum": 2000, "versionPriority": 20}
        services.create(named(name, {"test": api.namespace}, spec=spec | config))
        eventually(lambda: buoys.list() == [])
        # From the first answer on, discovery has the resource and the status says so.
        assert api.resource("buoys").kind == "Buoy"
        assert condition(services.get(f"{name}/status"), "Available")["message"] == "all checks passed"

        me = api.selfsubjectreviews.create({})["status"]["userInfo"]["username"]
        assert buoys.create(named("red"))["by"] == me
        assert kubectl("get buoys -o name") == f"buoy.{GROUP}/red\n"
        assert services.patch(name, {"spec": {"versionPriority": 40}})["spec"]["versionPriority"] == 40
        assert name in services.names()
        extra = {"type": "Probed", "status": "True", "reason": "Test"}
        updated = services.update(f"{name}/status", lambda s: s["status"]["conditions"].append(extra))
        assert condition(updated, "Probed")["reason"] == "Test"
        buoys.delete("red")
        assert buoys.list() == []
        services.patch(f"{name}/status", {"status": {"conditions": [extra]}})
        assert condition(services.wait_condition(name, "Available"), "Probed")["reason"] == "Test"
        services.delete_collection(labelSelector=f"test={api.namespace}")
        eventually(lambda: GROUP not in [group["name"] for group in api.get("/apis")["groups"]])


@serial
def test_unavailable_extension_holds_a_namespace_but_not_its_content(api):
    name, service = f"v1.{GROUP}", {"namespace": api.namespace, "name": "missing"}
    spec = {"group": GROUP, "version": "v1", "groupPriorityMinimum": 2000, "versionPriority": 20}
    api.apiservices.create(named(name, spec=spec | {"service": service, "insecureSkipTLSVerify": True}))
    api.apiservices.wait_condition(name, "Available", "False")
    api.namespaces.delete(api.namespace)
    api.namespaces.wait_condition(api.namespace, "NamespaceDeletionDiscoveryFailure")
    assert api.configmaps.names() == []
    api.apiservices.delete(name)
    api.namespaces.wait_gone(api.namespace)
