"""`kijabi why` on the causes of public reports, rebuilt with inputs of our own.

A case has its report, how to build it, the object that the reporter looked at, and words of
a right answer. Causes and words are model-labelled. Where a report leaves the cause open, the case
has one that gives its symptom.
"""

import pytest

from harness import container, eventually
from harness.commands import follow, has, says
from harness.storage import claim, persistent_volume
from harness.workloads import GATED, NOWHERE, job, workload

from .scene import Scene

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]
NODES = 1
HOOK, NAMESPACE = "mutatingwebhookconfiguration/{}", "ns/{}"
TERM = {"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": "kubernetes.io/hostname"}
APART = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [TERM]}}
CPU = {"resources": {"requests": {"cpu": "1m"}}}
SMALL = {"resources": {"limits": {"memory": "16Mi"}}}
ALIVE = {"periodSeconds": 1, "failureThreshold": 1, "timeoutSeconds": 20}
MOUNT = {"volumeMounts": [{"name": "data", "mountPath": "/data"}]}
DATA = [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
GONE = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["gone"]}]}
HUGE = {"resources": {"requests": {"cpu": "900"}}}
HELD = {"name": "held", "finalizers": ["example.com/operator"]}


def dead_api(s):
    spec = {"group": "dead.example.com", "version": "v1", "groupPriorityMinimum": 9, "versionPriority": 9}
    spec |= {
        "service": {"namespace": s.api.namespace, "name": "web", "port": 80},
        "insecureSkipTLSVerify": True,
    }
    s.make("apiservices", "v1.dead.example.com", spec=spec)
    eventually(lambda: "dead.example.com" in s.api.request("GET", "/apis").text)
    return s


def doomed(s):
    return s.kubectl(f"delete ns {s.api.namespace} --wait=false")


def cordon(s):
    s.api.pods.wait_condition(eventually(s.api.pods.names)[0], "PodScheduled")
    return s.kubectl("cordon hollow-0")


def labelled(**labels):
    return {"podSelector": {"matchLabels": labels}}


def with_claim(s, **spec):
    s.make("persistentvolumeclaims", **claim("data", **spec))
    return s.deploy(MOUNT, volumes=DATA)


def with_volume(s, **spec):
    s.make("persistentvolumes", **persistent_volume(s.api.namespace, storageClassName="", **spec))
    return with_claim(s, storageClassName="", volumeName=s.api.namespace)


def daemon(s, **pod):
    return s.make("daemonsets", **workload("web", pod))


