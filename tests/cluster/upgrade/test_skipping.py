"""Only two consecutive releases run together. A step that would skip one changes nothing."""

import json
import os
import random
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import grpc

from harness import lab, peer_calls
from harness.machines import Lan, compiled
from harness.members import KIJABI, cluster, kill, start
from harness.released import rewrite
from harness.takeover import refusal
from harness.wait import TIMEOUT
from life.cluster import Cluster
from life.test_upgrade import impostor, refused

WAY = "one release at a time"
# Like a machine, it runs `program-versions` of a staged program.
MACHINE = """#include <stdio.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>
int main(int n, char **v) {
    int status;
    if (!strcmp(v[1], "--version")) return puts("kijabi %s (unknown)") < 0;
    if (!fork()) return execl(v[1], v[1], "program-versions", NULL);
    wait(&status);
    return WEXITSTATUS(status);
}"""


def own_version():
    return json.loads(lab.run("kijabi", "program-versions"))["kijabi"]


def test_a_staged_program_refuses_a_machine_that_is_too_old(tmp_path):
    (staging := tmp_path / ".kijabi-upgrade-0").mkdir()
    staged = shutil.copy(shutil.which("kijabi"), staging / "kijabi")

    def examined_by(version):
        machine = compiled(tmp_path / "machine", MACHINE % version)
        return subprocess.run([machine, staged], capture_output=True, text=True, timeout=TIMEOUT)

    answer = examined_by("0.4.0")
    assert (answer.returncode, answer.stdout) == (1, "")
    assert "would skip 0.5" in answer.stderr and WAY in answer.stderr
    assert json.loads(examined_by(own_version()).stdout)["kijabi"] == own_version()


def test_upgrade_refuses_the_release_after_the_next(monkeypatch):
    major, minor = map(int, own_version().split(".")[:2])
    with Lan() as lan:
        # Staging writes beside the machine's program.
        copy = shutil.copy(shutil.which("kijabi"), lan.directory / "old")
        monkeypatch.setattr(
            "harness.machines.Machine.install", lambda it, _: os.link(copy, it.directory / "bin/kijabi")
        )
        machines = Cluster(lan, random.Random(0), interruptions=0)
        master = machines.found()
        machines.load.stop()
        pid = master.pid()
        said = refused(master, impostor(lan.directory / "far", kijabi=f"{major}.{minor + 2}.0"))
        assert f"would skip {major}.{minor + 1}" in said and WAY in said and "nothing was changed" in said
        assert master.pid() == pid and not master.file("backups").exists()
        assert os.listdir(master.directory / "bin") == ["kijabi"]
        near = impostor(lan.directory / "near", kijabi=f"{major}.{minor + 1}.0")
        assert "accepts version" in master.run(f"kijabi upgrade --dry-run {near}")


def test_a_member_does_not_start_beside_a_peer_that_is_too_old(servers):
    first, second = members = cluster(servers, 2)
    start(KIJABI, *members)
    first.put("kept")
    service = "/kijabi.store.v1.Membership/Members"
    address = second.peer.removeprefix("http://")
    with grpc.insecure_channel(address, peer_calls.DIRECT) as channel:
        listed = channel.unary_unary(service)(b"", timeout=TIMEOUT)
    kill(*members)
    # This file names the release that has last run here.
    rewrite(first.directory / "member/peers", release=None)

    class Older(grpc.GenericRpcHandler):
        """It lists the members, and lacks the stream of reads."""

        def service(self, details):
            if details.method == service:
                return grpc.unary_unary_rpc_method_handler(lambda *_: listed)
            return None

    older = grpc.server(ThreadPoolExecutor(2), [Older()])
    older.add_insecure_port(address)
    older.start()
    try:
        said = refusal(first)
    finally:
        older.stop(0).wait()
    assert f"{second.peer} runs a release that is too old" in said and WAY in said
    start(KIJABI, *members)
    assert "kept" in first.keys()
