"""The code blocks of the pages on workloads, pasted into a shell on a machine of `kijabi init`."""

import json
from datetime import datetime, timedelta

import pytest
import yaml

from harness import container, crds, eventually, pod
from harness.commands import moment
from harness.objects import named, replicated
from harness.pages import ROOT, example
from life import long
from life.reader import WEB, apply, paste, shell, stand_in

pytestmark = [long, pytest.mark.timeout(600)]


def test_ingress(cluster, master):
    cluster.client().deployments.create(replicated("Deployment", "web", 1, WEB))
    paste(
        master,
        """kubectl expose deployment web --port 80
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=shop.example -keyout key -out crt
        kubectl create secret tls shop-certificate --cert crt --key key""",
    )
    curl = f"curl -si --noproxy '*' --connect-to ::{master.address}: --cacert crt"
    paste(master, example("ingress.md", "sh", "create ingress"))
    eventually(lambda: "hello" in paste(master, f"{curl} https://shop.example"))

    # The real one asks for the password at a terminal.
    htpasswd = 'htpasswd() { echo "$3:$(openssl passwd -apr1 secret)" >$2; }\n'
    paste(master, htpasswd + example("ingress.md", "sh", "htpasswd"))
    eventually(lambda: " 401" in paste(master, f"{curl} https://shop.example"))
    eventually(lambda: "hello" in paste(master, f"{curl} -L -u alice:secret --location-trusted shop.example"))

    paste(master, "kubectl create namespace payments")
    paste(master, "kubectl -n payments create ingress pay --rule='shop.example/pay*=pay:80'")
    eventually(lambda: "HostTaken" in paste(master, "kubectl -n payments describe ingress pay"))
    paste(master, example("ingress.md", "sh", "share-with"))
    eventually(lambda: "payments/pay" in paste(master, f"{curl} https://shop.example/pay"))

    paste(master, "kubectl create namespace authentik")
    paste(master, "kubectl -n authentik create ingress sso --rule='shop.example/sso*=sso:80'")
    for text in ("share-with=authentik", "forwarded-headers-from", "kijabi.io/ssl-redirect"):
        paste(master, example("ingress.md", "sh", text))
    eventually(lambda: "authentik/sso" in paste(master, f"{curl} https://shop.example/sso"))
    paste(master, "kubectl create ingress blog --rule='blog.example/*=web:80,tls'")
    eventually(lambda: " 308" in paste(master, f"{curl} http://blog.example"))


def test_storage_and_scheduling(cluster, master):
    master.file("scheduler.yaml").write_text(example("scheduling.md", "yaml"))
    master.restart()
    eventually(lambda: [apply(master, example("storage.md", "yaml"))])
    api = cluster.client()
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "16Mi"}}}
    api.persistentvolumeclaims.create(named("data", spec=claim | {"storageClassName": "local-sized"}))

    def user(name, script):
        main = container(script, volumeMounts=[{"name": "data", "mountPath": "/data"}])
        volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
        return pod(name, main, volumes=volumes, schedulerName="bin-packing", restartPolicy="Never")

    eventually(lambda: api.serviceaccounts.get("default"))
    api.run(user("writer", "echo kept >/data/file"))
    volume = api.persistentvolumeclaims.get("data")["spec"]["volumeName"]
    assert master.file(f"agent/volumes/{volume}").stat().st_size == 16 << 20

    paste(master, f"kubectl delete pod writer; rm -r $KIJABI_DATA/agent/volumes/{volume}")
    api.pods.create(user("reader", "test ! -e /data/file"))
    eventually(lambda: "is missing" in paste(master, "kubectl describe pod reader"))
    paste(master, example("storage.md", "sh", "kijabi/data").replace("NAME", volume))
    eventually(lambda: api.pods.get("reader")["status"]["phase"] == "Succeeded")
    assert "untainted" in paste(master, example("storage.md", "sh", "taint").replace("NAME", master.name))


def test_monitoring(master):
    paste(master, f"cd {ROOT}\n" + example("monitoring.md", "sh", "rbac.yaml"))
    account = "--as system:serviceaccount:monitoring:prometheus"
    assert "apiserver_request_total" in paste(master, f"kubectl {account} get --raw /metrics")
    files = json.loads(paste(master, "kubectl -n monitoring get configmap prometheus -o json"))["data"]
    assert sorted(files) == ["prometheus.yaml", "rules.yaml"]