# On simulated nodes.
SIMULATED = [
    (
        "kubernetes/ingress-nginx#1551",
        lambda s: s.deploy(replicas=0).expose().ingress(),
        "ing/web",
        "scaled to 0",
    ),
    (
        "kubernetes/ingress-nginx#2184",
        lambda s: s.deploy(**GATED).expose().ingress(),
        "ing/web",
        "readiness gate",
    ),
    (
        "nginx/kubernetes-ingress#448",
        lambda s: s.deploy().expose("other").ingress(),
        "ing/web",
        "app=other matches no",
    ),
    ("iam-veeramalla/go-web-app-devops#2", lambda s: s.serve().ingress(flags=""), "ing/web", "has no class"),
    (
        "canonical/microk8s#1920",
        lambda s: s.serve().ingress(flags="--annotation=kubernetes.io/ingress.class=nginx"),
        "ing/web",
        "IngressClass nginx does not exist",
    ),
    (
        "1Password/connect-helm-charts#140",
        lambda s: s.serve().ingress("web-https:80"),
        "ing/web",
        "web-https, which does not exist",
    ),
    ("goauthentik/authentik#2390", lambda s: s.serve().ingress("web:443"), "ing/web", "has no port 443"),
    (
        "Neotys-Labs/helm-neoload-web#18",
        lambda s: s.serve().ingress("web:80,tls=cert"),
        "ing/web",
        "Secret cert does not exist",
    ),
    ("kubernetes/kubernetes#42649", lambda s: s.cron(suspend=True), "cj/web", "is suspended"),
    (
        "kubernetes/kubernetes#86647",
        lambda s: s.cron(schedule="@every 5s", startingDeadlineSeconds=0),
        "cj/web",
        "startingDeadlineSeconds",
    ),
    (
        "tektoncd/pipeline#3774",
        lambda s: cordon(s.serve().budget(minAvailable=1)),
        "no/hollow-0",
        "minAvailable is 1",
    ),
    (
        "openshift/origin#31161",
        lambda s: cordon(s.serve().budget(minAvailable="100%")),
        "no/hollow-0",
        "100%",
    ),
    (
        "berops/claudie#1508",
        lambda s: cordon(s.deploy(**GATED).budget(minAvailable=1)),
        "no/hollow-0",
        "readiness gate",
    ),
    (
        "kubernetes/kubectl#172",
        lambda s: cordon(s.serve().budget(maxUnavailable=0)),
        "no/hollow-0",
        "maxUnavailable is 0",
    ),
    ("kubernetes/ingress-nginx#6515", lambda s: s.webhook("admission"), HOOK, "does not exist"),
    (
        "milvus-io/milvus-operator#129",
        lambda s: (
            s.deploy(**NOWHERE)
            .expose()
            .kubectl("wait deploy/web --for=jsonpath={.status.replicas}=1")
            .webhook()
        ),
        HOOK,
        "has no node",
    ),
    (
        "kubernetes-sigs/kubebuilder#3052",
        lambda s: s.expose().webhook().deploy(),
        "deploy/web",
        "its configuration",
    ),
    (
        "gopaddle-io/configurator#74",
        lambda s: s.expose().webhook().kubectl("create job web --image=web:1"),
        "job/web",
        "failed calling webhook",
    ),
    ("istio/istio.io#2078", lambda s: s.serve().webhook(bundle=""), HOOK, "caBundle is empty"),
    (
        "openobserve/openobserve-helm-chart#7",
        lambda s: s.autoscale(kind="Statefulset"),
        "hpa/web",
        "is StatefulSet in apps/v1 meant",
    ),
    (
        "mercari/tortoise#407",
        lambda s: s.serve().autoscale(apiVersion="extensions/v1beta1"),
        "hpa/web",
        "in apps/v1 meant",
    ),
    (
        "istio/istio#15918",
        lambda s: s.serve().autoscale(name="pilot"),
        "hpa/web",
        "deployment/pilot does not exist",
    ),
    (
        "tangcong/codis-operator#13",
        lambda s: s.deploy(containers=[container(**CPU), container(name="proxy")]).autoscale(),
        "hpa/web",
        "container proxy of",
    ),
    (
        "openshift/origin#7799",
        lambda s: s.deploy(CPU).autoscale().autoscale("twin"),
        "hpa/web",
        "twin, web all scale",
    ),
    (
        "kubernetes/kubernetes#60807",
        lambda s: doomed(s.make("configmaps", metadata=HELD)),
        NAMESPACE,
        "configmap/held waits for finalizer",
    ),
    (
        "kubernetes/kubernetes#72244",
        lambda s: doomed(dead_api(s)),
        NAMESPACE,
        "apiservice/v1.dead.example.com is not available",
    ),
    (
        "DandyDeveloper/charts#151",
        lambda s: s.serve().policy(egress=[{"to": [labelled(app="web")]}]),
        "deploy/web",
        "blocks DNS",
    ),
    (
        "DataDog/helm-charts#1606",
        lambda s: s.serve().policy(egress=[{"ports": [{"port": 443}]}]),
        "deploy/web",
        "blocks DNS",
    ),
    (
        "FootprintAI/Containarium#1492",
        lambda s: s.serve().policy(ingress=[{"from": [labelled(app="proxy")]}]),
        "svc/web",
        "only to pods that do not exist",
    ),
    (
        "kubernetes-retired/dashboard#8045",
        lambda s: s.serve().policy(ingress=[{"ports": [{"port": "https"}]}]),
        "svc/web",
        "no rule opens their port 8080",
    ),
    (
        "pascaliske/helm-charts#26",
        lambda s: s.deploy().expose(targetPort="http-tcp"),
        "svc/web",
        'is "http" meant',
    ),
    (
        "Project-HAMi/HAMi#1933",
        lambda s: s.deploy(affinity=APART).ready().kubectl("rollout restart deploy/web"),
        "deploy/web",
        "old pods may hold the place",
    ),
]
# With real containers.
REAL = [
    (
        "kubernetes/kubernetes#58748",
        lambda s: s.cron(container(image="busybox:absent"), schedule="@every 5s", concurrencyPolicy="Forbid"),
        "cj/web",
        "cannot get image",
    ),
    (
        "mondoohq/mondoo-operator#991",
        lambda s: s.cron(container("exit 4"), schedule="@every 10s"),
        "cj/web",
        "exited with code 4",
    ),
    (
        "kubernetes/kubernetes#98157",
        lambda s: s.deploy(container("sleep 8; exec tail /dev/zero", **SMALL)),
        "deploy/web",
        "but they keep restarting",
    ),
    (
        "GoogleCloudPlatform/click-to-deploy#265",
        lambda s: s.deploy(container("sleep 1; exec tail /dev/zero", **SMALL)),
        "deploy/web",
        "memory limit is 16Mi",
    ),
    (
        "syndesisio/syndesis#1616",
        lambda s: s.deploy({"livenessProbe": {"httpGet": {"port": 8080}, **ALIVE}}),
        "deploy/web",
        "Liveness probe failed",
    ),
    (
        "microsoft/OMS-docker#124",
        lambda s: s.deploy({"livenessProbe": {"exec": {"command": ["false"]}, **ALIVE}}),
        "deploy/web",
        "Liveness probe failed",
    ),
    (
        "zachomedia/cert-manager-webhook-pdns#68",
        lambda s: s.deploy(
            {"volumeMounts": [{"name": "tls", "mountPath": "/tls"}]},
            volumes=[{"name": "tls", "secret": {"secretName": "tls"}}],
        ).expose(),
        "svc/web",
        "Secret tls does not exist",
    ),
    (
        "Dynatrace/dynatrace-operator#1119",
        lambda s: (
            s.deploy(container("echo no server APIs; exit 1"))
            .expose()
            .kubectl("wait deploy/web --for=jsonpath={.status.replicas}=1")
            .webhook()
        ),
        HOOK,
        "log: no server APIs",
    ),
]
# Also with real containers.
HELD_OUT = [
    ("koti.dev/posts/pod-stuck-pending", lambda s: s.deploy(HUGE), "deploy/web", "the pod requests 900"),
    (
        "hazelcast/charts#124",
        lambda s: s.deploy({"livenessProbe": {"httpGet": {"port": 8081}, **ALIVE}}),
        "deploy/web",
        "Liveness probe failed",
    ),
    (
        "nextcloud/helm#328",
        lambda s: s.deploy(
            container("httpd -fp 80", startupProbe={"tcpSocket": {"port": 8080}, "failureThreshold": 99})
        ),
        "deploy/web",
        "8080",
    ),
    (
        "helm/helm#1764",
        lambda s: s.deploy(
            container("sleep 30; httpd -fp 80", livenessProbe={"tcpSocket": {"port": 80}, **ALIVE})
        ),
        "deploy/web",
        "Liveness probe failed",
    ),
    (
        "openimsdk/helm-charts#84",
        lambda s: s.deploy(initContainers=[container("echo no broker yet; sleep 999", "wait")]),
        "deploy/web",
        "no broker yet",
    ),
    (
        "helm/helm#6270",
        lambda s: with_claim(s, storageClassName="managed"),
        "deploy/web",
        "StorageClass managed does not exist",
    ),
    (
        "helm/helm#3468",
        lambda s: with_volume(
            s, hostPath={"path": "/nowhere"}, claimRef={"namespace": "other", "name": "db"}
        ),
        "deploy/web",
        "belongs to claim other/db",
    ),
    ("helm/charts#8630", lambda s: daemon(s, serviceAccountName="agent"), "ds/web", '"agent" not found'),
    (
        "digitalocean/csi-digitalocean#296",
        lambda s: s.make("statefulsets", **workload("web", {"volumes": DATA})),
        "sts/web",
        "claim data does not exist",
    ),
    (
        "kubernetes/kubernetes#113139",
        lambda s: with_volume(
            s, local={"path": "/nowhere"}, nodeAffinity={"required": {"nodeSelectorTerms": [GONE]}}
        ),
        "deploy/web",
        "node affinity",
    ),
    (
        "techiescamp/cka-certification-guide#53",
        lambda s: s.make("persistentvolumeclaims", **claim("data")),
        "pvc/data",
        "no pod uses it",
    ),
    (
        "kubernetes/kubernetes#37585",
        lambda s: with_volume(s, csi={"driver": "disk.example.com", "volumeHandle": "a"}),
        "deploy/web",
        "disk.example.com not found",
    ),
    (
        "zalando/skipper#1649",
        lambda s: s.deploy(container("httpd -fp 127.0.0.1:8080")).expose().ingress(),
        "ing/web",
        "127.0.0.1",
    ),
    (
        "kubernetes/ingress-nginx#3610",
        lambda s: (
            s.deploy().deploy({"ports": [{"containerPort": 8761}]}, "discovery").expose("discovery").ingress()
        ),
        "ing/web",
        "selector",
    ),
    (
        "kubernetes/ingress-nginx#8731",
        lambda s: s.deploy(container("httpd -fp 8080")).expose(targetPort=80).ingress(),
        "ing/web",
        "is 8080 meant",
    ),
    (
        "kubernetes/kubernetes#9268",
        lambda s: s.deploy(container("sleep 999; httpd -fp 8080")).expose(),
        "svc/web",
        "readiness probe",
    ),
    (
        "kubernetes/kubernetes#31369",
        lambda s: daemon(s, containers=[container(**HUGE)]),
        "ds/web",
        "the pod requests 900",
    ),
    (
        "hystax/optscale#198",
        lambda s: s.make(
            "jobs",
            **job(
                "web", pod={"initContainers": [container("echo no schema; exit 1", "wait")]}, backoffLimit=0
            ),
        ),
        "job/web",
        "no schema",
    ),
    (
        "kata-containers/kata-containers#4118",
        lambda s: s.make("runtimeclasses", s.api.namespace, handler="kata").deploy(
            runtimeClassName=s.api.namespace
        ),
        "deploy/web",
        "kata",
    ),
    (
        "cloudnativelabs/kube-router#1125",
        lambda s: s.deploy({"command": ["/usr/local/bin/router"]}),
        "deploy/web",
        "no such file",
    ),
]
# How the printed advice begins, and what `why` says once it was typed.
ADVICE = {
    "canonical/microk8s#1920": ("kubectl patch", "leads to ready pods"),
    "kubernetes/kubernetes#42649": ("kubectl patch", "no run has succeeded yet"),
    "kubernetes/kubernetes#60807": ("kubectl patch", "was deleted"),
    "kubernetes/kubernetes#72244": ("kubectl delete", "was deleted"),
    "Project-HAMi/HAMi#1933": ("kubectl patch", "has 1 of 1 pods ready"),
}


def check(api, sh, report, build, subject, words):
    build(Scene(api, sh))
    subject = subject.format(api.namespace)
    text = eventually(lambda: has(sh(f"kijabi why {subject}"), words), timeout=100)
    print(text)
    eventually(lambda: sh.json(f"kijabi why {subject}")["healthy"] is not True)
    if report in ADVICE:
        follow(sh, text, ADVICE[report][0])
        says(sh, subject, ADVICE[report][1])


@pytest.mark.parametrize("case", SIMULATED, ids=lambda case: case[0])
def test_simulated(hollow, sh, case):
    try:
        check(hollow, sh, *case)
    finally:
        hollow.nodes.patch("hollow-0", {"spec": {"unschedulable": False}})
        for resource in (hollow.poddisruptionbudgets, hollow.cronjobs, hollow.deployments):
            resource.delete_collection()


@pytest.mark.parametrize("case", REAL + HELD_OUT, ids=lambda case: case[0])
def test_real(api, sh, case):
    check(api, sh, *case)
