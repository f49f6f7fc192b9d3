"""What a release promises to later ones: its commands, flags, routes and metrics, and its stored data."""

import base64
import contextlib
import json
import os
import re
import shutil
import subprocess
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from .api import Api
from .lab import ROOT, register, run, temporary_data
from .ports import free_port
from .servers import Servers
from .wait import eventually

DATA = Path(__file__).parent.parent / "upgrade" / "data"
LEASE = 7
# Their help lists no commands in the usual form.
STORE_COMMANDS = ["store member", "store local", "store gateway", "store grpc-proxy"]
STORE_ROUTES = ["/health", "/livez", "/readyz", "/version", "/metrics", "/debug/vars"]


def command_line(command: str = "") -> set[str]:
    """A command, its flags and all below it, as `--help` shows them."""
    shown = subprocess.run(["kijabi", *command.split(), "--help"], capture_output=True, text=True, check=True)
    name = f"kijabi {command}".strip()
    found = {name}
    for short, flag in re.findall(r"^ {2,6}(?:(-\w), )?(--[a-z][\w-]*)", shown.stdout, re.M):
        found |= {f"{name} {it}" for it in (short, flag) if it}
    listed = "".join(re.findall(r"^(?:\w+ c|C)ommands:\n((?:  .*\n)+)", shown.stdout, re.M))
    below = [f"{command} {it}" for it in re.findall(r"^  (\S+)", listed, re.M)]
    for it in STORE_COMMANDS if command == " store" else below:
        if not it.endswith(" help"):
            found |= {" ".join(line.split()) for line in command_line(it)}
    return found


def metric_names(text: str) -> list[str]:
    return re.findall(r"^# TYPE (\S+)", text, re.M)


def served(servers: Servers) -> set[str]:
    """The routes and metrics of a store and an API server that have just started."""
    (url,) = store = servers.store()
    api = servers.apiserver(store=store)
    found = {f"apiserver route {path}" for path in api.request("GET", "/").json()["paths"]}
    found |= {f"apiserver metric {name}" for name in metric_names(api.request("GET", "/metrics").text)}
    found |= {f"store route {path}" for path in STORE_ROUTES if fetch(url + path)}
    return found | {f"store metric {name}" for name in metric_names(fetch(url + "/metrics"))}


def fetch(url: str, body: bytes | None = None) -> str:
    with urllib.request.urlopen(url, body, timeout=30) as response:
        return response.read().decode()


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Member:
    """A store member on a given data directory, asked through the JSON gateway."""

    def __init__(
        self, servers: Servers, directory: Path, *flags: str, peer_port: int = 0, waits: bool = True
    ) -> None:
        self.url = f"http://127.0.0.1:{free_port()}"
        urls = [f"--listen-client-urls={self.url}", f"--advertise-client-urls={self.url}"]
        urls.append(f"--listen-peer-urls=http://127.0.0.1:{peer_port or free_port()}")
        command = ["kijabi", "store", "--log-level=error", f"--data-dir={directory}", *urls, *flags]
        self.process = servers.spawn(*command)

        def serves() -> str:
            if self.process.poll() is not None:
                raise RuntimeError(f"the member ended with {self.process.returncode}")
            return fetch(self.url + "/health")

        if waits:
            eventually(serves)

    def ask(self, path: str, **request: Any) -> dict[str, Any]:
        return json.loads(fetch(f"{self.url}/v3/{path}", json.dumps(request).encode()))

    def contents(self) -> dict[str, Any]:
        """All that clients can see, with hashes standing for the values."""
        everything = {"key": b64("\0"), "range_end": b64("\0"), "keys_only": True}
        now = self.ask("kv/range", **everything)
        lease = self.ask("lease/timetolive", ID=LEASE, keys=True)
        return {
            "revision": now["header"]["revision"],
            "keys": now["kvs"],
            "keys at revision 30": self.ask("kv/range", revision=30, **everything)["kvs"],
            "hash": self.ask("maintenance/hashkv")["hash"],
            "lease": [lease["grantedTTL"], sorted(lease["keys"])],
            "roles of the user": self.ask("auth/user/get", name="reader")["roles"],
            "permissions": self.ask("auth/role/get", role="readers")["perm"],
        }


# A recording's history is older than the usual retention.
KEEP_HISTORY = "history-retention=876000h"


@contextlib.contextmanager
def hollow_cluster_in(directory: Path) -> Iterator[Api]:
    """`kijabi up` on a given data directory."""
    (directory / "admin.conf").unlink(missing_ok=True)
    flags = [
        f"--data-dir={directory}",
        "--hollow=1",
        "--secure-port=0",
        "--node-name=one",
        f"--{KEEP_HISTORY}",
    ]
    with subprocess.Popen(["kijabi", "--log=warn", "up", *flags]) as process:
        try:
            api = eventually(lambda: Api(directory / "admin.conf"))
            eventually(lambda: api.request("GET", "/readyz"))
            yield api.within("default")
        finally:
            process.terminate()


def wait_for_history(ask: Callable[..., str], *words: str) -> None:
    """Until `kijabi history`, run by `ask`, shows these values of the ConfigMap `notes`."""
    eventually(
        lambda: all(it in ask("history", "configmap/notes") for it in words), f"{words} in the history"
    )


def client_of(api: Api) -> Callable[..., str]:
    return lambda *arguments: run("kijabi", *arguments, f"--kubeconfig={api.kubeconfig}")


class Master:
    """A lab of its own, by default of one master, which goes with `servers`."""

    def __init__(self, servers: Servers, *init_flags: str, machines=("--workers", "0")) -> None:
        name, labs = servers.directory.name, servers.enter_context(temporary_data())
        register(name, labs)
        self.data = labs / name / "m-k8s" / "data"
        program = str(shutil.which("kijabi"))
        self._variables = {
            "KIJABI_LAB": name,
            "KIJABI_LAB_DATA": str(labs),
            "KIJABI_BINARY": program,
        }
        servers.callback(self.lab, "destroy")
        self.lab("up", *machines, "--", *init_flags)

    def lab(self, *arguments: str) -> str:
        command = [ROOT / "scripts/lab.sh", *arguments]
        done = subprocess.run(
            command, env=os.environ | self._variables, capture_output=True, text=True, timeout=240
        )
        assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
        return done.stdout

    def kijabi(self, *arguments: str) -> str:
        return self.lab("exec", "m-k8s", "kijabi", *arguments, f"--data-dir={self.data}")

    def inspect(self, *arguments: str) -> str:
        return self.lab("exec", "m-k8s", "kijabi", *arguments)

    def kubectl(self, *arguments: str) -> str:
        return self.lab("exec", "m-k8s", "kubectl", f"--kubeconfig={self.data}/admin.conf", *arguments)


def crc32c(data: bytes) -> bytes:
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return (crc ^ 0xFFFFFFFF).to_bytes(4, "little")


def rewrite(path: Path, **changes: object) -> None:
    """Changes fields in one of a member's small files. `None` removes a field."""
    fields = json.loads(path.read_bytes()[8:]) | changes
    text = json.dumps({key: it for key, it in fields.items() if it is not None}).encode()
    path.write_bytes(b"KJS1" + crc32c(text) + text)