def test_kube_prometheus(cluster, master):
    """Of kube-prometheus there are only the namespace and two definitions that accept anything."""
    paste(master, "kubectl create namespace monitoring")
    api = cluster.client().within("monitoring")
    [rules], [monitors] = (
        crds.install(api, crds.definition(api, kind, "monitoring.coreos.com"))
        for kind in ("PrometheusRule", "ServiceMonitor")
    )
    paste(master, f"cd {ROOT}\n" + example("monitoring.md", "sh", "kube-prometheus.yaml"))
    assert rules.get("kijabi")["spec"] == yaml.safe_load(
        (ROOT / "examples/monitoring/rules.yaml").read_text()
    )
    assert monitors.names() == ["kube-proxy"]

    paste(master, f"kubectl apply -f {ROOT}/examples/monitoring/rbac.yaml")
    curl = """curl -fsSk --noproxy '*' -H "Authorization: Bearer $(kubectl -n monitoring create token prometheus)" """
    for name, scheme, series in (
        ("kube-scheduler", "https", "scheduler_"),
        ("kube-controller-manager", "https", "workqueue_"),
        ("kube-proxy", "http", "kubeproxy_"),
    ):

        def scrape():
            [found] = api.within("kube-system").endpoints.get(f"{name}-metrics")["subsets"]
            target = f"{found['addresses'][0]['ip']}:{found['ports'][0]['port']}"
            return series in paste(master, f"{curl} {scheme}://{target}/metrics")

        eventually(scrape, name)


def next_second(api):
    """A whole second that is after every change so far, once it has come."""
    second = datetime.fromisoformat(moment(api)).replace(microsecond=0) + timedelta(seconds=1)
    eventually(lambda: datetime.fromisoformat(moment(api)) > second)
    return second


def zone(time, hour):
    """A line that selects the time zone in which a UTC time is at this hour."""
    west = (time - time.replace(hour=0, minute=0, second=0) - timedelta(hours=hour)).seconds
    return f"export TZ=LAB+{timedelta(seconds=west)}\n"


def test_history(cluster, master):
    paste(master, example("history.md", "sh", "ln -s"))
    api = cluster.client()
    api.deployments.create(replicated("Deployment", "web", 1, WEB))
    paste(master, "kubectl set env deploy/web COLOR=red; kubectl create configmap leaked --from-literal=a=b")
    assert "COLOR" in paste(master, "kubectl history deploy/web")
    paste(master, "kubectl create namespace shop; kubectl -n shop create configmap early")
    half_past_nine = zone(next_second(api), 9.5)
    paste(master, "kubectl -n shop create configmap late")
    reads = example("history.md", "sh", "--deleted")
    erase = line(example("history.md", "sh", "--erase"), "configmap/leaked")
    said = paste(master, half_past_nine + "exec <<<y\n" + reads + erase)
    assert "configmap/leaked created" in said
    assert "created" not in paste(master, "kubectl history configmap/leaked")
    said = paste(master, half_past_nine + line(reads, "9:00"))
    assert "configmap/early created" in said and "late" not in said


def line(block, containing):
    [found] = [it for it in block.splitlines() if containing in it]
    return found


def test_at_and_undo(cluster, master):
    """A new cluster was not there hours ago: those times are replaced, and the zone makes the others fit."""
    api, at, undo = (
        cluster.client(),
        example("history.md", "sh", "k9s"),
        example("undo.md", "sh", "--to 9:00"),
    )
    api.deployments.create(replicated("Deployment", "web", 0, WEB))
    paste(master, "kubectl create namespace blog; kubectl -n blog create configmap posts")
    before = next_second(api)
    for color in ("red", "blue"):
        paste(master, f"kubectl set env deploy/web COLOR={color}")
    api.deployments.create(replicated("Deployment", "newer", 0, WEB))

    stand_in(master, "k9s", "kubectl get deploy")
    said = paste(master, zone(before, 14) + line(at, "k9s").replace("yesterday ", ""))
    assert "web" in said and "newer" not in said
    code, said = master.attempt(shell(master, line(at, "diff").replace("1h", before.isoformat())))
    assert code == 1 and "> default       newer" in said, said

    def environment():
        return api.deployments.get("web")["spec"]["template"]["spec"]["containers"][0].get("env")

    yes = zone(before, 9) + "exec <<<y\n"
    paste(master, yes + line(undo, "its last change"))
    assert environment() == [{"name": "COLOR", "value": "red"}]
    paste(master, yes + line(undo, "2h ago").replace("2h ago", before.isoformat()))
    assert not environment()
    for lost, containing in (("namespace blog", "its objects"), ("-n blog configmap posts", "9:00")):
        paste(master, f"kubectl delete {lost}\n" + yes + line(undo, containing))
        assert "posts" in api.within("blog").configmaps.names()
