"""A whole cluster in a container, as docs/guides/install.md has it."""

import json
import re
from collections.abc import Callable

from .pages import example
from .wait import eventually

KUBECTL = "kubectl --kubeconfig kijabi.conf"
IMAGE = "localhost/echo-hname:v1"
MEMORY = 64 << 20
POD = {
    "terminationGracePeriodSeconds": 1,
    "containers": [
        {
            "name": "web",
            "image": IMAGE,
            "resources": {"limits": {"memory": MEMORY}},
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }
    ],
    "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
}
CLAIM = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}


def walk_through(shell: Callable[[str], str], engine: str, seconds: int) -> None:
    """`shell` runs a script in a directory with the files of `make dist`. `seconds` bounds each wait."""

    def run(script: str) -> str:
        return shell(re.sub(r"\bdocker\b", engine, script))

    def until(script: str, wanted: str) -> None:
        eventually(lambda: wanted in run(script), script, seconds, pause=2)

    def create(kind: str, name: str, spec: object) -> None:
        metadata = {"name": name, "labels": {"app": name}}
        text = json.dumps({"apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": spec})
        until(f"echo '{text}' | {KUBECTL} create --validate=false -f -", "created")

    [version] = re.findall(r"kijabi-(\S+)-\w+\.cluster", run("ls kijabi-*.cluster.tar"))
    page = example("install.md", "sh", "kijabi-cluster").replace("VERSION", version).replace("\\\n", "")
    load, start, *connect = page.splitlines()
    run(load)
    image = f"localhost/kijabi-cluster:{version}"
    assert "needs --privileged" in run(f"docker run --rm {image} 2>&1 && exit 1 || true")

    assert re.search("^kijabi +Ready", run("\n".join([start, *connect])), re.M)
    run("docker exec kijabi kijabi demo-image")
    create("PersistentVolumeClaim", "data", CLAIM)
    create("Pod", "web", POD)
    run(f"{KUBECTL} expose pod web --port 80; {KUBECTL} create ingress web --rule '/*=web:80'")
    ingress = "curl -sSfm10 --noproxy '*' 127.0.0.1:8080"
    until(ingress, "web")
    inside = f"{KUBECTL} exec web -- sh -c"
    until(f"{inside} 'wget -qO- web.default.svc.cluster.local'", "web")
    limit = "cd /sys/fs/cgroup; cat memory.max memory/memory.limit_in_bytes 2>&-; echo kept >/data/file"
    assert run(f"{inside} '{limit}'").split() == [str(MEMORY)]
    assert "became leader" in run("docker logs kijabi 2>&1")

    # A new container, with another host name and address.
    run("docker stop kijabi; docker rm kijabi")
    run(f"docker run -d --name other --entrypoint tini {image} sleep infinity")
    assert re.findall(r"^(\S+) +Ready", run("\n".join([start, *connect])), re.M) == ["kijabi"]
    until(ingress, "web")
    until(f"{inside} 'cat /data/file'", "kept")

    run(f"{KUBECTL} delete pod web")
    # Only the first process can collect a shim that has ended.
    until("docker exec kijabi busybox ps -o comm | grep -c shim || true", "0")
    run("docker rm -f kijabi other; docker volume rm kijabi")
