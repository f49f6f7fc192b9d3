"""HelmCharts. Their Job's image is a script that prints what it was given, or k3s' own with the real helm."""

import base64

import pytest

from harness import condition, eventually, images, lab
from harness.commands import has
from harness.objects import named, rejected
from harness.own_lab import third_party
from harness.workloads import wait_event

PRINT = 'echo "$@"; echo $CHART $REPO; cat /config/*.yaml || true'


@pytest.fixture(scope="module")
def printer(admin):
    eventually(lambda: admin.helmcharts)
    return images.push("printer:1", User="1000", Entrypoint=["sh", "-c", PRINT, "sh"])


def wait_log(api, name, *parts):
    def log():
        [found] = api.pods.names(labelSelector=f"job-name=helm-install-{name}") or ["none"]
        return has(api.logs(found), *parts)

    eventually(log)


def can(api, account, verb, resource, namespace=""):
    asked = {"verb": verb, "resource": resource, "namespace": namespace}
    spec = {"user": f"system:serviceaccount:{api.namespace}:{account}", "resourceAttributes": asked}
    return api.subjectaccessreviews.create({"spec": spec})["status"]["allowed"]


def test_a_chart_is_installed_upgraded_and_uninstalled(api, printer):
    spec = {"jobImage": printer, "repo": "https://charts.example", "chart": "shop", "version": "1.2"}
    spec |= {"valuesContent": "from: chart", "set": {"hosts": "a,$(NAME)", "replicas": 2}}
    api.helmcharts.create(named("web", spec=spec))
    arguments = (
        rf"install --namespace {api.namespace} --version 1.2 --set-string hosts=a\,$(NAME) --set replicas=2"
    )
    wait_log(api, "web", arguments, "web/shop https://charts.example", "from: chart")
    assert can(api, "helm-web", "create", "secrets", api.namespace)
    assert not can(api, "helm-web", "list", "secrets", "kube-system")

    api.secrets.create(named("more", stringData={"key": "from: secret"}))
    more = {"valuesContent": "from: config", "valuesSecrets": [{"name": "more", "keys": ["key"]}]}
    api.helmchartconfigs.create(named("web", spec=more))
    wait_log(api, "web", "from: chart", "from: config", "from: secret")

    api.helmcharts.delete("web")
    api.helmcharts.wait_gone("web")
    wait_event(api, "helm-delete-web", "Completed")
    assert (api.serviceaccounts.names(), api.secrets.names(), api.rolebindings.names()) == (
        ["default"],
        ["more"],
        [],
    )


def test_charts_that_cannot_be_installed_say_why_and_do_not_hold_their_namespace(api, printer):
    api.serviceaccounts.create(named("helm-taken"))
    cases = {
        "taken": ({"chart": "x"}, "was not made for this HelmChart"),
        "blank": ({}, "neither chart nor chartContent"),
        "static": ({"chart": "https://%{KUBERNETES_API}%/static/charts/x.tgz"}, "into chartContent"),
        "values": ({"chart": "x", "valuesSecrets": [{"name": "s", "keys": ["k"]}]}, "does not exist"),
    }
    for name, (spec, why) in cases.items():
        api.helmcharts.create(named(name, spec=spec | {"jobImage": printer}))
        api.helmcharts.wait(name, lambda it: why in condition(it, "Failed")["message"])
    assert api.jobs.names() == api.rolebindings.names() == []
    api.helmcharts.create(named("fine", spec={"chart": "x", "jobImage": printer}))
    api.jobs.wait("helm-install-fine")
    api.namespaces.delete(api.namespace)
    api.namespaces.wait_gone(api.namespace)


@pytest.mark.parametrize("resource", ["helmcharts", "helmchartconfigs"])
def test_an_author_needs_the_rights_of_the_job(api, printer, resource):
    def grant(role):
        subjects, reference = [{"kind": "User", "name": api.namespace}], {"kind": "ClusterRole", "name": role}
        api.clusterrolebindings.create(named(f"{api.namespace}-{role}", subjects=subjects, roleRef=reference))

    def write(namespace):
        return user.within(namespace).resource(resource).create(named("x", spec={}), dryRun="All")

    user = api.as_user(cert=api.session.cert)
    user.session.headers["Impersonate-User"] = api.namespace
    rule = {"apiGroups": ["helm.cattle.io"], "resources": ["*"], "verbs": ["*"]}
    api.clusterroles.create(named(api.namespace, rules=[rule]))
    grant(api.namespace)
    api.resource(resource).create(named("given", spec={}))
    eventually(lambda: user.resource(resource).get("given"))
    with rejected(403, "ClusterRole edit"):
        write(api.namespace)
    with rejected(403, "ClusterRole edit"):
        user.resource(resource).patch("given", {"spec": {"valuesContent": "a: b"}})
    grant("edit")
    eventually(lambda: write(api.namespace))
    with rejected(403, "ClusterRole cluster-admin"):
        write("kube-system")
    grant("cluster-admin")
    eventually(lambda: write("kube-system"))


@pytest.mark.third_party
def test_the_real_helm(api, tmp_path):
    helm, entry = third_party("bin", "helm"), third_party("klipper-helm", "entry")
    files = images.program("bash") | images.program("jq")
    files |= {"bin/helm": helm.read_bytes(), "entry": entry.read_bytes()}
    variables = ["PATH=/usr/bin:/bin", "HOME=/home/klipper-helm"]
    image = images.push("klipper:1", files, User="1000", Entrypoint=["bash", "/entry"], Env=variables)
    (tmp_path / "c/templates").mkdir(parents=True)
    (tmp_path / "c/Chart.yaml").write_text("{apiVersion: v2, name: c, version: 1.0.0}")
    (tmp_path / "c/templates/all.yaml").write_text(
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: made}\ndata: {{ toJson .Values }}"
    )
    lab.run(helm, "package", tmp_path / "c", "--destination", tmp_path)
    spec = {"chartContent": base64.b64encode((tmp_path / "c-1.0.0.tgz").read_bytes()).decode()}
    spec |= {
        "jobImage": image,
        "targetNamespace": api.namespace,
        "valuesContent": "a: one",
        "set": {"b": "1,2"},
    }
    for place in (api.within("kube-system"), api):
        place.helmcharts.create(named(api.namespace, spec=spec))
        assert api.configmaps.wait("made")["data"] == {"a": "one", "b": "1,2"}
        place.helmcharts.patch(api.namespace, {"spec": {"values": {"a": "two"}}})
        api.configmaps.wait("made", lambda it: it["data"]["a"] == "two")
        place.helmcharts.delete(api.namespace)
        place.helmcharts.wait_gone(api.namespace)
        assert "made" not in api.configmaps.names() and not api.secrets.names()
    assert f"helm-kube-system-{api.namespace}" not in api.clusterrolebindings.names()
