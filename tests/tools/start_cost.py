"""Measures how soon a cluster for tests is ready, beside etcd and kube-apiserver, and the memory of idle ones.

The servers take turns, and medians are printed. ASSETS is a directory with the real `etcd` and
`kube-apiserver`, as in KUBEBUILDER_ASSETS.
"""

import argparse
import contextlib
import http.client
import json
import re
import shutil
import ssl
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from harness import Api
from harness.bulk import Connections
from harness.lab import run
from harness.ports import free_port
from harness.servers import Servers
from harness.wait import TIMEOUT, eventually
from tools.ratios import ratio_of

DEFINITIONS = 200
OBJECTS = 10_000
ENVTEST_POLL = 0.1
FINE_POLL = 0.01
GROUP = "start.example.com"
CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
# A prepared cluster counts as ready once it lists the objects of its last definition.
LAST = f"/apis/{GROUP}/v1/namespaces/default/k{DEFINITIONS - 1}s"


class Bench(Servers):
    """Starts servers. Keys are made beforehand, so that no start pays for them."""

    def __init__(self) -> None:
        super().__init__()
        shutil.copy(self.cert, self.directory / "apiserver.crt")
        shutil.copy(self.key, self.directory / "apiserver.key")
        self.signer = f"{self.directory}/sa.key"
        run("openssl", "genrsa", "-out", self.signer, "2048")
        self.admin = self.certificate("admin", "/O=system:masters")
        self.tls = ssl.create_default_context(cafile=self.ca)
        self.tls.load_cert_chain(*self.admin)

    def wait(self, process: subprocess.Popen, port: int, path: str, poll: float, tls: bool = True) -> None:
        deadline = time.monotonic() + TIMEOUT
        while process.poll() is None and time.monotonic() < deadline:
            if tls:
                connection = http.client.HTTPSConnection("127.0.0.1", port, context=self.tls, timeout=TIMEOUT)
            else:
                connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)
            with contextlib.suppress(OSError, http.client.HTTPException), contextlib.closing(connection):
                connection.request("GET", path)
                if connection.getresponse().status == 200:
                    return
            time.sleep(poll)
        raise RuntimeError(f"{process.args} did not answer {path}")

    @contextlib.contextmanager
    def pair(self, assets: Path, data: Path, poll: float) -> Iterator[tuple[float, Api]]:
        """etcd and kube-apiserver with envtest's flags and probes: the seconds until ready, and a client."""
        client, peer, port = free_port(), free_port(), free_port()
        store, server = f"http://127.0.0.1:{client}", f"https://127.0.0.1:{port}"
        etcd = [assets / "etcd", f"--data-dir={data}", f"--listen-peer-urls=http://127.0.0.1:{peer}"]
        etcd += [
            f"--listen-client-urls={store}",
            f"--advertise-client-urls={store}",
            "--unsafe-no-fsync=true",
        ]
        apiserver = [assets / "kube-apiserver", f"--etcd-servers={store}", f"--cert-dir={self.directory}"]
        apiserver += [f"--secure-port={port}", "--bind-address=127.0.0.1", f"--client-ca-file={self.ca}"]
        apiserver += ["--service-cluster-ip-range=10.0.0.0/24", "--allow-privileged=true"]
        apiserver += ["--disable-admission-plugins=ServiceAccount", "--authorization-mode=RBAC"]
        apiserver += [f"--service-account-{flag}-file={self.signer}" for flag in ("key", "signing-key")]
        apiserver += [f"--service-account-issuer={server}/"]
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        with contextlib.ExitStack() as running:
            start = time.monotonic()
            for command, probe in [
                (etcd, (client, "/health", poll, False)),
                (apiserver, (port, "/healthz", poll)),
            ]:
                if poll == ENVTEST_POLL:
                    # envtest asks each program which flags it knows.
                    subprocess.run([command[0], "--help"], check=False, **quiet)
                process = self.spawn(*command, **quiet)
                running.callback(end, process)
                self.wait(process, *probe)
            self.wait(process, port, "/api/v1/namespaces/default", poll / 2)
            seconds = time.monotonic() - start
            user = {"client-certificate": self.admin[0], "client-key": self.admin[1]}
            cluster = {"server": server, "certificate-authority": self.ca}
            config = {"clusters": [{"cluster": cluster}], "users": [{"user": user}]}
            yield seconds, Api(self.file("pair.conf", config))

    @contextlib.contextmanager
    def throwaway(self, *flags: str) -> Iterator[tuple[float, Api]]:
        """The same for `kijabi test-cluster`. The client has a `process`."""
        start = time.monotonic()
        process = self.spawn("kijabi", "test-cluster", "--in-memory", *flags, stdout=subprocess.PIPE)
        try:
            config = json.loads(process.stdout.readline())
            seconds = time.monotonic() - start
            api = Api(self.file(f"{process.pid}.conf", config))
            api.process = process
            yield seconds, api
        finally:
            end(process)

    def empty(self) -> Path:
        return Path(tempfile.mkdtemp(dir=self.directory))


def end(process: subprocess.Popen) -> None:
    process.terminate()
    process.wait(TIMEOUT)


