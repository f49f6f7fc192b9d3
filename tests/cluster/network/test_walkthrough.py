"""A first tour with kubectl and curl: workloads, every type of Service, Ingress, tenancy."""

import re

import pytest

from harness import Kubectl, container, eventually, lab, pod, serial
from harness.pods import container_status


@pytest.fixture(scope="module")
def kubectl(module_api):
    kubectl = Kubectl(module_api)
    for version in "12":
        kubectl(f"create deployment v{version} --image=web:{version}")
        kubectl(f"expose deployment v{version} --port=80 --type=NodePort")
    kubectl("wait deployment --all --for=condition=Available --timeout=120s")
    return kubectl


def outside(arguments):
    return lab.on("lan", f"curl -sSm3 {arguments}")


def test_nodes_name_their_runtime(kubectl):
    assert len(re.findall(r" Ready .* containerd://", kubectl("get nodes -o wide"))) == len(lab.ADDRESSES)


def test_a_node_port_follows_rollout_rollback_and_replacement(kubectl):
    port = kubectl("get service v1 -o jsonpath={.spec.ports[0].nodePort}")
    for change, version in [
        ("set image deployment/v1 web=web:2", "2"),
        ("rollout undo deployment/v1", "1"),
        ("delete pod -l app=v1", "1"),
    ]:
        kubectl(change)
        kubectl("rollout status deployment/v1")
        eventually(lambda: {outside(f"{ip}:{port}/version") for ip in lab.ADDRESSES.values()} == {version})


@serial
def test_load_balancer(kubectl, module_api):
    pools = lab.ROOT / "examples/load-balancer.yaml"
    try:
        # The pool can be created only once its definition is established.
        eventually(lambda: kubectl(f"apply -n kube-system -f {pools}"))
        kubectl("expose deployment v2 --name=public --port=80 --type=LoadBalancer")
        # It has the nodes' addresses until the controller has seen the pool.
        query = "get service public -o jsonpath={.status.loadBalancer.ingress[*].ip}"
        address = eventually(lambda: re.fullmatch(r"192\.168\.1\.24\d", kubectl(query)))[0]
        eventually(lambda: outside(f"{address}/version") == "2")
        announcer = "get service public -o jsonpath={.metadata.annotations.kijabi/announced-by}"
        node = eventually(lambda: kubectl(announcer))
        label = "node.kubernetes.io/exclude-from-external-load-balancers"
        kubectl(f"label node {node} {label}=")
        try:
            eventually(lambda: kubectl(announcer) not in (node, ""))
            eventually(lambda: outside(f"{address}/version") == "2")
        finally:
            kubectl(f"label node {node} {label}-")
        for sources, reply in [("192.0.2.0/24", ""), ("192.168.1.1/32", "2")]:
            module_api.services.patch("public", {"spec": {"loadBalancerSourceRanges": [sources]}})
            eventually(lambda: outside(f"{address}/version || true") == reply)
    finally:
        # Without the pool it would get port 80 of the nodes.
        kubectl("delete service public --ignore-not-found")
        kubectl(f"delete -n kube-system --ignore-not-found --wait=false -f {pools}")


def test_ingress_by_host_and_path_with_tls(kubectl, module_api, tmp_path):
    host, cert, key = f"{module_api.namespace}.example", tmp_path / "cert", tmp_path / "key"
    lab.run(*f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={host} -out {cert} -keyout {key}".split())
    kubectl(f"create secret tls site --cert={cert} --key={key}")
    kubectl(
        f"create ingress site --class=kijabi --rule={host}/*=v1:80,tls=site --rule={host}/version=v2:80 --rule=b.{host}/*=v2:80"
    )
    options = f"--cacert {cert} --connect-to ::{lab.ADDRESSES[lab.MASTER]}:"
    eventually(lambda: outside(f"{options} https://{host}/").startswith("v1-"))
    eventually(lambda: outside(f"{options} https://{host}/version") == "2")
    for name in (host, f"b.{host}"):
        assert " 308 " in eventually(lambda: outside(f"{options} -I http://{name}/"))
    assert eventually(lambda: outside(f"{options} --insecure https://b.{host}/")).startswith("v2-")
    expected = [{"ip": lab.ADDRESSES[lab.MASTER]}]
    module_api.ingresses.wait("site", lambda it: it["status"]["loadBalancer"]["ingress"] == expected)
    assert " 404 " in eventually(lambda: outside(f"{options} -I http://c.{host}/"))


def test_a_tenant_has_its_own_quota_permissions_and_settings(api, module_api, kubectl):
    tenant = Kubectl(api)
    tenant("create quota small --hard=pods=1")
    tenant("create role reader --verb=list --resource=pods")
    tenant(f"create rolebinding reader --role=reader --serviceaccount={api.namespace}:default")
    tenant("create configmap settings --from-literal=COLOR=red")
    tenant(f"create service externalname shop --external-name=v2.{module_api.namespace}.svc.cluster.local")
    api.resourcequotas.wait("small", lambda quota: quota["status"]["used"])
    api.start(
        pod(
            "app",
            container(envFrom=[{"configMapRef": {"name": "settings"}}]),
            {"name": "web", "image": "web:1"},
        )
    )

    assert "exceeded quota" in tenant.run("run second --image=web:1").stderr
    assert tenant("exec app -c main -- sh -c 'echo $COLOR'") == "red\n"
    eventually(lambda: tenant("exec app -c main -- wget -qO- 127.0.0.1/version shop/version") == "12")
    account = f"--as=system:serviceaccount:{api.namespace}:default"
    assert tenant(f"get pods -o name {account}") == "pod/app\n"
    assert "Forbidden" in kubectl.run(f"get pods {account}").stderr


def test_volumes_are_shared_and_outlive_a_container(api):
    kubectl, mounts = Kubectl(api), [{"name": "shared", "mountPath": "/shared"}]
    containers = [container(name=name, volumeMounts=mounts) for name in ("main", "second")]
    api.start(pod("app", *containers, volumes=[{"name": "shared", "emptyDir": {}}]))
    kubectl("exec app -c main -- touch /shared/kept /tmp/lost")
    kubectl.run("exec app -c main -- kill 1")
    api.pods.wait("app", lambda it: container_status(it)["restartCount"] and container_status(it)["ready"])
    for name in ("main", "second"):
        assert kubectl(f"exec app -c {name} -- find /shared /tmp -type f") == "/shared/kept\n"
