"""Builds images and pushes them to the lab's registry, which the nodes use in place of docker.io."""

import contextlib
import fcntl
import gzip
import hashlib
import io
import json
import re
import shutil
import tarfile
import tempfile
from pathlib import Path

import requests

from . import lab
from .wait import eventually

REGISTRY = "192.168.1.1:5000"
OCI = "application/vnd.oci.image"
SERVE = "trap 'exit 0' TERM; hostname >/tmp/index.html; httpd -f -p ${PORT:-80} -h /tmp & wait"


def layer(files):
    """A tar archive. A value is a file's bytes, a link's target (str), or a directory's mode (int)."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name.lstrip("/"))
            entry.mode = 0o755
            if isinstance(content, bytes):
                entry.size = len(content)
            elif isinstance(content, str):
                entry.type, entry.linkname = tarfile.SYMTYPE, content
            else:
                entry.type, entry.mode = tarfile.DIRTYPE, content
            archive.addfile(entry, io.BytesIO(content) if entry.isfile() else None)
    return out.getvalue()


def program(name):
    """The files for `push` that put a program of this machine, with its libraries, in /usr/bin."""
    path = shutil.which(name)
    # Without its cache, the loader finds only the libraries in the standard directories.
    libraries = [*re.findall(r"(/\S+) \(0x", lab.run("ldd", path)), "/etc/ld.so.cache"]
    return {f"usr/bin/{name}": Path(path).read_bytes()} | {lib: Path(lib).read_bytes() for lib in libraries}


def _busybox():
    return {
        **{name: 0o755 for name in ("bin", "etc", "root", "var")},
        **{f"bin/{name}": "busybox" for name in lab.run("/bin/busybox", "--list").split()},
        "bin/busybox": Path("/bin/busybox").read_bytes(),
        "etc/passwd": b"root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n",
        "etc/group": b"root:x:0:\nnobody:x:65534:\n",
        "tmp": 0o1777,
    }


def _digest(content):
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def _call(method, url, **options):
    with requests.Session() as session:
        session.trust_env = False
        response = session.request(method, url, timeout=60, **options)
    response.raise_for_status()
    return response


def push(name, files=None, **config):
    """Pushes busybox plus `files` as `name:tag` and returns that. Keywords set Cmd, User and so on."""
    blobs = []

    def blob(kind, content):
        blobs.append(content)
        return {"mediaType": f"{OCI}.{kind}", "digest": _digest(content), "size": len(content)}

    layers = [layer(part) for part in (_busybox(), files) if part]
    description = {
        "architecture": lab.run("dpkg", "--print-architecture").strip(),
        "os": "linux",
        "config": {"Env": ["PATH=/usr/bin:/bin"], "Cmd": ["sh"], **config},
        "rootfs": {"type": "layers", "diff_ids": [_digest(part) for part in layers]},
    }
    manifest = {
        "schemaVersion": 2,
        "mediaType": f"{OCI}.manifest.v1+json",
        "config": blob("config.v1+json", json.dumps(description).encode()),
        "layers": [blob("layer.v1.tar+gzip", gzip.compress(part, 1, mtime=0)) for part in layers],
    }
    return upload(name, json.dumps(manifest).encode(), blobs)


def upload(name: str, body: bytes, blobs: list[bytes]) -> str:
    """Pushes the image with the manifest `body`."""
    repository, tag = name.split(":")
    base = f"http://{REGISTRY}/v2/{repository.lstrip('/') if '/' in repository else 'library/' + repository}"
    kind = f"{OCI}.manifest.v1+json"
    # The registry rewrites its files in place, so a second push of an image can fail a pull of it.
    with open(__file__) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with contextlib.suppress(requests.HTTPError):
            if _call("GET", f"{base}/manifests/{tag}", headers={"Accept": kind}).content == body:
                return name
        for content in blobs:
            location = _call("POST", f"{base}/blobs/uploads/").headers["Location"]
            _call("PUT", location, params={"digest": _digest(content)}, data=content)
        _call("PUT", f"{base}/manifests/{tag}", data=body, headers={"Content-Type": kind})
    return name


def archive(name, files=None, **settings):
    """Busybox plus `files`, as `docker save` writes an image."""
    content = layer(_busybox() | (files or {}))
    config = {
        "architecture": lab.run("dpkg", "--print-architecture").strip(),
        "os": "linux",
        "config": {"Labels": {"name": name}, **settings},
        "rootfs": {"type": "layers", "diff_ids": [_digest(content)]},
    }
    manifest = [{"Config": "config", "RepoTags": [name], "Layers": ["layer"]}]
    parts = {"manifest.json": json.dumps(manifest).encode(), "config": json.dumps(config).encode()}
    return layer(parts | {"layer": content})


def load(agent, name, files=None, **settings):
    """Imports such an archive into the containerd of the agent with this directory."""
    with tempfile.NamedTemporaryFile() as file:
        Path(file.name).write_bytes(archive(name, files, **settings))
        lab.run("ctr", "-a", agent / "containerd/c.sock", "-n", "k8s.io", "images", "import", file.name)


def use_registry(agent: Path) -> None:
    """Points the agent with this directory at the registry, once that answers."""
    url = f"http://{REGISTRY}"
    eventually(lambda: _call("GET", f"{url}/v2/"))
    for directory in (agent / "certs.d/docker.io", agent / "certs.d" / REGISTRY):
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "hosts.toml").write_text(f'server = "{url}"\n[host."{url}"]\n')


def _prepare():
    """Points the nodes at the registry and pushes the images that all tests may use."""
    for machine in lab.ADDRESSES:
        use_registry(lab.data(machine) / "agent")
    for version in "12":
        push(f"busybox:{version}", Labels={"version": version})
        push(f"web:{version}", {"tmp": 0o1777, "tmp/version": version.encode()}, Cmd=["sh", "-c", SERVE])


if __name__ == "__main__":
    _prepare()
