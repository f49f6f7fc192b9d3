"""Migration from what kubeadm and k3s leave on a machine: keys, manifests and a killed etcd's data."""

import base64
import json
import os
import subprocess

import pytest

from apiserver.oidc import encode
from apiserver.support import token, whoami
from harness import Api, eventually
from harness.csi import field
from harness.lab import run
from harness.machines import ip
from harness.objects import named
from harness.servers import Servers, stop

ROBOT, ISSUER = "system:serviceaccount:default:robot", "https://kubernetes.default.svc.cluster.local"
BOUND = {"iss": ISSUER, "aud": [ISSUER], "exp": 4_000_000_000, "iat": 1, "nbf": 1}
BOUND["kubernetes.io"] = {"namespace": "default", "serviceaccount": {"name": "robot", "uid": "u-robot"}}
LEGACY = {
    "namespace": "default",
    "secret.name": "token",
    "service-account.name": "robot",
    "service-account.uid": "u-robot",
}
LEGACY = {f"kubernetes.io/serviceaccount/{key}": it for key, it in LEGACY.items()} | {
    "iss": "kubernetes/serviceaccount"
}


def openssl(arguments, input=b""):
    return subprocess.check_output(["openssl", *arguments.split()], input=input)


def certificate(name, subject, ca=None, extension="basicConstraints=critical,CA:TRUE", rsa=False):
    openssl(
        f"genrsa -traditional -out {name}.key"
        if rsa
        else f"ecparam -name prime256v1 -genkey -noout -out {name}.key"
    )
    signer = f"-CA {ca}.crt -CAkey {ca}.key" if ca else "-addext keyUsage=keyCertSign,digitalSignature"
    openssl(
        f"req -x509 -config /dev/null -days 3650 -key {name}.key -out {name}.crt -subj {subject} -addext {extension} {signer}"
    )


def administrator(old, machine, serving, server_ca, client_ca, rsa):
    """Makes these certificates, and returns a client with the old cluster's credentials."""
    for ca in {server_ca, client_ca}:
        certificate(ca, f"/CN={os.path.basename(ca)}", rsa=rsa)
    names = f"subjectAltName=DNS:kubernetes.default.svc.cluster.local,IP:{machine.address}"
    certificate(serving, "/CN=kube-apiserver", server_ca, names, rsa)
    certificate("admin", "/O=system:masters/CN=admin", client_ca, "extendedKeyUsage=clientAuth", rsa)
    cluster = {"server": f"https://{machine.address}:6443", "certificate-authority": f"{server_ca}.crt"}
    user = {"client-certificate": "admin.crt", "client-key": "admin.key"}
    return Api(old.file("old.conf", {"clusters": [{"cluster": cluster}], "users": [{"user": user}]}))


def signed(claims, key):
    message = ".".join(encode(json.dumps(it).encode()) for it in ({"alg": "RS256"}, claims | {"sub": ROBOT}))
    return f"{message}.{encode(openssl(f'dgst -sha256 -sign {key}', message.encode()))}"


def pair(number, first, second):
    return field(number, field(1, first) + field(2, second))


def stored(kind, name, fields=b"", namespace="default", metadata=b""):
    """An object as kube-apiserver stores it, with the field numbers of k8s.io/api."""
    metadata = (
        field(1, name) + field(3, namespace) + field(5, f"u-{name}") + pair(8, 1_700_000_000, 0) + metadata
    )
    return b"k8s\0" + pair(1, "v1", kind) + field(2, field(1, metadata) + fields)


def etcd_data(old, objects):
    [(url, process)] = old.store(program=("etcd", "--logger=zap")).items()
    eventually(lambda: run("etcdctl", f"--endpoints={url}", "endpoint", "status"))
    for key, value in (
        objects | {"serviceaccounts/default/robot": stored("ServiceAccount", "robot")}
    ).items():
        subprocess.run(
            ["etcdctl", f"--endpoints={url}", "--command-timeout=1m", "put", f"/registry/{key}"],
            input=value,
            check=True,
        )
    stop(process)
    return next(old.directory.glob("*/member")).parent


@pytest.fixture
def old(cluster, monkeypatch):
    """The old cluster's directory is the current one."""
    ip("link set lo up")
    with Servers() as servers:
        monkeypatch.chdir(servers.directory)
        yield servers


