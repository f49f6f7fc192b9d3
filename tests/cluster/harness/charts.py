"""Helm charts of the third-party directory, with images made of its programs."""

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from . import debian, images, lab
from .api import Api
from .own_lab import third_party
from .version import KUBERNETES

Files = dict[str, bytes | str | int]


def programs(*names: str) -> None:
    """Skips the test unless the directory has helm and these programs."""
    for name in ("helm", *names):
        third_party("bin", name)


def push(image: str, program: str, at: str = "/start", files: Files | None = None, **config: Any) -> None:
    """Pushes an image that runs a Go program of the directory."""
    name = re.sub(r"^[^/]*\.[^/]*/", "/", image.removeprefix("docker.io/"))
    # Some programs of Go need the loader, although ldd calls them static.
    content = images.program("true") | {at: third_party("bin", program).read_bytes()} | (files or {})
    config = {"Entrypoint": [at], "Cmd": [], "Env": ["PATH=/usr/sbin:/usr/bin:/bin"]} | config
    images.push(name if ":" in name else f"{name}:latest", content, **config)


def postgres_files(*names: str) -> tuple[Files, Path]:
    """Debian's PostgreSQL with these of its programs, and the directory that they are in."""
    binaries = " ".join(f"/usr/lib/postgresql/*/bin/{it}" for it in ("postgres", "initdb", *names))
    modules = " ".join(
        f"/usr/lib/postgresql/*/lib/{it}.so" for it in ("plpgsql", "dict_snowball", "libpqwalreceiver")
    )
    data = " ".join(f"/usr/share/postgresql/*/{it}" for it in ("*.*", "extension/plpgsql*", "t*"))
    files = debian.files(f"{binaries} {modules} {data} /usr/share/zoneinfo/UTC /usr/share/zoneinfo/Etc")
    return files, max(Path("/", it).parent for it in files if it.endswith("/initdb"))


def helm(api: Api, *arguments: str | Path) -> str:
    place = [f"--kubeconfig={api.kubeconfig}", f"--namespace={api.namespace}"]
    return lab.run(third_party("bin/helm"), *place, *arguments, timeout=600)


def install(
    api: Api, chart: str, values: dict[str, Any], make_image: Callable[[str, str], object], *flags: str
) -> None:
    """Installs a chart with its hooks, and waits. `make_image` gets each image and its short name."""
    settings = [f"--set-json={key}={json.dumps(it)}" for key, it in values.items()]
    arguments: list[str | Path] = [chart, third_party("charts", chart), *settings, *flags]
    manifests = helm(api, "template", f"--kube-version={KUBERNETES}.0", *arguments)
    for image in set(re.findall(r'(?:^[ -]+image: "?|-image=)([^"\s]+)', manifests, re.MULTILINE)):
        make_image(image, image.split("/")[-1].split(":")[0])
    helm(api, "install", "--wait", *arguments)


# What charts expect of the official image.
POSTGRES = b"""#!/bin/sh -e
mkdir -p /var/run/postgresql "$PGDATA"
# fsGroup makes it group-writable at each mount, which the server refuses.
chmod 700 "$PGDATA"
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    echo "$POSTGRES_PASSWORD" >/tmp/password
    initdb --pwfile=/tmp/password --auth-host=scram-sha-256 --auth-local=trust
    echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
fi
exec postgres -c listen_addresses=0.0.0.0
"""


def push_postgres(name: str) -> None:
    files, directory = postgres_files("pg_isready", "psql")
    files |= {"start": POSTGRES, "etc/passwd": b"postgres:x:999:999::/tmp:/bin/sh\n"}
    images.push(name, files, Entrypoint=["/start"], Cmd=[], Env=[f"PATH={directory}:/bin"])