def definition(number: int) -> dict:
    fields = {f"field{n}": {"type": "string", "description": "text " * 20} for n in range(40)}
    schema = {"type": "object", "properties": {"spec": {"type": "object", "properties": fields}}}
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}
    names = {"plural": f"k{number}s", "kind": f"K{number}"}
    return {
        "metadata": {"name": f"k{number}s.{GROUP}"},
        "spec": {"group": GROUP, "scope": "Namespaced", "names": names, "versions": [version]},
    }


def fill(api: Api) -> None:
    def instance(number: int) -> tuple[str, str, dict]:
        kind = number % DEFINITIONS
        body = {"apiVersion": f"{GROUP}/v1", "kind": f"K{kind}", "metadata": {"name": f"o{number}"}}
        body["spec"] = {f"field{n}": "value" for n in range(10)}
        return "POST", f"/apis/{GROUP}/v1/namespaces/default/k{kind}s", body

    with Connections(api) as connections:
        connections.send([("POST", CRDS, definition(number)) for number in range(DEFINITIONS)])
        eventually(lambda: len(api.get(f"/apis/{GROUP}/v1")["resources"]) == DEFINITIONS)
        connections.send([instance(number) for number in range(OBJECTS)])


def ready(starting: contextlib.AbstractContextManager, filled: bool = False) -> float:
    with starting as (seconds, api):
        if filled:
            start = time.monotonic()
            eventually(lambda: len(api.get(LAST)["items"]) == OBJECTS // DEFINITIONS)
            seconds += time.monotonic() - start
        return seconds


def first_deployment(bench: Bench) -> float:
    path, labels = "/apis/apps/v1/namespaces/default/deployments", {"app": "first"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}}
    body = {
        "metadata": {"name": "first"},
        "spec": {"selector": {"matchLabels": labels}, "template": template},
    }
    with bench.throwaway() as (seconds, api):
        start = time.monotonic()
        api.request("POST", path, json=body)
        with api.request("GET", f"{path}?watch=1", stream=True) as watch:
            assert any(
                json.loads(line)["object"]["status"].get("readyReplicas") for line in watch.iter_lines()
            )
        return seconds + time.monotonic() - start


def compare(name: str, rounds: list[tuple[float, float]]) -> None:
    ours, theirs = (median(side) * 1000 for side in zip(*rounds))
    print(f"{name:40}{ours:8.0f} ms{theirs:8.0f} ms{ratio_of(rounds)}", flush=True)


def envtest(bench: Bench, real: Path, rounds: int) -> None:
    sides = [Path(run("kijabi", "envtest", str(bench.empty())).strip()), real]
    times = [
        tuple(ready(bench.pair(one, bench.empty(), ENVTEST_POLL)) for one in sides) for _ in range(rounds)
    ]
    compare("as envtest starts them", times)


def throwaway(bench: Bench, real: Path, rounds: int) -> None:
    times = [
        (ready(bench.throwaway()), ready(bench.pair(real, bench.empty(), FINE_POLL))) for _ in range(rounds)
    ]
    compare("test-cluster with all controllers", times)
    rolled_out = median(first_deployment(bench) for _ in range(rounds))
    print(f"{'the same until a Deployment is Ready':40}{rolled_out * 1000:8.0f} ms")


def saved(bench: Bench, real: Path, rounds: int) -> None:
    file, data = bench.directory / "saved", bench.empty()
    for starting in (bench.throwaway(f"--save={file}"), bench.pair(real, data, FINE_POLL)):
        with starting as (_, api):
            fill(api)
    times = [
        (ready(bench.throwaway(f"--from={file}"), True), ready(bench.pair(real, data, FINE_POLL), True))
        for _ in range(rounds)
    ]
    compare(f"{DEFINITIONS} CRDs and {OBJECTS} objects", times)


def idle(bench: Bench, count: int, seconds: float) -> None:
    def kib(file: str, field: str) -> int:
        return int(re.search(rf"^{field}:\s+(\d+)", Path(file).read_text(), re.MULTILINE)[1])

    before = set(Path("/dev/shm").glob("kijabi-*"))
    with contextlib.ExitStack() as running:
        clusters = [running.enter_context(bench.throwaway())[1] for _ in range(count)]
        time.sleep(seconds)
        pss = sum(kib(f"/proc/{api.process.pid}/smaps_rollup", "Pss") for api in clusters) / 1024
        stores = set(Path("/dev/shm").glob("kijabi-*")) - before
        files = sum(file.stat().st_blocks for store in stores for file in store.rglob("*")) / 2048
        assert all(api.get("/api/v1/nodes/hollow-0") for api in clusters)
    print(f"{count} clusters, idle for {seconds} s: {pss:.0f} MiB PSS and {files:.0f} MiB in /dev/shm")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("assets", type=Path, metavar="ASSETS")
    starts = {"envtest": envtest, "throwaway": throwaway, "saved": saved}
    parser.add_argument("--only", choices=[*starts, "idle"], action="append")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--clusters", type=int, default=50)
    parser.add_argument("--idle-seconds", type=float, default=30)
    args = parser.parse_args()
    print(f"{'':40}{'Kijabi':>11}{'real':>11}{'ratio':>8}")
    with Bench() as bench:
        for name in args.only or [*starts, "idle"]:
            if name == "idle":
                idle(bench, args.clusters, args.idle_seconds)
            else:
                starts[name](bench, args.assets, args.rounds)


if __name__ == "__main__":
    main()
