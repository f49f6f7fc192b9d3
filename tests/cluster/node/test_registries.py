"""Private registries, mirrors and archives, on a node whose loopback has the registries."""

import base64
import contextlib
import gzip
import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from harness import Kubectl, container, eventually, images, lab, pod
from harness.pods import container_status
from harness.private_node import empty_machine
from harness.storage import mounting, wait_event

# One store of images: open over HTTP, and with TLS and a password under two names.
OPEN, PRIVATE, OF_NODE = "127.0.0.1:5000", "127.0.0.2:5443", "127.0.0.3:5443"
USER, PASSWORD = "user", "p:ss"
HTPASSWD = "user:$2y$04$0.fHnguc/PDC3gsO/qa5k.Ck4od9fpE28HWB.SBjC54/PEpzsr7iy\n"


def serve(stack, directory, name, **config):
    storage = {"filesystem": {"rootdirectory": str(directory / "registry")}}
    log = {"level": "error", "accesslog": {"disabled": True}}
    (directory / name).write_text(yaml.dump({"version": 0.1, "storage": storage, "log": log, **config}))
    process = stack.enter_context(subprocess.Popen(["docker-registry", "serve", directory / name]))
    stack.callback(process.kill)


@pytest.fixture(scope="module")
def node():
    with empty_machine() as node, contextlib.ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        cert, key, users = (str(node.directory / name) for name in ("cert", "key", "users"))
        request = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=registry -addext"
        lab.run(*request.split(), "subjectAltName=IP:127.0.0.2,IP:127.0.0.3", "-out", cert, "-keyout", key)
        Path(users).write_text(HTPASSWD)
        serve(stack, node.directory, "open.yml", http={"addr": OPEN})
        http = {"addr": ":5443", "tls": {"certificate": cert, "key": key}}
        serve(stack, node.directory, "tls.yml", http=http, auth={"htpasswd": {"realm": "r", "path": users}})
        patch.setattr(images, "REGISTRY", OPEN)
        eventually(lambda: images.push("team/app:1"))
        mirrors = {name: {"endpoint": [f"https://{PRIVATE}"]} for name in ("docker.io", "reg.example")}
        mirrors["node.example"] = {
            "endpoint": ["http://127.0.0.1:1", f"https://{OF_NODE}"],
            "rewrite": {"(.*)": "team/$1"},
        }
        mirrors["far.example"] = {"endpoint": ["http://far.example"]}
        login = {"username": USER, "password": PASSWORD}
        configs = {
            PRIVATE: {"tls": {"ca_file": cert}},
            OF_NODE: {"tls": {"insecure_skip_verify": True}, "auth": login},
        }
        node.agent.mkdir(parents=True)
        (node.agent / "registries.yaml").write_text(yaml.dump({"mirrors": mirrors, "configs": configs}))
        node.restart()
        node.import_image()
        yield node


def secret(api, name, server=None, password=PASSWORD):
    login = f"--docker-username={USER} --docker-password={password}"
    flags = f"{login} --docker-server={server}" if server else login
    Kubectl(api)(f"create secret docker-registry {name} {flags}")


def using(name, image, *secrets, policy="Always"):
    main = container("echo ran", image=image, imagePullPolicy=policy)
    return pod(name, main, imagePullSecrets=[{"name": it} for it in secrets])


def refusal(api, manifest):
    """The waiting state of a pod that does not get its image."""

    def waiting(found):
        state = container_status(found)["state"]["waiting"]
        return state["reason"] != "ContainerCreating" and state

    return waiting(api.pods.wait(api.pods.create(manifest)["metadata"]["name"], waiting))


@pytest.mark.parametrize(
    "server, image",
    [
        (None, "team/app:1"),
        (PRIVATE, f"{PRIVATE}/team/app:1"),
        ("reg.example/team", "reg.example/team/app:1"),
        ("https://*.example", "reg.example/team/app:1"),
    ],
)
def test_pull_secret_as_kubectl_makes_it(solo, server, image):
    secret(solo, "login", server)
    assert solo.run(using("p", image, "login")) == "ran\n"


def test_all_matching_logins_are_tried(solo):
    image = "reg.example/team/app:1"
    secret(solo, "wrong", "reg.example/team", "wrong")
    old = {"reg.example": {"auth": base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()}}
    content = {"type": "kubernetes.io/dockercfg", "stringData": {".dockercfg": json.dumps(old)}}
    solo.secrets.create({"metadata": {"name": "old"}, **content})
    assert solo.run(using("p", image, "wrong", "old")) == "ran\n"
    assert "401 Unauthorized" in refusal(solo, using("q", image, "absent", "wrong"))["message"]
    wait_event(solo, "Unable to retrieve some image pull secrets (absent); attempting to pull")


