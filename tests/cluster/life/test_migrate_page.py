"""docs/guides/migrate.md, pasted on the machines of an old cluster.

The tests of kubeadm are skipped unless `bin/` in KIJABI_THIRD_PARTY has Kubernetes' programs and etcd.
"""

import contextlib
import json
import re

import pytest
from websocket import WebSocketException

from harness import Api, crds, eventually, lab
from harness.machines import ip
from harness.objects import named, replicated
from harness.own_lab import third_party
from harness.pages import example, inline
from harness.servers import Servers
from life import checks, long
from life.effects import Migrated
from life.k3s import K3S, LIKE_K3S
from life.kubeadm import Kubeadm, reboot
from life.reader import HOST, WEB, own_system, paste, stand_in, write
from tools import store_swap

pytestmark = [long, pytest.mark.timeout(1200)]
PAGE = "migrate.md"
ADD_ONS = f"""
mkdir -p {K3S}/manifests {K3S}/static/charts; cd {K3S}; printf tgz >static/charts/shop.tgz
echo '{{apiVersion: v1, kind: Secret, metadata: {{name: mine}}}}' | tee manifests/mine.v1.yaml manifests/coredns.yaml
"""
STATIC = "https://%{KUBERNETES_API}%/static/charts/shop.tgz"
OF_K3S = {
    "annotations": {"helmcharts.cattle.io/managed-by": "helm-controller"},
    "finalizers": ["wrangler.cattle.io/on-helm-chart-remove"],
}


def init_line(source, from_snapshot):
    lines = example(PAGE, "sh", f"--from-{source}").splitlines()
    [line] = [it for it in lines if ("--etcd-snapshot" in it) == from_snapshot]
    return line


def join_line(printed):
    return re.search("kijabi join .*", printed)[0]


def differences(printed):
    assert re.search(r"\[compare] old objects: [1-9]", printed), printed
    return re.findall(r"\t\[WARNING] (.*)", printed)


def take_over(machine, lines):
    machine.file("kijabi.log").symlink_to(machine.log)
    return paste(machine, lines)


def paste_block(machine, containing):
    """Answers yes, and reboots if the block does."""
    stand_in(machine, "reboot", "touch /run/rebooting")
    paste(machine, "exec <<<y\n" + example(PAGE, "sh", containing))
    if machine.attempt("test -e /run/rebooting")[0] == 0:
        reboot(machine)


def answers(api):
    """Each pod of the Deployment is ready and reaches its Service."""
    pods = api.pods.list(labelSelector="app=web")
    assert len(pods) == 2 and all(map(checks.is_ready, pods)), pods
    url = "http://" + api.services.get("web")["spec"]["clusterIP"]
    script = f"for i in 1 2 3 4 5 6; do timeout 3 wget -qO- {url} || exit; done"
    # Right after a node has changed hands, its pods' status is still the old one.
    with contextlib.suppress(WebSocketException):
        return all(api.exec(it["metadata"]["name"], script) == "hello\n" * 6 for it in pods)


@pytest.mark.parametrize("several", [False, True], ids=["a_worker", "two_masters"])
@pytest.mark.third_party
def test_from_kubeadm_and_back(cluster, several):
    old = Kubeadm(cluster)
    first, second = old.init(), old.join(as_master=several)
    api, admin = old.api, "export KUBECONFIG=/etc/kubernetes/admin.conf\n"
    api.deployments.create(replicated("Deployment", "web", 2, WEB, tolerations=[{"operator": "Exists"}]))
    paste(first, admin + "kubectl expose deployment web --port 80")
    eventually(lambda: answers(api))
    token = paste(first, admin + "kubectl create token default").strip()
    whoami = f"kubectl --kubeconfig /dev/null -s {api.server} --certificate-authority {api.ca} auth whoami"
    paste(first, admin + f"kubectl label node {second.name} usb=zigbee")
    cluster.say("the old cluster runs")

    paste(first, example(PAGE, "sh", "/root/etcd.db"))
    for machine in (first, second) if several else (first,):
        paste_block(machine, "crictl")
    said = take_over(first, init_line("kubeadm", several))
    assert "serviceaccount:default:default" in paste(first, f"{whoami} --token {token}")
    print(said)
    assert differences(said) == [f"missing until they join: nodes {second.name}"] * several
    Migrated(first, api, said).check()

    if several:
        said = paste(first, inline(PAGE, "--print-join-command")).strip() + " --from-kubeadm"
    else:
        paste_block(second, "crictl")
    take_over(second, join_line(said))
    eventually(lambda: answers(api))
    delete, clean = example(PAGE, "sh", "delete daemonset").splitlines()
    paste(first, admin + delete)
    for machine in (first, second):
        paste(machine, clean)
    paste(first, admin + "kubectl rollout restart deployment web; kubectl rollout status deployment web")
    eventually(lambda: answers(api))
    assert all("kijabi.io/agent" in it["metadata"]["labels"] for it in api.nodes.list())
    for node in api.nodes.list(labelSelector="node-role.kubernetes.io/control-plane"):
        assert "node-role.kubernetes.io/control-plane" in [it["key"] for it in node["spec"]["taints"]]
    assert api.nodes.names(labelSelector="usb=zigbee") == [second.name]
    assert "imageGCHighThresholdPercent: 100" in second.file("components.yaml").read_text()
    eventually(lambda: first.run("kijabi status"))
    api.configmaps.create(named("since"))
    cluster.say("it is taken over")

    paste(first, inline(PAGE, "store.sock"))
    assert "since" in paste(first, "etcdctl snapshot restore FILE; grep -ao /default/since */member/snap/db")
    for machine in (second, first):
        paste_block(machine, "kijabi reset")
    eventually(lambda: "since" not in api.configmaps.names())
    old.route()
    eventually(lambda: answers(api))


