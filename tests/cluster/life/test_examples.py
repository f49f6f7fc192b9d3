"""The code blocks of the pages on workloads, pasted into a shell on a machine of `kijabi init`."""

import gzip
import json
import shlex

import pytest

from harness import container, eventually, images, pod
from harness.objects import named, replicated
from harness.pages import ROOT, example
from life import checks, long

pytestmark = [long, pytest.mark.timeout(600)]
WEB = container(checks.SERVE, args=["hello"])


@pytest.fixture
def master(cluster):
    master = cluster.found()
    cluster.load.stop()
    return master


def paste(machine, text):
    home = machine.directory
    script = f"export HOME={home} KUBECONFIG=$KIJABI_DATA/admin.conf PATH={home}/.local/bin:$PATH; cd\n{text}"
    return machine.run(f"bash -e -c {shlex.quote(script)}")


def apply(machine, manifest):
    paste(machine, f"kubectl apply -f - <<'END'\n{manifest}END")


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


def test_images(cluster, master):
    api = cluster.client()
    eventually(lambda: api.serviceaccounts.get("default"))
    paste(master, example("images.md", "sh", "docker-registry"))
    (master.directory / "saved.tar").write_bytes(images.archive("app:1"))
    (master.directory / "app.tar.gz").write_bytes(gzip.compress(images.archive("app:2")))
    importing = example("images.md", "sh", "image import").replace(" other.tar.zst", "")
    assert "app:2" in paste(master, "docker() { cat saved.tar; }\n" + importing)
    assert "imported" in api.run(pod("app", container("echo imported", image="app:1")))
    assert api.pods.get("app")["spec"]["imagePullSecrets"] == [{"name": "login"}]

    master.file("agent/containerd.toml").write_text(example("images.md", "toml"))
    master.restart()
    handlers = master.file("agent/containerd/config.toml")
    eventually(lambda: "/usr/bin/nvidia-container-runtime" in handlers.read_text())
    checks.roll_out(cluster)
    checks.until(cluster, checks.pods_run)


def test_storage_and_scheduling(cluster, master):
    master.file("scheduler.yaml").write_text(example("scheduling.md", "yaml"))
    master.restart()
    eventually(lambda: [apply(master, example("storage.md", "yaml"))])
    api = cluster.client()
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "16Mi"}}}
    api.persistentvolumeclaims.create(named("data", spec=claim | {"storageClassName": "local-directory"}))

    def user(name, script):
        main = container(script, volumeMounts=[{"name": "data", "mountPath": "/data"}])
        volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
        return pod(name, main, volumes=volumes, schedulerName="bin-packing", restartPolicy="Never")

    eventually(lambda: api.serviceaccounts.get("default"))
    api.run(user("writer", "echo kept >/data/file"))
    volume = api.persistentvolumeclaims.get("data")["spec"]["volumeName"]
    assert master.file(f"agent/volumes/{volume}/file").read_text() == "kept\n"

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


def test_history(cluster, master):
    paste(master, "mkdir -p .local/bin\n" + example("history.md", "sh", "ln -s"))
    api = cluster.client()
    api.deployments.create(replicated("Deployment", "web", 1, WEB))
    paste(master, "kubectl set env deploy/web COLOR=red; kubectl create configmap leaked --from-literal=a=b")
    assert "COLOR" in paste(master, "kubectl history deploy/web")
    # A new cluster was not there at 9:00.
    lines = [it for it in example("history.md", "sh", "--erase").splitlines() if "9:00" not in it]
    assert "configmap/leaked created" in paste(master, "\n".join(["exec <<<y", *lines]))
    assert "created" not in paste(master, "kubectl history configmap/leaked")
    paste(master, "kubectl rollout status deploy/web; kubectl undo deploy/web --yes")
    assert "env" not in api.deployments.get("web")["spec"]["template"]["spec"]["containers"][0]
