"""kubectl's exec, attach, cp, port-forward and debug, over SPDY and WebSocket."""

import contextlib
import os
import re
import select
import shlex
import signal
import subprocess
import termios

import pytest

from harness import Kubectl, container, eventually, lab, pod
from harness.kubectl import VERSIONS
from harness.version import KUBERNETES

# kubectl's version, and the method of its request: only WebSocket begins with GET.
PROTOCOLS = [pytest.param("1.20", "POST", id="spdy"), pytest.param(KUBERNETES, "GET", id="websocket")]
SIZES = "while read line; do echo size=$(stty size).; done"


@contextlib.contextmanager
def session(api, version, *arguments, **streams):
    with subprocess.Popen([*Kubectl(api, version).command, *arguments], **streams) as process:
        try:
            yield process
        finally:
            process.kill()


def available(descriptor):
    """What can be read without waiting."""
    return os.read(descriptor, 1 << 16) if select.select([descriptor], [], [], 0)[0] else b""


@pytest.mark.parametrize("version, method", PROTOCOLS)
def test_attach_carries_all_three_streams(api, tmp_path, version, method):
    def has_answered():
        # The runtime may pass input on before it has attached the output.
        os.write(attach.stdin.fileno(), b"21\n")
        return "out=42\n" in out.read_text() and "err=21\n" in err.read_text()

    script = "while read n && [ $n != end ]; do echo out=$((n * 2)); echo err=$n >&2; done"
    api.start(pod("p", container(script, stdin=True), restartPolicy="Never"))
    out, err = tmp_path / "out", tmp_path / "err"
    with (
        out.open("w") as stdout,
        err.open("w") as stderr,
        session(
            api, version, "attach", "-i", "p", "-v=6", stdin=subprocess.PIPE, stdout=stdout, stderr=stderr
        ) as attach,
    ):
        eventually(has_answered)
        os.write(attach.stdin.fileno(), b"end\n")
        assert attach.wait() == 0
    assert set(out.read_text().split()) == {"out=42"}
    assert re.findall(r'(GET|POST)\W+(?:url=")?https:\S+/attach\?', err.read_text()) == [method]


@pytest.mark.parametrize("version", ["1.20", KUBERNETES], ids=["spdy", "websocket"])
def test_terminal_follows_the_size_of_the_window(api, version):
    def shows(rows, columns):
        # kubectl drops a signal that comes while it is busy with another size.
        client.send_signal(signal.SIGWINCH)
        os.write(window, b"\n")
        screen.extend(available(window))
        return f"size={rows} {columns}.".encode() in screen

    api.start(pod("p", container(SIZES, stdin=True, tty=True)))
    for arguments in (["attach", "-it", "p"], ["exec", "-it", "p", "--", "sh", "-c", SIZES]):
        (window, terminal), screen = os.openpty(), bytearray()
        termios.tcsetwinsize(window, (30, 100))
        with (
            open(window, "rb"),
            open(terminal, "rb"),
            session(api, version, *arguments, stdin=terminal, stdout=terminal, stderr=terminal) as client,
        ):
            eventually(lambda: shows(30, 100))
            termios.tcsetwinsize(window, (45, 132))
            eventually(lambda: shows(45, 132))


@pytest.fixture(scope="module")
def web(module_api):
    module_api.start(pod("web", {"name": "main", "image": "web:1"}))
    eventually(lambda: module_api.request("GET", module_api.pods.path("web/proxy/")))
    return module_api


@pytest.mark.parametrize("version", VERSIONS)
def test_exec_and_port_forward(web, version):
    kubectl = Kubectl(web, version)
    done = kubectl.run("exec web -- sh -c 'echo out; echo err >&2; exit 3'")
    assert (done.returncode, done.stdout) == (3, "out\n")
    assert "err\n" in done.stderr and "terminated with exit code 3" in done.stderr
    assert "/none" in kubectl.fails("exec web -- /none")
    assert "container x is not valid for pod web" in kubectl.fails("exec web -c x -- ls")
    with session(web, version, "port-forward", "web", ":80", stdout=subprocess.PIPE, text=True) as forward:
        address = forward.stdout.readline().split()[2]
        assert lab.run("curl", "-sS", "--noproxy", "*", *[address] * 3) == "web\n" * 3


@pytest.mark.parametrize("version", VERSIONS)
def test_copy_of_a_large_file(web, tmp_path, version):
    """KIJABI_COPY_MIB sets the size. The default is more than all buffers on the way hold."""
    kubectl = shlex.join(Kubectl(web, version).command)
    # containerd ends the input when an output ends, so the pod's shell has to keep its own.
    script = f"""cd {tmp_path}; trap 'rm -f sent copy' EXIT
        head -c {os.environ.get("KIJABI_COPY_MIB", 64)}M /dev/urandom >sent
        {kubectl} exec -i web -- sh -c 'cat >/tmp/x; true' <sent
        {kubectl} cp web:/tmp/x copy
        {kubectl} cp copy web:/tmp/y
        {kubectl} exec web -- sh -c 'cat /tmp/y; rm /tmp/x /tmp/y' | cmp sent"""
    lab.run("bash", "-eo", "pipefail", "-c", script, timeout=None)


def test_debug_sees_the_processes_of_its_target_or_makes_a_copy(web):
    kubectl = Kubectl(web)
    for how in ("--target=main", "--copy-to=copy"):
        kubectl(f"debug web --image=busybox:1 -c look {how} -- sleep 1000")
    eventually(lambda: "httpd -f" in web.exec("web", "ps", container="look"))
    web.pods.wait_condition("copy", "Ready")
