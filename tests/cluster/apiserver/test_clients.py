"""Stock programs, unchanged: helm, kubectl with add-ons, and the official Python and JavaScript clients."""

import base64
import json
import re
from pathlib import Path

import pytest

from apiserver.support import allow, deployment, named, token
from harness import Kubectl, container, eventually, pod
from harness.kubectl import CLIENTS
from harness.lab import ADDRESSES, MASTER, hollow_cluster, run
from harness.pods import IDLE
from harness.version import KUBERNETES, MINOR

DATA = Path(__file__).parent / "data"


def review_badge(request, review):
    asked = review["request"]
    if request.path.startswith("/validating"):
        return allow(
            review, allowed="evil" not in asked["object"]["spec"]["hosts"], status={"message": "evil host"}
        )
    patch = json.dumps([{"op": "add", "path": "/spec/requester", "value": asked["userInfo"]["username"]}])
    return allow(review, patchType="JSONPatch", patch=base64.b64encode(patch.encode()).decode())


@pytest.mark.parametrize("program", ["helm-with-1.31", f"helm-with-{KUBERNETES}"])
def test_helm_chart_with_crds_rbac_webhooks_and_hooks(api, kubectl, servers, program):
    port = servers.https(review_badge, ADDRESSES[MASTER], f"webhook.{api.namespace}.svc")
    values = {
        "address": ADDRESSES[MASTER],
        "port": port,
        "caBundle": servers.ca_bundle,
        "host": "b.example.com",
    }
    helm = ["env", f"HOME={servers.directory}", CLIENTS / program, f"--namespace={api.namespace}"]
    release = ["badges", DATA / "chart", "--wait", "--values", servers.file("values", values)]
    try:
        run(*helm, "install", *release)
        assert kubectl("logs job/prepare") == "prepared\n"
        assert kubectl("get badges --no-headers").split() == ["first", "b.example.com"]
        viewer = api.as_user(token(api, "badges"))
        assert eventually(viewer.badges.list)[0]["spec"]["requester"] == "kubernetes-admin"
        with pytest.raises(AssertionError, match="denied the request: evil host"):
            run(*helm, "upgrade", *release, "--set=host=evil")
        run(*helm, "upgrade", *release, "--set=host=c.example.com")
        assert "c.example.com" in api.badges.get("first")["spec"]["hosts"]
    finally:
        run(*helm, "uninstall", "badges", "--wait", "--ignore-not-found")
        kubectl("delete crd badges.chart.example.com --ignore-not-found")
    assert "badges" not in api.mutatingwebhookconfigurations.names()


def test_add_on_manifests_apply_cleanly():
    with hollow_cluster(2) as api:
        kubectl, file = Kubectl(api), DATA / "addons.yaml"
        kubectl(f"apply --warnings-as-errors -f {file}")
        # On a simulated node an init container never ends, so these pods get no further.
        eventually(
            lambda: len(api.pods.list(labelSelector="app=network", fieldSelector="spec.nodeName!=")) == 2
        )
        api.deployments.wait_condition("edge", "Available")
        kubectl(f"diff -f {file}")
        kubectl(f"apply --server-side -f {file}")
        spec = {"cidr": "10.0.0.0/8", "port": "http", "slots": [0, None]}
        assert api.ranges.create(named("a", spec=spec))["spec"] == spec


@pytest.fixture(scope="module")
def namespace(module_api):
    module_api.start(pod("shell", container(f"echo started; {IDLE}")))
    eventually(lambda: module_api.logs("shell"))
    return module_api.namespace


def test_javascript_client(namespace):
    run("node", DATA / "client.mjs", CLIENTS / "npm-kubernetes-2.0", namespace)


def test_python_client(namespace, tmp_path):
    # Imported here because it takes a second, which every worker would pay.
    from kubernetes import client, config, dynamic, stream, utils, watch

    config.load_kube_config()
    core, apps = client.CoreV1Api(), client.AppsV1Api()
    web = deployment("web", 0) | {"apiVersion": "apps/v1", "kind": "Deployment"}
    utils.create_from_dict(core.api_client, web, namespace=namespace)
    apps.patch_namespaced_deployment_scale("web", namespace, {"spec": {"replicas": 1}})
    events = watch.Watch().stream(apps.list_namespaced_deployment, namespace, timeout_seconds=120)
    assert any(event["object"].status.ready_replicas == 1 for event in events)
    assert apps.delete_namespaced_deployment("web", namespace)["status"] == "Success"
    with pytest.raises(client.ApiException, match="404"):
        apps.read_namespaced_deployment("web", namespace)

    generic = dynamic.DynamicClient(core.api_client, cache_file=str(tmp_path / "discovery"))
    maps = generic.resources.get(api_version="v1", kind="ConfigMap")
    body = named("applied", apiVersion="v1", kind="ConfigMap", data={"a": "1"})
    assert maps.server_side_apply(body=body, namespace=namespace, field_manager="python").data.a == "1"

    assert "started" in core.read_namespaced_pod_log("shell", namespace)
    exec = core.connect_get_namespaced_pod_exec
    assert stream.stream(exec, "shell", namespace, command=["echo", "hello"], stdout=True) == "hello\n"


def test_python_models_accept_what_the_cluster_writes(namespace):
    """The models refuse an object that lacks a required field."""
    from kubernetes import client, config

    config.load_kube_config()
    assert client.VersionApi().get_code().minor == MINOR
    assert client.ApisApi().get_api_versions().groups and client.CoreApi().get_api_versions().versions
    own = {"namespace": namespace}
    for group in (client.CoreV1Api, client.DiscoveryV1Api, client.CoordinationV1Api, client.AppsV1Api):
        assert group().get_api_resources().resources
        for method in filter(re.compile("list_namespaced_(?!.*(http_info|content))").match, dir(group)):
            getattr(group(), method)(**own)
    assert client.CoreV1Api().list_node().items
    assert client.RbacAuthorizationV1Api().list_cluster_role().items
    assert client.FlowcontrolApiserverV1Api().list_flow_schema().items
    assert client.NetworkingV1Api().list_service_cidr().items
    assert client.ApiregistrationV1Api().list_api_service().items
