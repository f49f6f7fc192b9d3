"""Discovery documents, the server's version, content negotiation."""

from harness import conformance, crds
from harness.objects import rejected
from harness.version import MINOR

AGGREGATED = {"Accept": "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"}
BUILT_IN = {
    "v1": "namespaces",
    "admissionregistration.k8s.io/v1": "validatingwebhookconfigurations",
    "apiextensions.k8s.io/v1": "customresourcedefinitions",
    "apiregistration.k8s.io/v1": "apiservices",
    "apps/v1": "deployments",
    "authentication.k8s.io/v1": "tokenreviews",
    "authorization.k8s.io/v1": "selfsubjectaccessreviews",
    "autoscaling/v1": "horizontalpodautoscalers",
    "autoscaling/v2": "horizontalpodautoscalers",
    "batch/v1": "jobs",
    "certificates.k8s.io/v1": "certificatesigningrequests",
    "coordination.k8s.io/v1": "leases",
    "discovery.k8s.io/v1": "endpointslices",
    "events.k8s.io/v1": "events",
    "flowcontrol.apiserver.k8s.io/v1": "flowschemas",
    "networking.k8s.io/v1": "ingresses",
    "node.k8s.io/v1": "runtimeclasses",
    "policy/v1": "poddisruptionbudgets",
    "rbac.authorization.k8s.io/v1": "roles",
    "resource.k8s.io/v1": "resourceclaims",
    "scheduling.k8s.io/v1": "priorityclasses",
    "storage.k8s.io/v1": "csinodes",
    "storagemigration.k8s.io/v1": "storageversionmigrations",
}


@conformance(
    "should support raw aggregated discovery endpoint Accept headers",
    "should support raw aggregated discovery request for CRDs",
)
def test_aggregated_documents(api):
    [boats] = crds.install(api, crds.definition(api))
    served = {
        (f"{group['metadata'].get('name', '')}/{version['version']}".lstrip("/"), entry["resource"])
        for root in ("/api", "/apis")
        for group in api.request("GET", root, headers=AGGREGATED).json()["items"]
        for version in group["versions"]
        for entry in version.get("resources", [])
    }
    assert served >= {*BUILT_IN.items(), (boats.api_version, "boats")}


@conformance("should support aggregated discovery interface", "aggregated discovery interface for CRDs")
def test_client_go_needs_only_the_aggregated_documents(api, kubectl):
    [boats] = crds.install(api, crds.definition(api))
    done = kubectl.run("api-resources -o name -v 6")
    expected = {f"{plural}.{version.rpartition('/')[0]}".rstrip(".") for version, plural in BUILT_IN.items()}
    assert set(done.stdout.split()) >= {*expected, crds.name_of(boats)}
    assert "/apis?" in done.stderr and "/apis/apps/v1" not in done.stderr


@conformance("should locate the groupVersion and a resource within each APIGroup")
def test_resource_lists(admin):
    for version, plural in BUILT_IN.items():
        document = admin.get(f"/apis/{version}/" if "/" in version else "/api/v1/")
        assert document["groupVersion"] == version
        assert plural in [entry["name"] for entry in document["resources"]]


@conformance("should validate PreferredVersion for each APIGroup")
def test_preferred_versions(admin):
    groups = {group["name"]: group for group in admin.get("/apis/")["groups"]}
    assert all(group["preferredVersion"] in group["versions"] for group in groups.values())
    # Custom groups of other tests come and go.
    for name in {version.partition("/")[0] for version in BUILT_IN} - {"v1"} | {"metrics.k8s.io"}:
        assert admin.get(f"/apis/{name}/").items() >= groups[name].items()


@conformance("should find the server version")
def test_version(admin):
    version = admin.get("/version")
    assert (version["major"], version["minor"]) == ("1", MINOR)


@conformance("should return a 406 for a backend which does not implement metadata")
def test_reviews_have_no_table(admin):
    review = {"spec": {"nonResourceAttributes": {"path": "/", "verb": "get"}}}
    table = {"Accept": "application/json;as=Table;v=v1;g=meta.k8s.io"}
    with rejected(406, "only the following media types are accepted: application/json, "):
        admin.request("POST", admin.selfsubjectaccessreviews.path(), json=review, headers=table)


@conformance("should have at least two untainted nodes")
def test_joined_workers_have_no_taints(admin):
    assert sum(not node["spec"].get("taints") for node in admin.nodes.list()) >= 2
