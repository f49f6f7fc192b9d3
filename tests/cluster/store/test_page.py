"""docs/guides/store.md pasted, and examples/store run."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import grpc
import pytest
import yaml

from harness import eventually, images
from harness.kubectl import CLIENTS
from harness.lab import run
from harness.members import KIJABI
from harness.own_lab import third_party
from harness.pages import ROOT, example, inline

PAGE, EXAMPLES = "store.md", ROOT / "examples/store"
TOUR = "swapped: true\nmissed: green\nlocked\nalive: 0\n"
READY = "until kijabi kv status >&2; do sleep 0.1; done"


def block(containing):
    return example(PAGE, "sh", containing)


def paste(servers, *lines):
    """Runs the lines with ports and processes of their own. `machine N COMMAND` runs on 10.0.0.N."""
    prelude = f"""cd {servers.directory}; export TMPDIR=$PWD no_proxy='*' NO_PROXY='*'
        export ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_DIAL_TIMEOUT=60s
        mount -t tmpfs none /run; ip link set lo up
        ip link add lan up type bridge; ip address add 10.0.0.9/24 dev lan
        machine() {{
            ip netns add m$1; ip link add m$1 up master lan type veth peer eth0 netns m$1
            ip -n m$1 address add 10.0.0.$1/24 dev eth0; ip -n m$1 link set eth0 up; ip -n m$1 link set lo up
            N=$1 ip netns exec m$1 sh -ec "$2"
        }}"""
    private = "unshare --net --mount --pid --fork --kill-child --mount-proc bash -ec".split()
    return run(*private, "\n".join([prelude, *lines]))


@pytest.fixture
def local(servers, monkeypatch):
    """The first endpoint of `kijabi store local`, run without root."""
    servers.directory.chmod(0o777)
    with open(shutil.which("kijabi"), "rb") as program:  # its directory may be closed to others
        process = servers.spawn(
            *(*KIJABI, "local", "--port=0"),
            executable=f"/proc/self/fd/{program.fileno()}",
            pass_fds=[program.fileno()],
            user="nobody",
            env={"TMPDIR": str(servers.directory)},
            stdout=subprocess.PIPE,
            text=True,
        )
    name, urls = process.stdout.readline().split()[1].split("=")
    assert urls.count(",") == 2
    monkeypatch.setenv(name, urls)
    yield urls.split(",")[0].removeprefix("http://")
    process.terminate()
    assert process.wait() == 0 and not list(servers.directory.glob("kijabi-store-*"))


@pytest.mark.parametrize("start", ["store local", "--data-dir data"])
def test_first_steps(servers, start):
    copy = [inline(PAGE, "<FILE").replace("FILE", "/bin/sh"), inline(PAGE, ">FILE"), "cmp FILE /bin/sh"]
    save = inline(PAGE, "backup save")
    said = paste(servers, block(start), READY, block("put greeting"), block("curl -s"), *copy, save)
    # The store prints this from the background, at any point.
    said = re.sub(r"export ETCDCTL_ENDPOINTS=.*\n", "", said)
    assert "OK\ngreeting\nhello\n127.0.0.1:2379" in said and '"value":"aGVsbG8="' in said


def test_three_members_with_tls_and_users(servers):
    members = [f"machine {it} {shlex.quote(block('--peer-cert-file'))}" for it in (1, 2, 3)]
    variables, users = block("auth enable").split("\n", 1)
    others = [
        "kijabi kv get /app/color 2>&1 || true",
        "kijabi kv get /other --user app --password a 2>&1 || true",
    ]
    said = paste(
        servers,
        "ROOT_PASSWORD=r APP_PASSWORD=a",
        block("openssl"),
        *members,
        variables,
        READY,
        users,
        *others,
    )
    assert said.endswith(
        "OK\nkijabi: etcdserver: user name is empty\nkijabi: etcdserver: permission denied\n"
    )


def test_the_commands_of_the_compose_file_form_a_cluster(servers):
    lines, checks = ["mount --bind hosts /etc/hosts"], []
    servers.file("hosts", "".join(f"10.0.0.{it} m{it}\n" for it in (1, 2, 3)))
    for name, service in yaml.safe_load((EXAMPLES / "compose.yaml").read_text())["services"].items():
        assert service["image"].endswith(run("kijabi", "--version").split()[1])
        assert service["volumes"] == [f"{name}:{service['environment']['ETCD_DATA_DIR']}"]
        variables = " ".join(map("=".join, (service["environment"] | {"ETCD_DATA_DIR": name}).items()))
        lines.append(f"machine {name[1]} '{variables} kijabi {service['command']} &'")
        checks.append(
            f"until ip netns exec {name} {' '.join(service['healthcheck']['test'][1:])}; do sleep 0.1; done"
        )
    said = paste(
        servers,
        *lines,
        *checks,
        "kijabi kv --endpoints m1:2379 put a b",
        "kijabi kv --endpoints m3:2379 get a",
    )
    assert said.endswith("OK\na\nb\n")


def test_python_and_reflection(local):
    packages = f"PYTHONPATH={CLIENTS}/python-aetcd-1.0"
    assert run("env", packages, sys.executable, EXAMPLES / "client.py").lower() == TOUR
    list_services, describe = b"\x3a\x00", b"\x22\x0fetcdserverpb.KV"
    with grpc.insecure_channel(local, [("grpc.enable_http_proxy", 0)]) as channel:
        for version in ("v1", "v1alpha"):
            call = channel.stream_stream(f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo")
            services, file = call(iter([list_services, describe]))
            assert b"v3lockpb.Lock" in services and b"kijabi" not in services and b"RangeRequest" in file


def test_rust_as_a_client_and_with_an_embedded_member(local):
    assert textwrap.indent(example(PAGE, "rust"), "    ") in (EXAMPLES / "client.rs").read_text()
    program = Path(os.environ["KIJABI_BINARY"]).with_name("examples") / "store-client"
    if not program.exists():
        pytest.skip(f"cargo build --examples has not made {program}")
    assert run(program) == run("env", "-u", "ETCDCTL_ENDPOINTS", program) == TOUR


@pytest.mark.third_party
def test_go(local):
    if "KIJABI_GO_EXAMPLE" not in os.environ:
        pytest.skip("make test-third-party builds the example if go is on the path")
    assert run(os.environ["KIJABI_GO_EXAMPLE"]) == TOUR


@pytest.mark.third_party
def test_grpcurl(servers):
    path = f"PATH={third_party('bin', 'grpcurl').parent}:$PATH"
    assert "aGVsbG8=" in paste(
        servers, path, block("store local"), READY, block("put greeting"), block("grpcurl")
    )


@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_stateful_set_keeps_its_writes_through_a_rolling_restart(api, kubectl):
    image = images.push("store:1", images.program("kijabi"))
    released = "localhost/" + ":".join(run("kijabi", "--version").split()[:2])
    manifest = (EXAMPLES / "statefulset.yaml").read_text()
    kubectl("apply -f -", manifest.replace(released, image).replace("8Gi", "512Mi"))
    eventually(
        lambda: kubectl("get statefulset store -o jsonpath={.status.readyReplicas}") == "3", timeout=600
    )
    kv = ("kijabi", "kv", "--endpoints", kubectl("get service store -o jsonpath={.spec.clusterIP}:2379"))
    before, written = kubectl("get pods -o jsonpath={.items[*].metadata.uid}").split(), set()
    kubectl("rollout restart statefulset store")

    def write_until_rolled():
        run(*kv, "put", str(len(written)), "")
        written.add(str(len(written)))
        return "complete" in kubectl("rollout status statefulset store --watch=false")

    eventually(write_until_rolled, timeout=400)
    assert not set(before) & set(kubectl("get pods -o jsonpath={.items[*].metadata.uid}").split())
    assert kubectl("get pods -o jsonpath={..restartCount}") == "0 0 0" and len(written) > 3
    for pod in range(3):
        assert set(kubectl(f"exec store-{pod} -- kijabi kv get '' --prefix --keys-only").split()) == written
