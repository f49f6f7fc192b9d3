"""Kijabi as the cluster of other projects' tests: docs/guides/testing.md."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from harness import crds, eventually
from harness.api import Api, ApiError
from harness.pages import example
from harness.ports import free_port

POD = {"containers": [{"name": "c", "image": "i"}]}


def envtest(servers, controllers):
    """Starts the API server with the files and flags of controller-runtime 0.24's envtest."""
    made = subprocess.run(
        ["kijabi", "envtest", servers.directory / "assets"], capture_output=True, text=True, check=True
    )
    assets, certs, port = Path(made.stdout.strip()), servers.directory / "certs", free_port()
    certs.mkdir()
    for name, source in [("apiserver.crt", servers.cert), ("apiserver.key", servers.key)]:
        (certs / name).write_bytes(Path(source).read_bytes())
    flags = [
        "--allow-privileged=true",
        "--authorization-mode=RBAC",
        "--bind-address=127.0.0.1",
        f"--cert-dir={certs}",
        f"--client-ca-file={servers.ca}",
        "--disable-admission-plugins=ServiceAccount",
        "--etcd-servers=" + ",".join(servers.store(program=[assets / "etcd"])),
        f"--secure-port={port}",
        f"--service-account-issuer=https://127.0.0.1:{port}/",
        f"--service-account-key-file={servers.cert}",
        f"--service-account-signing-key-file={servers.key}",
        "--service-cluster-ip-range=10.0.0.0/24",
    ]
    environment = os.environ | {"KIJABI_TEST_CONTROLLERS": controllers, "KIJABI_LOG": "error"}
    servers.spawn(assets / "kube-apiserver", *flags, env=environment)
    cert, key = servers.certificate("admin", subject="/O=system:masters")
    cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": servers.ca}
    user = {"client-certificate": cert, "client-key": key}
    api = Api(servers.file("admin.conf", {"clusters": [{"cluster": cluster}], "users": [{"user": user}]}))
    eventually(lambda: api.request("GET", "/healthz"))
    assert sorted(os.listdir(certs)) == ["apiserver.crt", "apiserver.key"]
    return api


def is_gone(resource, name):
    try:
        resource.get(name)
    except ApiError as error:
        return error.code == 404
    return False


def test_envtest_gets_a_bare_server(servers):
    api = envtest(servers, "none")
    services = api.request("GET", "/api/v1/services").json()["items"]
    assert [(one["metadata"]["name"], one["spec"]["clusterIP"]) for one in services] == [
        ("kubernetes", "10.0.0.1")
    ]


def test_envtest_with_garbage_collection(servers):
    api = envtest(servers, "gc")
    owner = api.configmaps.create({"metadata": {"name": "owner"}})["metadata"]
    reference = {"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": owner["uid"]}
    api.configmaps.create({"metadata": {"name": "owned", "ownerReferences": [reference]}})
    api.namespaces.create({"metadata": {"name": "going"}})
    api.configmaps.delete("owner")
    api.namespaces.delete("going")
    eventually(lambda: is_gone(api.configmaps, "owned") and is_gone(api.namespaces, "going"))
    assert is_gone(api.serviceaccounts, "default")

    # The collector has just read discovery, and its next periodic look is 30 seconds away.
    (boats,) = crds.install(api, crds.definition(api))
    owner = boats.create({"metadata": {"name": "owner"}})["metadata"]
    reference = {"apiVersion": boats.api_version, "kind": "Boat", "name": "owner", "uid": owner["uid"]}
    boats.create({"metadata": {"name": "owned", "ownerReferences": [reference]}})
    boats.delete("owner")
    eventually(lambda: is_gone(boats, "owned"), timeout=15)


def test_envtest_with_all_controllers(servers):
    api = envtest(servers, "all")
    template = {"metadata": {"labels": {"a": "b"}}, "spec": POD}
    spec = {"replicas": 2, "selector": {"matchLabels": {"a": "b"}}, "template": template}
    api.deployments.create({"metadata": {"name": "web"}, "spec": spec})
    eventually(lambda: api.deployments.get("web")["status"]["readyReplicas"] == 2)


def test_a_command_gets_a_cluster_and_gives_its_status(tmp_path):
    command = ["kijabi", "test-cluster", "--controllers=none", "--", "sh", "-c"]
    script = "kubectl get namespace default -o name && exit 7"
    environment = os.environ | {"TMPDIR": str(tmp_path), "KUBECACHEDIR": str(tmp_path / "cache")}
    done = subprocess.run([*command, script], capture_output=True, text=True, env=environment, timeout=120)
    assert (done.returncode, done.stdout) == (7, "namespace/default\n"), done.stderr
    assert not list(tmp_path.glob("kijabi-*"))


def test_a_cluster_ends_with_its_parent(tmp_path):
    command = ["sh", "-c", "kijabi test-cluster --controllers=none & read -r _"]
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as parent:
        assert json.loads(parent.stdout.readline())["kind"] == "Config"
        assert list(tmp_path.iterdir())
        parent.stdin.close()
        assert parent.stdout.read() == b""
    assert not list(tmp_path.iterdir())


def test_the_python_example_of_the_manual(tmp_path):
    (tmp_path / "test_example.py").write_text(example("testing.md", "python"))
    subprocess.run([sys.executable, "-m", "pytest", "-q"], cwd=tmp_path, check=True, timeout=120)