def test_private_image_on_the_node_needs_a_login(node, solo):
    image = f"{PRIVATE}/" + images.push("team/private:1", {"private": b""})
    secret(solo, "login", PRIVATE)
    assert solo.run(using("first", image, "login")) == "ran\n"
    node.restart()
    assert refusal(solo, using("never", image, policy="Never"))["reason"] == "ErrImageNeverPull"
    assert "Pull" in refusal(solo, using("anonymous", image, policy="IfNotPresent"))["reason"]
    secret(solo, "copy", PRIVATE)
    assert solo.run(using("entitled", image, "copy", policy="Never")) == "ran\n"


def test_mirror_with_the_nodes_login(solo):
    assert solo.run(using("p", "node.example/app:1")) == "ran\n"


def image_command(node, *arguments, **options):
    command = ["kijabi", "image", *arguments, f"--data-dir={node.agent.parent}"]
    return subprocess.run(command, capture_output=True, timeout=120, **options)


def test_import_and_list(node, solo, tmp_path):
    (tmp_path / "text.tar").write_text("no archive")
    (tmp_path / "cut.tgz").write_bytes(gzip.compress(images.archive("cut:1"), 1)[:100_000])
    packed = gzip.compress(images.archive("piped:1"), 1)
    done = image_command(node, "import", tmp_path / "text.tar", tmp_path / "cut.tgz", "-", input=packed)
    assert (done.returncode, done.stdout) == (1, b"docker.io/library/piped:1\n")
    assert b"text.tar: " in done.stderr and b"cut.tgz: " in done.stderr
    assert solo.run(using("p", "piped:1", policy="Never")) == "ran\n"
    listed = image_command(node, "list").stdout.decode()
    assert re.search(r"^docker.io/library/piped:1 +[0-9a-f]{12} +[0-9.]+MB$", listed, re.MULTILINE)


def test_a_restart_takes_up_archives_handlers_and_a_proxy(node, solo, monkeypatch, capfd):
    before = container_status(solo.start(pod("stays")))
    (node.agent / "images").mkdir()
    (node.agent / "images/broken.tar").write_text("no archive")
    (node.agent / "images/good.tar").write_bytes(images.archive("preloaded:1"))
    (node.agent / "registries.yaml").write_text("mirrors:\n  docker.io: [\n")
    handler = '[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.other]'
    (node.agent / "containerd.toml").write_text(f'{handler}\nruntime_type = "io.containerd.runc.v2"\n')
    node.restart()
    log = capfd.readouterr().err
    assert "images/broken.tar" in log and re.search(r"registries\.yaml: .*line \d", log)
    solo.runtimeclasses.create({"metadata": {"name": "other"}, "handler": "other"})
    manifest = using("p", "preloaded:1", policy="Never")
    manifest["spec"]["runtimeClassName"] = "other"
    assert solo.run(manifest) == "ran\n"

    # The open registry answers a proxy's requests, too. Nothing else leads to far.example.
    monkeypatch.setenv("HTTP_PROXY", f"http://{OPEN}")
    monkeypatch.setenv("no_proxy", "127.0.0.1,localhost")
    monkeypatch.delenv("NO_PROXY", raising=False)
    node.restart()
    assert solo.run(using("far", "far.example/team/app:1")) == "ran\n"
    assert container_status(solo.pods.get("stays"))["containerID"] == before["containerID"]


def test_a_collector_reads_logs_in_var_log(solo):
    source = solo.start(pod("source", container("echo hello; trap 'exit 0' TERM; sleep 3600 & wait")))
    identifier = container_status(source)["containerID"].removeprefix("containerd://")
    link = Path(f"/var/log/containers/source_{solo.namespace}_main-{identifier}.log")
    directory = Path(f"/var/log/pods/{solo.namespace}_source_{source['metadata']['uid']}")
    assert link.readlink() == directory / "main/0.log"
    eventually(lambda: solo.logs("source") == "hello\n")
    collector = mounting("collector", {"logs": {"hostPath": {"path": "/var/log"}}}, f"cat {link}")
    collector["spec"]["containers"][0]["volumeMounts"][0]["mountPath"] = "/var/log"
    assert solo.run(collector).endswith(" stdout F hello\n")
    solo.pods.delete("source")
    eventually(lambda: not link.is_symlink() and not directory.exists())


def test_the_sandbox_reaps_orphans(solo):
    script = "(sleep 0.2 & echo $! >/tmp/pid); while [ -e /proc/$(cat /tmp/pid) ]; do sleep 0.1; done"
    main = container(f"{script}; cat /proc/1/comm")
    assert solo.run(pod("p", main, shareProcessNamespace=True)) == "pause\n"
