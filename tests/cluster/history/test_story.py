"""Two mistakes and a lost machine, on three control plane machines and a worker. `-rP` prints it."""

import json

import pytest

from harness import IMAGE, container, eventually, images
from harness.commands import Shell, has
from harness.released import Master
from harness.servers import Servers
from harness.workloads import workload

MASTERS = {"m-k8s": "192.168.1.10", "m2-k8s": "192.168.1.11", "m3-k8s": "192.168.1.12"}


@pytest.fixture
def lab():
    with Servers() as servers:
        yield Master(servers, machines=("--masters", "3", "--workers", "1"))


def tell(user, command, input=""):
    print(f"$ {command}\n{(text := user(command, input))}")
    return text


def test_a_broken_deployment_a_deleted_namespace_and_a_lost_leader(lab, tmp_path):
    machines = lab.data.parent.parent
    images.load(machines / "w1-k8s/data/agent", IMAGE)
    members = eventually(lambda: json.loads(lab.kijabi("status", "-o", "json")))["store"]["members"]
    (leader,) = [member["name"] for member in members if member["status"]["isLeader"]]
    survivor = next(name for name in MASTERS if name != leader)

    def administrator(machine):
        on_lan = ["nsenter", f"--net=/run/netns/{machines.name}-lan"]
        server = f"https://{MASTERS[machine]}:6443"
        return Shell(lab.data / "admin.conf", tmp_path / machine, server=server, prefix=on_lan)

    # Alice and Bob write through the machine that will be lost.
    doomed, admin = administrator(leader), administrator(survivor)
    alice, bob = (doomed.as_user(name, lab.data / "pki") for name in ("alice", "bob"))
    mallory = admin.as_user("mallory", lab.data / "pki")
    admin("kubectl create clusterrolebinding staff --clusterrole=cluster-admin --user=alice --user=bob")
    main = container(envFrom=[{"secretRef": {"name": "db"}}])
    for namespace, name, spec in [("shop", "web", {"containers": [main]}), ("blog", "pages", {})]:
        spec = {"nodeSelector": {"kubernetes.io/hostname": "w1-k8s"}, **spec}
        manifest = workload(name, spec, replicas=2, strategy={"type": "Recreate"})
        admin(f"kubectl create namespace {namespace}")
        admin(f"kubectl -n {namespace} create secret generic db --from-literal=password=swordfish")
        manifest |= {"apiVersion": "apps/v1", "kind": "Deployment"}
        admin(f"kubectl -n {namespace} create -f -", json.dumps(manifest))
    admin("kubectl -n blog create configmap posts --from-literal=first=Hello")
    admin("kubectl -n blog expose deploy/pages --port=80")

    def all_is_well():
        eventually(lambda: has(admin("kijabi why deploy/web -n shop"), "has 2 of 2 pods ready"))
        eventually(lambda: has(admin("kijabi why svc/pages -n blog"), "has 2 of 2 pods ready"))

    all_is_well()
    eventually(lambda: has(admin("kubectl get deploy -n blog"), "pages", "2/2"))
    before = json.loads(admin("kubectl get --raw /history"))["now"]
    typo = {
        "op": "replace",
        "path": "/spec/template/spec/containers/0/envFrom/0/secretRef/name",
        "value": "bd",
    }
    alice(f"kubectl -n shop patch deploy/web --type=json -p '{json.dumps([typo])}'")
    bob("kubectl delete namespace blog")
    lab.lab("halt", leader)

    eventually(lambda: has(admin("kijabi why deploy/web -n shop"), "Secret bd does not exist"))
    has(tell(admin, "kijabi why deploy/web -n shop"), "last changed by alice", "db → bd")
    has(tell(admin, "kijabi history deploy/web -n shop --limit 1"), "by alice", "name: db", "name: bd")
    has(
        tell(admin, "kijabi history namespaces --deleted --brief"), "namespace/blog deletion requested by bob"
    )
    has(tell(admin, f"kijabi at {before} -- kubectl get deploy,svc -n blog"), "pages", "2/2", "service/pages")

    for command in ("history -A", "history -n shop", "history namespaces --deleted"):
        assert mallory.run(f"kijabi {command}").stdout == ""
    for command in ("history", "blame", "why", "trace", "undo -y"):
        has(mallory.fails(f"kijabi {command} deploy/web -n shop"), "forbidden")
    has(mallory.fails(f"kijabi at {before} -- kubectl get configmaps -n blog"), "forbidden")
    has(mallory.fails("kijabi undo namespace/blog -y"), "forbidden")

    has(tell(admin, "kijabi undo deploy/web -n shop", "y\n"), "deployment/web restored")
    has(tell(admin, "kijabi undo namespace/blog", "y\n"), "secret/db created", "deployment/pages created")
    all_is_well()
    assert admin("kubectl -n blog get configmap posts -o jsonpath={.data.first}") == "Hello"
    has(tell(admin, "kijabi trace deploy/web -n shop"), "by kubernetes-admin", "bd → db", "ready")
