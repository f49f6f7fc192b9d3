"""HelmCharts. Their Job's image is a script that prints what it was given, or k3s' own with the real helm."""

import base64

import pytest

from harness import condition, eventually, images, lab
from harness.commands import has
from harness.objects import named, rejected
from harness.own_lab import third_party
from harness.workloads import wait_event

PRINT = 'echo "$@"; echo $CHART $REPO; cat /config/*.yaml || true'
# As helm with a chart that needs more than the role edit.
NEEDY = """grep -qx kube-system /var/run/secrets/*/*/namespace || { echo roles is forbidden; exit 1; }; echo "$@" """
MARK, TRUST = "kijabi.io/cluster-admin", "kijabi.io/trust-release"


def limited(name, spec):
    """A chart that is installed with the rights of a tenant's."""
    return {"metadata": {"name": name, "annotations": {MARK: "false"}}, "spec": spec}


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
    # As older releases of k3s have left it.
    labels = {"helmcharts.helm.cattle.io/chart": "web"}
    api.secrets.create({"metadata": {"name": "chart-values-web", "labels": labels}, "type": "Opaque"})
    api.helmcharts.create(limited("web", spec=spec))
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


def record(api, name, status, revision=1):
    """What helm keeps of a revision."""
    labels = {"owner": "helm", "name": name, "status": status, "version": str(revision)}
    api.secrets.create({"metadata": {"name": f"sh.helm.release.v1.{name}.v{revision}", "labels": labels}})


def choices(api, name):
    [helm] = api.jobs.wait(f"helm-install-{name}")["spec"]["template"]["spec"]["containers"]
    variables = {it["name"]: it.get("value") for it in helm["env"]}
    return " ".join(variables[it] for it in ("FAILURE_POLICY", "SERVER_SIDE", "FORCE_CONFLICTS"))


@pytest.fixture
def idle(api, printer):
    """The spec of a chart, in a namespace whose Jobs get no pods."""
    api.resourcequotas.create(named("none", spec={"hard": {"pods": "0"}}))
    return {"chart": "x", "jobImage": printer}


def test_a_release_that_has_worked_is_reinstalled_only_on_request(api, idle):
    for name, status in {"worked": "deployed", "asked": "deployed", "by-hand": "failed"}.items():
        record(api, name, status)
    api.helmchartconfigs.create(named("client", spec={"serverSide": "false", "failurePolicy": "abort"}))
    for name, spec, wanted in [
        ("new", {"forceConflicts": True}, "reinstall auto true"),
        ("by-hand", {}, "retry auto false"),
        ("worked", {}, "retry auto false"),
        ("adopting", {"takeOwnership": True}, "retry auto false"),
        ("unseen", {"targetNamespace": "kube-public"}, "retry auto false"),
        ("asked", {"failurePolicy": "reinstall"}, "reinstall auto false"),
        ("client", {"forceConflicts": True, "serverSide": "true"}, "abort false false"),
    ]:
        api.helmcharts.create(limited(name, spec=idle | spec))
        assert choices(api, name) == wanted, name
    created = api.helmcharts.get("new")["metadata"]["creationTimestamp"]
    eventually(lambda: api.get("/history")["now"][:19] > created[:19])
    record(api, "new", "failed")
    api.jobs.delete("helm-install-new", propagationPolicy="Background")
    assert choices(api, "new") == "reinstall auto true"


def test_a_release_stays_while_another_chart_has_it(api, idle, request):
    system, name = api.within("kube-system"), api.namespace
    system.helmcharts.create(named(name, spec={"targetNamespace": name}))
    request.addfinalizer(lambda: system.helmcharts.delete(name))

    def install_and_delete():
        api.helmcharts.create(limited(name, spec=idle))
        api.jobs.wait(f"helm-install-{name}")
        api.helmcharts.delete(name)

    install_and_delete()
    wait_event(api, name, "KeptRelease")
    api.helmcharts.wait_gone(name)
    assert api.jobs.names() == api.rolebindings.names() == []
    system.helmcharts.patch(name, {"spec": {"targetNamespace": "other"}})
    install_and_delete()
    api.jobs.wait(f"helm-delete-{name}")


