"""The blocks of docs/guides/images.md, with registries under their names."""

import gzip
import select
import socket
import socketserver
import threading

import pytest

from harness import container, eventually, images, pod
from harness.objects import replicated
from harness.pages import ROOT, example, inline
from life import checks, long
from life.reader import HOST, WEB, own_system, paste, stand_in, write
from life.registries import PLAIN

pytestmark = [long, pytest.mark.timeout(600)]


def trust(monkeypatch, registries):
    """For what is started from here on, the registries' authority is a public one."""
    monkeypatch.setenv("SSL_CERT_FILE", registries.ca)


def runs(api, name, image):
    eventually(lambda: api.serviceaccounts.get("default"))
    return api.run(pod(name, container("echo ran", image=image))) == "ran\n"


class Proxy(socketserver.StreamRequestHandler):
    """Notes each request's target, and connects it to the server's `target`."""

    def handle(self):
        self.server.asked.add(self.rfile.readline().split()[1].decode())
        while self.rfile.readline().strip():
            pass
        with socket.create_connection(self.server.target) as far:
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            other = {far: self.connection, self.connection: far}
            while (ready := select.select(other, [], [], 30)[0]) and (data := ready[0].recv(65536)):
                other[ready[0]].sendall(data)


def test_archives_and_a_runtime(cluster, master):
    api = cluster.client()
    (master.directory / "saved.tar").write_bytes(images.archive("app:1"))
    (master.directory / "app.tar.gz").write_bytes(gzip.compress(images.archive("app:2")))
    (master.directory / "other.tar").write_bytes(images.archive("app:3", {"other": b""}))
    stand_in(master, "docker", "cat saved.tar")
    paste(master, "zstd --rm other.tar\n" + example("images.md", "sh", "image import"))
    listed = paste(master, "kijabi image list")
    for tag in "123":
        assert f"app:{tag}" in listed and runs(api, f"app-{tag}", f"app:{tag}")

    master.file("agent/containerd.toml").write_text(example("images.md", "toml"))
    master.restart()
    handlers = master.file("agent/containerd/config.toml")
    eventually(lambda: "io.containerd.runsc.v1" in handlers.read_text())
    checks.roll_out(cluster)
    checks.until(cluster, checks.pods_run)


def test_registries_yaml(cluster, master, registries):
    registries.serve("mirror.example", login=True, clientcas=[registries.ca])
    own_system(master, "mirror.example")
    cert, key = registries.certificate("client")
    write(master, "/etc/kijabi/registries.yaml", example("images.md", "yaml", "mirrors"))
    paste(master, f"cd /etc/kijabi; cp {registries.ca} ca.pem; cp {cert} client.pem; cp {key} client.key")
    assert "https://mirror.example" in paste(
        master, inline("images.md", "image registries").replace("[FILE]", "")
    )
    master.restart()
    api = cluster.client()
    assert runs(api, "mirrored", images.push("team/mirrored:1", {"mirrored": b""}))
    assert runs(api, "plain", f"{PLAIN}:5000/" + images.push("team/plain:1", {"plain": b""}))


def test_a_pull_secret_and_a_proxy(cluster, master, registries, monkeypatch):
    registries.serve("registry.example", login=True)
    # Only the proxy leads there: the machine cannot resolve the name.
    registries.serve("far.example", "127.0.0.1")
    proxy = registries.enter_context(socketserver.ThreadingTCPServer((HOST, 3128), Proxy))
    proxy.asked, proxy.target, proxy.daemon_threads = set(), ("127.0.0.1", 443), True
    threading.Thread(target=proxy.serve_forever, daemon=True).start()
    registries.callback(proxy.shutdown)
    own_system(master, "registry.example", "proxy.example")
    trust(monkeypatch, registries)

    write(master, "/etc/default/kijabi", example("images.md", "sh", "HTTPS_PROXY"))
    master.stop()
    # As the unit's EnvironmentFile does.
    paste(master, f"set -a; . /etc/default/kijabi; setsid --fork kijabi run >>{master.log} 2>&1")
    api = cluster.client()
    assert runs(api, "far", "far.example/" + images.push("team/far:1", {"far": b""}))

    paste(master, example("images.md", "sh", "docker-registry").replace("…", "secret"))
    assert runs(api, "near", "registry.example/" + images.push("team/near:1", {"near": b""}))
    assert proxy.asked == {"far.example:443"}


def test_the_pipeline(cluster, master, registries, monkeypatch):
    registries.serve("registry.example.com")
    own_system(master, "registry.example.com")
    write(master, "/etc/containers/policy.json", '{"default": [{"type": "insecureAcceptAnything"}]}')
    trust(monkeypatch, registries)
    master.restart()
    eventually(lambda: paste(master, f"ln -sfn {ROOT}/examples; kubectl create namespace shop"))
    shop = cluster.client().within("shop")
    shop.deployments.create(replicated("Deployment", "web", 1, WEB))
    paste(master, "kubectl -n shop rollout status deployment web")
    built = images.archive("web:42", {"version": b"42"}, Env=["PATH=/bin"])
    (master.directory / "built.tar").write_bytes(built)
    stand_in(master, "docker", 'cp built.tar "$3"')
    paste(master, example("images.md", "sh", "deploy.sh"))
    eventually(lambda: paste(master, "kubectl -n shop exec deployment/web -- cat /version") == "42")