def test_from_kubeadm(cluster, old):
    run("mkdir", "pki", "manifests")
    api = administrator(old, machine := cluster.new_machine(), "pki/apiserver", "pki/ca", "pki/ca", rsa=True)
    openssl("genrsa -traditional -out pki/sa.key")
    openssl("rsa -in pki/sa.key -pubout -out pki/sa.pub")
    bound, legacy = (signed(it, "pki/sa.key") for it in (BOUND, LEGACY))
    secret = pair(2, "token", legacy) + field(3, "kubernetes.io/service-account-token")
    account, mirror = (
        pair(12, "kubernetes.io/service-account.name", "robot"),
        pair(12, "kubernetes.io/config.mirror", "1"),
    )
    spec = (
        pair(2, "kube-apiserver", "registry.k8s.io/kube-apiserver:v1.30.0")
        + field(10, machine.name)
        + field(11, 1)
    )
    name = f"kube-apiserver-{machine}"
    objects = {
        "namespaces/default": stored("Namespace", "default", field(3, field(1, "Active")), ""),
        "configmaps/default/kept": stored("ConfigMap", "kept", pair(2, "from", "kubeadm")),
        "secrets/default/token": stored("Secret", "token", secret, metadata=account),
        f"pods/kube-system/{name}": stored("Pod", name, field(2, spec), "kube-system", mirror),
        "unheardof/default/x": b"k8s\0",
    }
    data = etcd_data(old, objects)
    for command in [
        [
            "kube-apiserver",
            f"--advertise-address={machine.address}",
            "--service-cluster-ip-range=10.96.0.0/12",
        ],
        ["kube-controller-manager", "--cluster-cidr=10.244.0.0/16"],
        ["etcd", f"--data-dir={data}"],
    ]:
        old.file(
            f"manifests/{command[0]}.yaml", {"kind": "Pod", "spec": {"containers": [{"command": command}]}}
        )
    before = (data / "member/snap/db").read_bytes()
    said = machine.run(machine.setup_command(f"kijabi init --from-kubeadm={old.directory}"))
    assert (
        "not served by this version: 1 unheardof" in said and (data / "member/snap/db").read_bytes() == before
    )
    assert api.configmaps.get("kept")["data"] == {"from": "kubeadm"}
    assert (version := api.get("/version"))["emulationMinor"] == version["minor"]
    api.within("kube-system").pods.wait(name, lambda it: "kijabi:" in it["spec"]["containers"][0]["image"])

    for it in (bound, legacy):
        assert whoami(api.as_user(it))["username"] == ROBOT
        assert api.tokenreviews.create({"spec": {"token": it}})["status"]["user"]["username"] == ROBOT
    header = json.loads(base64.urlsafe_b64decode(token(api, "robot").split(".")[0] + "=="))
    assert (header["alg"], header["kid"]) == ("RS256", api.get("/openid/v1/jwks")["keys"][0]["kid"])
    api.secrets.delete("token")
    eventually(lambda: [api.as_user(it).code("/api") for it in (bound, legacy)] == [200, 401])
    check_ingress_nginx(
        api, lambda: machine.run(machine.setup_command(f"kijabi init --from-kubeadm={old.directory}"))
    )


def check_ingress_nginx(api, migrate_again):
    """Its settings are taken once, and not from a tenant who only uses its labels."""
    labels = {"app.kubernetes.io/name": "ingress-nginx"}
    for namespace, proxies in [("edge", "192.0.2.0/28"), ("tenant", "198.51.100.1")]:
        api.namespaces.create(named(namespace))
        data = {"use-proxy-protocol": "true", "proxy-real-ip-cidr": proxies, "global-auth-url": "http://sso"}
        api.within(namespace).configmaps.create(named("controller", data=data))
        main = {"name": "main", "image": "none", "args": ["--configmap=$(POD_NAMESPACE)/controller"]}
        template = {"metadata": {"labels": labels}, "spec": {"containers": [main]}}
        spec = {"replicas": 0, "selector": {"matchLabels": labels}, "template": template}
        api.within(namespace).deployments.create(
            {"metadata": {"name": "nginx", "labels": labels}, "spec": spec}
        )
    binding = {
        "metadata": {"name": "nginx", "labels": labels},
        "roleRef": {"kind": "ClusterRole", "name": "view"},
    }
    api.clusterrolebindings.create(
        binding | {"subjects": [{"kind": "ServiceAccount", "name": "nginx", "namespace": "edge"}]}
    )

    assert "does not get these settings of ingress-nginx: global-auth-url" in migrate_again()
    taken = api.ingressclasses.get("kijabi")["metadata"]["annotations"]
    names = ["proxy-protocol-from", "ssl-redirect", "share-with"]
    assert [taken[f"kijabi.io/{it}"] for it in names] == ["192.0.2.0/28", "true", "*"]
    api.ingressclasses.patch("kijabi", {"metadata": {"annotations": {"kijabi.io/share-with": None}}})
    migrate_again()
    assert "kijabi.io/share-with" not in api.ingressclasses.get("kijabi")["metadata"]["annotations"]


def test_from_k3s(cluster, old):
    run("mkdir", "tls", "cred", "db")
    machine = cluster.new_machine()
    api = administrator(
        old, machine, "tls/serving-kube-apiserver", "tls/server-ca", "tls/client-ca", rsa=False
    )
    openssl("genrsa -traditional -out tls/service.key")
    key, vector = os.urandom(32), os.urandom(16)
    aescbc = {"aescbc": {"keys": [{"name": "aescbckey", "secret": base64.b64encode(key).decode()}]}}
    config = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration"}
    config["resources"] = [{"resources": ["secrets"], "providers": [aescbc, {"identity": {}}]}]
    old.file("cred/encryption-config.json", config)
    sealed = openssl(
        f"enc -aes-256-cbc -K {key.hex()} -iv {vector.hex()}",
        stored("Secret", "kept", pair(2, "from", "k3s")),
    )
    objects = {
        "secrets/default/kept": b"k8s:enc:aescbc:v1:aescbckey:" + vector + sealed,
        "minions/agent": stored("Node", "agent", namespace="", metadata=field(14, "wrangler.cattle.io/node")),
    }
    os.symlink(etcd_data(old, objects), "db/etcd")
    machine.run(machine.setup_command(f"kijabi init --from-k3s={old.directory}"))
    machine.run(f"curl -fsS --noproxy '*' --cacert {old.directory}/{api.ca} https://127.0.0.1:6443/version")
    assert api.secrets.get("kept")["data"] == {"from": "azNz"}
    assert api.services.get("kubernetes")["spec"]["clusterIP"] == "10.43.0.1"
    assert whoami(api.as_user(signed(BOUND, "tls/service.key")))["username"] == ROBOT
    api.nodes.delete("agent")
    api.nodes.wait_gone("agent")