def test_the_default_of_k3s_definition_is_no_request_to_reinstall(api, idle, request):
    def default(**change):
        path = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/failurePolicy/default"
        api.customresourcedefinitions.patch("helmcharts.helm.cattle.io", [change | {"path": path}], "json")

    default(op="add", value="reinstall")
    request.addfinalizer(lambda: default(op="remove"))
    for name in ("defaulted", "applied"):
        record(api, name, "deployed")
    chart = limited("defaulted", spec=idle)
    eventually(lambda: "failurePolicy" in api.helmcharts.create(chart, dryRun="All")["spec"])
    api.helmcharts.create(chart)
    chart = limited("applied", spec=idle | {"failurePolicy": "reinstall"})
    chart |= {"apiVersion": "helm.cattle.io/v1", "kind": "HelmChart"}
    api.helmcharts.patch("applied", chart, "apply", fieldManager="test")
    assert choices(api, "defaulted") == "retry auto false"
    assert choices(api, "applied") == "reinstall auto false"


def test_a_failed_upgrade_is_reported_although_its_job_succeeds(api, printer):
    record(api, "web", "deployed", 9)
    record(api, "web", "failed", 10)
    api.helmcharts.create(limited("web", spec={"chart": "x", "jobImage": printer}))
    api.helmcharts.wait("web", lambda it: "revision 10" in condition(it, "Failed")["message"])
    api.helmcharts.delete("web")
    wait_event(api, "web", "UninstallFailed")


def test_charts_that_cannot_be_installed_say_why_and_do_not_hold_their_namespace(api, printer):
    api.serviceaccounts.create(named("helm-taken"))
    cases = {
        "taken": ({"chart": "x"}, "was not made for this HelmChart"),
        "blank": ({}, "neither chart nor chartContent"),
        "timeout": ({"chart": "x", "timeout": "5m --set a=b"}, "not a duration"),
        "static": ({"chart": "https://%{KUBERNETES_API}%/static/charts/x.tgz"}, "into chartContent"),
        "values": ({"chart": "x", "valuesSecrets": [{"name": "s", "keys": ["k"]}]}, "does not exist"),
    }
    for name, (spec, why) in cases.items():
        api.helmcharts.create(limited(name, spec=spec | {"jobImage": printer}))
        api.helmcharts.wait(name, lambda it: why in condition(it, "Failed")["message"])
    assert api.jobs.names() == api.rolebindings.names() == []
    api.helmcharts.create(limited("fine", spec={"chart": "x", "jobImage": printer}))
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
    api.resource(resource).create(limited("given", spec={}))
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