def stored_definition(kind, group):
    definition = crds.definition(None, kind, group)
    definition |= {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"}
    definition["metadata"]["uid"] = kind
    definition["spec"]["versions"][0]["subresources"] = {"status": {}}
    conditions = [{"type": it, "status": "True"} for it in ("NamesAccepted", "Established")]
    definition["status"] = {
        "acceptedNames": definition["spec"]["names"],
        "conditions": conditions,
        "storedVersions": ["v1"],
    }
    return {f"apiextensions.k8s.io/customresourcedefinitions/{definition['metadata']['name']}": definition}


def stored(kind, name, metadata, **rest):
    metadata = {"name": name, "uid": name, "creationTimestamp": "2020-01-01T00:00:00Z", **metadata}
    return {"apiVersion": "v1", "kind": kind, "metadata": metadata, **rest}


def balancer(name, number, address):
    spec = {"type": "LoadBalancer", "clusterIP": f"10.43.0.{number}", "ports": [{"port": number}]}
    metadata = {"namespace": "default", "finalizers": ["service.kubernetes.io/load-balancer-cleanup"]}
    status = {"loadBalancer": {"ingress": [{"ip": address}]}}
    return {f"services/specs/default/{name}": stored("Service", name, metadata, spec=spec, status=status)}


SECOND_SERVER = stored(
    "Node",
    "second",
    {
        "labels": {
            "node-role.kubernetes.io/control-plane": "true",
            "usb": "zigbee",
            "beta.kubernetes.io/own": "1",
        },
        "annotations": {"note": 'it\'s "$HOME"\n'},
    },
    spec={
        "taints": [{"key": "radio", "effect": "NoSchedule"}],
        "unschedulable": True,
        "providerID": "own://2",
    },
    status={"addresses": [{"type": "InternalIP", "address": "192.0.2.2"}]},
)


def test_a_dead_webhook_only_postpones_steps(cluster):
    own_system(server := cluster.new_machine())
    paste(server, LIKE_K3S)
    rule = {"apiGroups": ["*"], "apiVersions": ["v1"], "resources": ["nodes", "services", "helmcharts"]}
    hook = {"name": "dead.policy.example", "admissionReviewVersions": ["v1"], "sideEffects": "None"}
    hook |= {"failurePolicy": "Fail", "rules": [rule | {"operations": ["UPDATE", "DELETE"], "scope": "*"}]}
    hook["clientConfig"] = {"service": {"namespace": "default", "name": "none", "port": 443}}
    hook |= {"namespaceSelector": {}, "objectSelector": {}, "matchPolicy": "Equivalent"}
    hook["matchConditions"] = [{"name": "old", "expression": "request.name in ['second', 'shop', 'of-k3s']"}]
    policy = stored("ValidatingWebhookConfiguration", "policy", {}, webhooks=[hook])
    chart = stored("HelmChart", "shop", {"namespace": "default", **OF_K3S}, spec={"chart": STATIC})
    held = SECOND_SERVER["metadata"] | {"finalizers": ["wrangler.cattle.io/node"]}
    for key, value in {
        **stored_definition("HelmChart", "helm.cattle.io"),
        "helm.cattle.io/helmcharts/default/shop": chart | {"apiVersion": "helm.cattle.io/v1"},
        "validatingwebhookconfigurations/policy": policy | {"apiVersion": "admissionregistration.k8s.io/v1"},
        "minions/second": SECOND_SERVER | {"metadata": held},
        **balancer("of-k3s", 81, "192.0.2.2"),
    }.items():
        write(server, "value", json.dumps(value))
        eventually(lambda: paste(server, f"etcdctl put /registry/{key} <value"))
    paste(server, "kill $(</run/etcd.pid); flock /run/etcd.lock true")
    said = paste(server, init := server.setup_command("kijabi init --from-k3s"))
    assert said.count("run this command again later") == 3 and join_line(said)
    Api(server.file("admin.conf")).validatingwebhookconfigurations.delete("policy")
    said = paste(server, init)
    assert "again later" not in said and "adopted 1 HelmCharts" in said and "second was deleted" in said


@pytest.mark.parametrize("from_snapshot", [False, True])
def test_from_directories_like_those_of_k3s(cluster, from_snapshot):
    server, agent = cluster.new_machine(), cluster.new_machine()
    for machine in (server, agent):
        own_system(machine)
        stand_in(machine, "k3s-killall.sh", "")
    stand_in(agent, "systemctl", "")
    stand_in(server, "systemctl", "kill $(</run/etcd.pid); flock /run/etcd.lock true")
    stand_in(server, "k3s", f"etcdctl snapshot save {K3S}/db/snapshots/$4-n1-1700000000")
    paste(server, LIKE_K3S)
    kept = named("kept", apiVersion="v1", kind="ConfigMap", data={"from": "k3s"})
    kept["metadata"] |= {"namespace": "default", "uid": "1"}
    write(server, "kept", json.dumps(kept))
    eventually(lambda: paste(server, "etcdctl put /registry/configmaps/default/kept <kept"))
    chart = named("shop", apiVersion="helm.cattle.io/v1", kind="HelmChart", spec={"chart": STATIC})
    chart["metadata"] |= {"namespace": "default", "uid": "2", "generation": 1, **OF_K3S}
    addon = named(
        "mine", apiVersion="k3s.cattle.io/v1", kind="Addon", spec={"source": f"{K3S}/manifests/mine.v1.yaml"}
    )
    addon["metadata"] |= {
        "namespace": "kube-system",
        "uid": "4",
        "annotations": {"addon.k3s.cattle.io/gvks": "/v1, Kind=Secret"},
    }
    left, prefix = named("left", apiVersion="v1", kind="Secret"), "objectset.rio.cattle.io"
    owner = {f"{prefix}/owner-gvk": "k3s.cattle.io/v1, Kind=Addon", f"{prefix}/owner-name": "mine"}
    left["metadata"] |= {
        "namespace": "default",
        "uid": "5",
        "annotations": owner,
        "labels": {f"{prefix}/hash": "1"},
    }
    for key, value in {
        **stored_definition("HelmChart", "helm.cattle.io"),
        **stored_definition("Addon", "k3s.cattle.io"),
        "helm.cattle.io/helmcharts/default/shop": chart,
        "k3s.cattle.io/addons/kube-system/mine": addon,
        "secrets/default/left": left,
        "minions/second": SECOND_SERVER,
        "pods/default/bare": stored(
            "Pod", "bare", {"namespace": "default"}, spec={"nodeName": "second", "containers": [WEB]}
        ),
        **balancer("of-k3s", 81, "192.0.2.2"),
        **balancer("of-cloud", 82, "192.0.2.99"),
    }.items():
        write(server, "value", json.dumps(value))
        paste(server, f"etcdctl put /registry/{key} <value")
    paste(server, ADD_ONS)

    paste(server, inline(PAGE, "etcd-snapshot save"))
    paste(server, inline(PAGE, "--now k3s &&"))
    write(server, "/etc/rancher/k3s/config.yaml", "disable: [servicelb]\nselinux: true\ntoken: hush\n")
    write(agent, "/etc/systemd/system/k3s-agent.service", "ExecStart=k3s agent '--node-label' 'disk=fast'\n")
    init = init_line("k3s", from_snapshot).replace("…", "n1-1700000000").split("#")[0]
    refusal = paste(server, f"! {init} 2>&1")
    assert "--accept-loss=selinux" in refusal and "hush" not in refusal and not server.file("pki").exists()
    said = take_over(server, f"{init} --accept-loss=selinux")
    take_over(agent, f"{inline(PAGE, '--now k3s-agent')}\n{join_line(said)}")
    kubectl = "kubectl --kubeconfig /etc/rancher/k3s/k3s.yaml"
    assert paste(server, f"{kubectl} get configmap kept -o jsonpath={{.data.from}}") == "k3s"
    assert "podCIDR: 10.42." in paste(server, f"{kubectl} get node {agent.name} -o yaml")
    assert agent.name in paste(server, f"{kubectl} get nodes -l disk=fast")
    assert all("servicelb" in it.file("machine.yaml").read_text() for it in (server, agent))
    eventually(lambda: [*server.file("backups").glob("cluster-*.tar")])
    eventually(lambda: paste(server, f"{kubectl} get secret/mine job/helm-install-shop"))
    assert [it.name for it in server.file("manifests").iterdir()] == ["mine.v1.yaml"]
    eventually(lambda: "secret/left" not in paste(server, f"{kubectl} get secrets -o name"))
    adopted = json.loads(paste(server, f"{kubectl} get helmchart shop -o json"))
    assert adopted["metadata"]["finalizers"] == ["kijabi.io/uninstall"]
    assert adopted["spec"]["chartContent"] == "dGd6"

    certificate = paste(server, "openssl x509 -text -in $KIJABI_DATA/pki/apiserver.crt")
    assert "kubernetes-vip" in certificate and "learned.example" in certificate
    # servicelb is disabled, so the controller takes back the addresses of what it has adopted.
    eventually(lambda: "<pending>" in paste(server, f"{kubectl} get service of-k3s"))
    paste(server, f"{kubectl} delete service of-k3s --timeout 60s")
    assert "load-balancer-cleanup" in paste(server, f"{kubectl} get service of-cloud -o yaml")
    print(said)
    assert {
        "missing until they join: nodes second",
        "the finalizer service.kubernetes.io/load-balancer-cleanup needs a controller that is not part of "
        "Kijabi: services default/of-cloud",
    } <= set(differences(said))
    # The pod may have been collected already.
    assert re.search("(will be deleted with their Node.*|missing): .*pods default/bare", said)

    api, second = Api(server.file("admin.conf")), cluster.new_machine("second")
    own_system(second)
    before = api.get("/api/v1/nodes")["metadata"]["resourceVersion"]
    take_over(
        second,
        paste(server, inline(PAGE, "--print-join-command")).strip()
        + " --from-k3s --node-taint own:NoSchedule",
    )
    _, created = next(api.nodes.watch(resourceVersion=before, fieldSelector="metadata.name=second"))
    for node in (created, api.nodes.get("second")):
        for part in ("labels", "annotations"):
            assert SECOND_SERVER["metadata"][part].items() <= node["metadata"][part].items()
        assert node["spec"]["unschedulable"] and {"radio", "own"} <= {
            it["key"] for it in node["spec"]["taints"]
        }
    assert "kijabi-node-second" not in api.within("kube-system").configmaps.names()

    paste(server, f"{kubectl} delete configmap kept")
    server.file("manifests/mine.v1.yaml").unlink()
    again = "\n".join(differences(paste(server, f"{init} --accept-loss=selinux")))
    assert re.search("^missing: .*configmaps default/kept", again, re.M)
    assert "changed spec.providerID: nodes second" in again
    assert not server.file("manifests/mine.v1.yaml").exists()


@pytest.mark.third_party
def test_objects_of_all_kinds_from_a_real_api_server_compare_as_equal(cluster):
    server = cluster.new_machine()
    ip("link set lo up")
    with Servers() as servers:
        [store] = servers.store()
        old = servers.kube_apiserver(
            third_party("bin/kube-apiserver"), f"--advertise-address={HOST}", store=[store]
        )
        for number in range(510):
            old.configmaps.create(named(f"page-{number}"))
        store_swap.populate(old, servers.key)
        lab.run("kijabi", "backup", "save", server.directory / "old.db", "--endpoints", store)
    own_system(server)
    paste(server, LIKE_K3S)
    eventually(lambda: paste(server, "kill $(</run/etcd.pid); flock /run/etcd.lock true; echo"))
    write(server, "/etc/rancher/k3s/config.yaml", "service-cidr: 10.96.0.0/16")
    said = take_over(server, "kijabi init --from-k3s --etcd-snapshot=old.db")
    # The old API server had another port, and no autoscaler or endpoints controller beside it.
    expected = {"services default/kubernetes", "deployments.apps g/min", "endpoints g/min"}
    assert {it.split(": ")[1] for it in differences(said)} <= expected, said
    assert int(re.search(r"(\d+) unchanged", said)[1]) > 700
