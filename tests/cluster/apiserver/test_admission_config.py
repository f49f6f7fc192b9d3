"""`--admission-control-config-file` and the selection of plugins."""

import pytest

from apiserver.support import allow, hooked, named, refused, webhook
from harness import pod

CONFIG = "apiserver.config.k8s.io/v1"


def start(servers, *flags, **plugin):
    file = servers.file("admission", dict(apiVersion=CONFIG, kind="AdmissionConfiguration", plugins=[plugin]))
    flags = [f"--admission-control-config-file={file}", "--disable-admission-plugins=ServiceAccount", *flags]
    return servers.apiserver(*flags)


def pod_security(**fields):
    return dict(
        apiVersion="pod-security.admission.config.k8s.io/v1", kind="PodSecurityConfiguration", **fields
    )


def test_pod_security_defaults_and_exemptions(servers):
    exemptions = {"namespaces": ["kube-system"], "usernames": ["ops"], "runtimeClasses": ["vm"]}
    defaults = {"enforce": "baseline", "enforce-version": "v1.30", "warn": "restricted"}
    servers.file("pod-security", pod_security(defaults=defaults, exemptions=exemptions))
    tokens = "--token-auth-file=" + servers.file("tokens", "secret,ops,1,system:masters")
    api = start(servers, tokens, name="PodSecurity", path="pod-security")
    with refused(403, 'violates PodSecurity "baseline:v1.30"'):
        api.pods.create(pod("a", hostPID=True))
    assert "restricted:latest" in api.request("POST", api.pods.path(), json=pod("a")).headers["Warning"]

    api.within("kube-system").pods.create(pod("b", hostPID=True))
    api.as_user("secret").pods.create(pod("c", hostPID=True))
    api.runtimeclasses.create(named("vm", handler="vm"))
    api.pods.create(pod("d", hostPID=True, runtimeClassName="vm"))
    api.namespaces.patch(
        "default", {"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "privileged"}}}
    )
    api.pods.create(pod("e", hostPID=True))


def test_limited_resources_need_a_quota(servers):
    scope = {"scopeName": "PriorityClass", "operator": "In", "values": ["system-node-critical"]}
    limited = [
        {"resource": "pods", "matchScopes": [scope]},
        {"resource": "services", "matchContains": ["nodeports"]},
    ]
    config = dict(apiVersion=CONFIG, kind="ResourceQuotaConfiguration", limitedResources=limited)
    api = start(servers, name="ResourceQuota", configuration=config)
    api.pods.create(pod("ordinary"))
    with refused(403, "insufficient quota to consume: services.nodeports"):
        api.services.create(named("s", spec={"type": "NodePort", "ports": [{"port": 80}]}))
    critical = pod("critical", priorityClassName="system-node-critical")
    with refused(
        403, "insufficient quota to match these scopes: [{PriorityClass In [system-node-critical]}]"
    ):
        api.pods.create(critical)
    api.resourcequotas.create(named("q", spec={"scopeSelector": {"matchExpressions": [scope]}}))
    api.pods.create(critical)


def test_webhooks_see_the_configured_credentials(servers):
    user = {"token": "letmein", "client-certificate": servers.cert, "client-key": servers.key}
    kubeconfig = servers.file("webhooks", {"users": [{"name": "*", "user": user}]})
    config = dict(apiVersion=CONFIG, kind="WebhookAdmissionConfiguration", kubeConfigFile=kubeconfig)
    api = start(servers, name="ValidatingAdmissionWebhook", configuration=config)
    seen = []

    def answer(request, review):
        seen.append((request.headers["Authorization"], request.connection.getpeercert()["subject"][0][0]))
        return allow(review)

    webhook(api, servers, "who", answer)
    api.configmaps.create(hooked("who"))
    assert seen == [("Bearer letmein", ("commonName", "local"))]


def test_optional_plugins(servers):
    api = servers.apiserver(
        "--enable-admission-plugins=NodeRestriction,AlwaysPullImages,DenyServiceExternalIPs"
    )
    api.serviceaccounts.create(named("default"))
    assert api.pods.create(pod("p"))["spec"]["containers"][0]["imagePullPolicy"] == "Always"
    api.services.create(named("s", spec={"ports": [{"port": 80}]}))
    with refused(403, "external IPs"):
        api.services.patch("s", {"spec": {"externalIPs": ["192.0.2.1"]}})


def test_a_mistake_stops_the_server(servers, capfd):
    with pytest.raises(RuntimeError):
        start(servers, name="PodSecurity", configuration=pod_security(defaults={"enforce": "strict"}))
    assert 'defaults.enforce: Invalid value: "strict"' in capfd.readouterr().err
    with pytest.raises(RuntimeError):
        servers.apiserver("--enable-admission-plugins=Typo")
    assert 'admission plugin "Typo" is unknown' in capfd.readouterr().err