@pytest.mark.skipif(not shutil.which("go"), reason="Go is not installed")
@pytest.mark.third_party
def test_the_go_example_of_the_manual(tmp_path):
    (tmp_path / "example_test.go").write_text(example("testing.md", "go"))
    command = ["go", "test", "-vet=off", "-count=1", "example_test.go"]
    environment = os.environ | {"CGO_ENABLED": "0", "KUBECACHEDIR": str(tmp_path / "cache")}
    subprocess.run(command, cwd=tmp_path, env=environment, check=True, timeout=240)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-8-sig"])
def test_configuration_files_are_read_however_they_were_saved(servers, encoding):
    policy, tokens, log = (servers.directory / name for name in ["policy.yaml", "tokens.csv", "audit.log"])
    rules = (
        "apiVersion: audit.k8s.io/v1\r\nkind: Policy\r\nrules: [{level: Metadata, users: [eve]}]\r\n---\r\n"
    )
    policy.write_bytes(rules.encode(encoding))
    tokens.write_bytes("secret,eve,1\r\n".encode(encoding))
    flags = [f"--audit-policy-file={policy}", f"--audit-log-path={log}", f"--token-auth-file={tokens}"]
    servers.apiserver(*flags).as_user(token="secret").request("GET", "/api")
    assert '"username":"eve"' in log.read_text()


def throwaway(directory, *flags, script="true"):
    """Runs a shell script against a new cluster."""
    environment = os.environ | {"TMPDIR": str(directory), "KUBECACHEDIR": str(directory / "cache")}
    command = ["kijabi", "test-cluster", *flags, "--", "sh", "-ec", script]
    return subprocess.run(
        command, capture_output=True, text=True, env=environment, cwd=directory, timeout=120
    )


def test_clusters_start_from_a_saved_one(tmp_path):
    crd = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"}
    (tmp_path / "crd.json").write_text(json.dumps(crd | crds.definition(None, group="example.com")))
    boat = {"apiVersion": "example.com/v1", "kind": "Boat", "metadata": {"name": "b"}}
    (tmp_path / "boat.json").write_text(json.dumps(boat))
    prepare = """kubectl create -f crd.json && kubectl wait -f crd.json --for condition=Established
        kubectl create -f boat.json && kubectl create deployment web --image i
        kubectl create token default >token"""
    done = throwaway(tmp_path, "--save=saved", script=prepare)
    assert done.returncode == 0, done.stderr
    use = """kubectl delete boat b && kubectl scale deployment web --replicas 2
        kubectl wait deployment web --for jsonpath={.status.readyReplicas}=2
        echo "{\\"kind\\": \\"TokenReview\\", \\"apiVersion\\": \\"authentication.k8s.io/v1\\",
            \\"spec\\": {\\"token\\": \\"$(cat token)\\"}}" | kubectl create -f - -o jsonpath={.status.user.username}"""
    for _ in range(2):
        done = throwaway(tmp_path, "--from=saved", script=use)
        assert done.stdout.endswith("system:serviceaccount:default:default"), done.stdout + done.stderr

    saved = (tmp_path / "saved").read_bytes()
    assert throwaway(tmp_path, "--controllers=none", "--save=saved", script="false").returncode == 1
    assert (tmp_path / "saved").read_bytes() == saved
    (tmp_path / "short").write_bytes(saved[:-1000])
    (tmp_path / "damaged").write_bytes(saved.replace(b"Boat", b"Goat", 1))
    (tmp_path / "new").write_bytes(saved.replace(b" 1\n", b" 2\n", 1))
    for flag, file, why in [
        ("--from", "short", "cut short"),
        ("--from", "damaged", "damaged"),
        ("--from", "new", "a newer Kijabi"),
        ("--from", "crd.json", "not a saved cluster"),
        ("--save", "crd.json", "not a saved cluster"),
        ("--save", "none/saved", "No such file"),
    ]:
        done = throwaway(tmp_path, flag, file, script="echo ran")
        assert len(done.stderr.splitlines()) == 1, done.stderr
        assert done.returncode and not done.stdout and file in done.stderr and why in done.stderr


@pytest.mark.parametrize("why", ["plugins", "empty"])
def test_a_repeated_key_or_an_empty_configuration_file_ends_the_start(servers, why):
    head = "apiVersion: apiserver.config.k8s.io/v1\nkind: AdmissionConfiguration\n"
    file = servers.file("admission.yaml", head + "plugins: []\n" * 2 if why == "plugins" else "")
    flags = [
        f"--cert-dir={servers.directory}/pki",
        f"--secure-port={free_port()}",
        "--bind-address=127.0.0.1",
    ]
    flags += ["--etcd-servers=" + ",".join(servers.store()), f"--admission-control-config-file={file}"]
    done = subprocess.run(
        ["kijabi", "--log=error", "apiserver", *flags], capture_output=True, text=True, timeout=120
    )
    (line,) = done.stderr.splitlines()
    assert done.returncode == 1 and file in line and why in line


def test_runtime_config_turns_apis_off(servers):
    off = "api/all=false,api/v1,v1/secrets=false,batch/v1/jobs=true"
    api = servers.apiserver(f"--runtime-config={off}", "--runtime-config", "apps/v1")
    assert {group["name"] for group in api.get("/apis")["groups"]} == {"apps", "batch", "metrics.k8s.io"}
    assert [one["name"] for one in api.get("/apis/batch/v1")["resources"]] == ["jobs", "jobs/status"]
    assert "apis/policy/v1" not in api.get("/openapi/v3")["paths"]
    for path, code in {
        "/api/v1/namespaces/default/services/kubernetes": 200,
        "/apis/batch/v1/jobs": 200,
        "/apis/batch/v1/cronjobs": 404,
        "/api/v1/secrets": 404,
        "/apis/rbac.authorization.k8s.io/v1/clusterroles": 404,
    }.items():
        assert api.request("GET", path, check=False).status_code == code, path