def test_an_administrators_chart_has_all_rights_and_no_tenant_gets_them(api, printer):
    system, tenant = api.within("kube-system"), api.as_user(cert=api.session.cert)
    tenant.session.headers["Impersonate-User"] = api.namespace
    api.roles.create(named("all", rules=[{"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]}]))
    subjects = [{"kind": "User", "name": api.namespace}]
    api.rolebindings.create(named("all", subjects=subjects, roleRef={"kind": "Role", "name": "all"}))
    api.secrets.create(named("login", stringData={"username": "me"}))
    image = images.push("needy:1", User="1000", Entrypoint=["sh", "-c", NEEDY, "sh"])
    spec = {"chart": "x", "jobImage": image, "authSecret": {"name": "login"}}
    notes = api.helmcharts.create(named("web", spec=spec))["metadata"]["annotations"]
    moved = api.helmcharts.wait("web", lambda it: it["status"]["jobName"] != "helm-install-web")
    name = moved["status"]["jobName"].removeprefix("helm-install-")
    wait_log(system, name, f"install --namespace {api.namespace}")
    assert can(system, f"helm-{name}", "create", "namespaces") and api.serviceaccounts.names() == ["default"]

    with rejected(403, "cluster-admin"):
        tenant.helmcharts.patch("web", {"spec": {"jobImage": "own"}})
    with rejected(403, "cluster-admin"):
        tenant.helmcharts.delete("web")
    migrator = api.as_user(cert=api.session.cert)
    migrator.session.headers["Impersonate-User"] = (
        "system:serviceaccount:kube-system:storage-version-migrator-controller"
    )
    assert migrator.helmcharts.patch("web", {})["metadata"]["annotations"][MARK] == notes[MARK]
    with rejected(403, "cluster-admin"):
        migrator.helmcharts.patch("web", {"spec": {"jobImage": "own"}})
    tenant.helmcharts.create({"metadata": {"name": "own", "annotations": notes}, "spec": spec})
    assert api.helmcharts.patch("own", {"spec": {"version": "2"}})["metadata"]["annotations"][MARK] == "false"
    api.helmcharts.create(
        named("open", spec=spec | {"valuesSecrets": [{"name": "login", "keys": ["username"]}]})
    )
    with rejected(403, "cluster-admin"):
        tenant.helmchartconfigs.create(named("web", spec={}))
    with rejected(403, "cluster-admin"):
        tenant.helmcharts.delete_collection(fieldSelector="metadata.name=web")
    api.helmcharts.patch("web", {"spec": {"repoCAConfigMap": {"name": "kube-root-ca.crt"}}})
    api.helmcharts.wait("web", lambda it: "takes no" in condition(it, "Failed")["message"])
    tenant.helmchartconfigs.create(named("own", spec={}))
    api.helmchartconfigs.create(limited("web", spec={"valuesContent": "a: b"}))
    with rejected(403, "cluster-admin"):
        tenant.helmchartconfigs.delete("web")
    for chart in ("own", "open", "web"):
        api.jobs.wait(f"helm-install-{chart}")
        assert not can(api, f"helm-{chart}", "create", "namespaces")
    assert not [it for it in system.secrets.names() + api.clusterrolebindings.names() if name in it]
    api.namespaces.delete(api.namespace)
    api.namespaces.wait_gone(api.namespace)


@pytest.mark.parametrize(
    "notes", [{MARK: "False"}, {MARK: "x" * 43}, {"helmcharts.cattle.io/managed-by": "kijabi"}]
)
def test_a_restored_chart_or_an_unclear_mark_is_not_signed(api, printer, notes):
    chart = api.helmcharts.create(
        {"metadata": {"name": "web", "annotations": notes}, "spec": {}}, dryRun="All"
    )
    assert chart["metadata"]["annotations"].get(MARK, "false") == "false"


def test_a_job_that_retries_and_a_config_without_a_chart_are_reported(api, printer):
    api.helmchartconfigs.create(named("traefik", spec={}))
    image = images.push("failing:1", User="1000", Entrypoint=["false"])
    api.helmcharts.create(limited("web", spec={"chart": "x", "jobImage": image}))
    api.helmcharts.wait("web", lambda it: "is retried" in condition(it, "Failed")["message"])
    wait_event(api, "traefik", "NoHelmChart")
    assert api.jobs.names() == ["helm-install-web"]


@pytest.fixture
def editor(api):
    user = api.as_user(cert=api.session.cert)
    user.session.headers["Impersonate-User"] = api.namespace
    subjects, role = [{"kind": "User", "name": api.namespace}], {"kind": "ClusterRole", "name": "edit"}
    api.rolebindings.create(named("team", subjects=subjects, roleRef=role))
    eventually(lambda: user.secrets.create(named("own")))
    return user


def wait_failure(api, name, text):
    api.helmcharts.wait(name, lambda it: text in condition(it, "Failed")["message"])


def test_only_administrators_write_the_records_of_a_job_with_all_rights(api, printer, editor):
    config = '{"auths": {"a": {}}, "credsStore": "program"}'
    editor.secrets.patch("own", {"stringData": {".dockerconfigjson": config}})
    spec = {"chart": "x", "jobImage": printer, "dockerRegistrySecret": {"name": "own"}}
    api.helmcharts.create(named("web", spec=spec))
    job = api.helmcharts.wait("web", lambda it: it["status"]["jobName"])["status"]["jobName"]
    name, first = job.removeprefix("helm-install-"), "sh.helm.release.v1.web.v1"
    copy = api.within("kube-system").secrets.get(f"chart-dockerregistrysecret-{name}")
    assert base64.b64decode(copy["data"][".dockerconfigjson"]) == b'{"auths":{"a":{}}}'
    record(api, "web", "deployed")
    labels = {"owner": "helm", "name": "web"}
    for write in (
        lambda: record(editor, "web", "deployed", 2),
        lambda: editor.configmaps.create({"metadata": {"generateName": "a", "labels": labels}}),
        lambda: editor.secrets.patch(first, {"stringData": {"release": "forged"}}),
        lambda: editor.secrets.patch(first, {"metadata": {"labels": None}}),
        lambda: editor.secrets.patch("own", {"metadata": {"labels": labels}}),
        lambda: editor.secrets.delete(first),
        lambda: editor.secrets.delete_collection(labelSelector="owner=helm"),
    ):
        with rejected(403, "only a cluster-admin"):
            write()
    editor.secrets.patch(first, {})
    record(editor, "other", "deployed")
    cleaner = api.as_user(cert=api.session.cert)
    cleaner.session.headers["Impersonate-User"] = "system:serviceaccount:kube-system:namespace-controller"
    cleaner.secrets.delete_collection()
    api.namespaces.delete(api.namespace)
    api.validatingadmissionpolicies.wait_gone(f"helm-records-{name}")


def test_only_guarded_records_let_a_job_with_all_rights_reinstall(api, printer, editor, request):
    system, name = api.within("kube-system"), api.namespace
    spec = {"chart": "x", "jobImage": printer, "targetNamespace": name}
    record(api, name, "deployed")
    system.helmchartconfigs.create(named(name, spec={"failurePolicy": "reinstall"}))
    request.addfinalizer(lambda: system.helmchartconfigs.delete(name))
    system.helmcharts.create({"metadata": {"name": name, "annotations": {TRUST: "true"}}, "spec": spec})
    request.addfinalizer(lambda: system.helmcharts.delete(name))
    request.addfinalizer(api.secrets.delete_collection)
    assert choices(system, name) == "retry auto false"
    record(api, name, "failed", 2)
    system.jobs.delete(f"helm-install-{name}", propagationPolicy="Background")
    assert choices(system, name) == "reinstall auto false"


def test_records_that_a_tenant_may_have_written_need_an_administrators_word(api, printer, editor, request):
    system, name = api.within("kube-system"), api.namespace
    spec = {"chart": "x", "jobImage": printer, "targetNamespace": name}
    record(editor, name, "deployed")
    system.helmcharts.create(named(name, spec=spec))
    request.addfinalizer(lambda: system.helmcharts.delete(name))
    wait_failure(system, name, f'{TRUST}: "true"')
    api.rolebindings.delete("team")
    system.helmcharts.patch(name, {"spec": {"timeout": "soon"}})
    wait_failure(system, name, "not a duration")
    system.helmcharts.patch(name, {"spec": {"timeout": None}})
    wait_failure(system, name, "team may have written")
    assert f"helm-{name}" not in system.serviceaccounts.names()
    system.helmcharts.patch(name, {"metadata": {"annotations": {TRUST: "true"}}})
    system.jobs.wait(f"helm-install-{name}")

    record(api, "no-tenants", "deployed")
    api.helmcharts.create(named("no-tenants", spec=spec))
    wait_event(api, "no-tenants", "MovedJob")


def test_the_accounts_of_another_release_are_tenants(api):
    metadata = {"name": "ci", "labels": {"app.kubernetes.io/managed-by": "Helm"}}
    metadata["annotations"] = {"meta.helm.sh/release-name": "onboarding"}
    subjects = [{"kind": "ServiceAccount", "name": "ci"}]
    api.rolebindings.create(
        {"metadata": metadata, "subjects": subjects, "roleRef": {"kind": "Role", "name": "ci"}}
    )
    record(api, "web", "deployed")
    eventually(lambda: api.helmcharts).create(named("web", spec={"chart": "x"}))
    wait_failure(api, "web", "ci may have written")


def test_no_failure_raises_a_chart_that_was_installed_with_edit(api, printer):
    image = images.push("needy:1", User="1000", Entrypoint=["sh", "-c", NEEDY, "sh"])
    metadata = {"name": "web", "annotations": {"kijabi.io/edit-sufficed": "earlier"}}
    api.helmcharts.create({"metadata": metadata, "spec": {"chart": "x", "jobImage": image}})
    wait_failure(api, "web", TRUST)
    assert api.jobs.names() == ["helm-install-web"]
    api.helmcharts.patch("web", {"metadata": {"annotations": {TRUST: "true"}}})
    wait_event(api, "web", "MovedJob")


def test_a_job_of_an_older_release_is_replaced_only_if_it_could_uninstall(api, idle):
    unmanaged, old = "helmcharts.helm.cattle.io/unmanaged", {}
    record(api, "worked", "deployed")
    for name in ("new", "worked"):
        api.helmcharts.create(limited(name, spec=idle))
        job = api.jobs.wait(f"helm-install-{name}")
        api.helmcharts.patch(name, {"metadata": {"annotations": {unmanaged: ""}}})
        pod = job["spec"]["template"]["spec"]
        pod["containers"][0]["env"] = []
        job = {
            "metadata": {it: job["metadata"][it] for it in ("name", "labels", "annotations")},
            "spec": {"template": {"spec": pod}},
        }

        def put_back():
            api.jobs.delete(f"helm-install-{name}", propagationPolicy="Background")
            return api.jobs.create(job)["metadata"]["uid"]

        old[name] = eventually(put_back)
        api.helmcharts.patch(name, {"metadata": {"annotations": {unmanaged: None}}})
    api.jobs.wait("helm-install-worked", lambda it: it["metadata"]["uid"] != old["worked"])
    api.jobs.wait("helm-install-new", lambda it: "kijabi.io/policy-checked" in it["metadata"]["annotations"])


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
    (tmp_path / "c/templates/role.yaml").write_text(
        '{{ if eq .Values.a "wide" }}\napiVersion: rbac.authorization.k8s.io/v1\nkind: ClusterRole\n'
        "metadata: {name: {{ .Release.Name }} }\n{{ end }}"
    )
    lab.run(helm, "package", tmp_path / "c", "--destination", tmp_path)
    spec = {"chartContent": base64.b64encode((tmp_path / "c-1.0.0.tgz").read_bytes()).decode()}
    spec |= {
        "jobImage": image,
        "targetNamespace": api.namespace,
        "valuesContent": "a: one",
        "set": {"b": "1,2"},
    }
    for place, chart in ((api.within("kube-system"), named), (api, named), (api, limited)):
        place.helmcharts.create(chart(api.namespace, spec=spec))
        assert api.configmaps.wait("made")["data"] == {"a": "one", "b": "1,2"}
        place.helmcharts.patch(api.namespace, {"spec": {"values": {"a": "two"}}})
        api.configmaps.wait("made", lambda it: it["data"]["a"] == "two")
        uid = api.configmaps.patch("made", {"data": {"a": "by hand"}})["metadata"]["uid"]
        place.helmcharts.patch(api.namespace, {"spec": {"values": {"a": "three"}}})
        place.helmcharts.wait(api.namespace, lambda it: "conflict" in condition(it, "Failed")["message"])
        place.helmcharts.patch(api.namespace, {"spec": {"forceConflicts": True}})
        assert api.configmaps.wait("made", lambda it: it["data"]["a"] == "three")["metadata"]["uid"] == uid
        place.helmcharts.wait(api.namespace, lambda it: condition(it, "Failed")["status"] == "False")
        if (place, chart) == (api, named):
            api.helmcharts.patch(api.namespace, {"spec": {"values": {"a": "wide"}}})
            assert api.configmaps.wait("made", lambda it: it["data"]["a"] == "wide")["metadata"]["uid"] == uid
            api.clusterroles.wait(api.namespace)
        place.helmcharts.delete(api.namespace)
        place.helmcharts.wait_gone(api.namespace)
        assert "made" not in api.configmaps.names() and not api.secrets.names()
    assert f"helm-kube-system-{api.namespace}" not in api.clusterrolebindings.names()
    assert api.namespace not in api.clusterroles.names()
    api.helmcharts.create(named(api.namespace, spec=spec | {"values": {"a": "wide"}}))
    api.clusterroles.wait(api.namespace)
    api.helmcharts.delete(api.namespace)
    api.clusterroles.wait_gone(api.namespace)
