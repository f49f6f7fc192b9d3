"""`make up`, `make down` and their installer change only what is theirs."""

import os
import shutil
import subprocess

import pytest

from harness.lab import ROOT, run

UNPRIVILEGED = ["setpriv", "--inh-caps=-all", "--bounding-set=-sys_admin,-net_admin"]
MARKER = "bin/made-by-make-up"
# Like Debian's, it enables the unit of each package that it installs.
APT_GET = """
command=$1; shift
for name; do
    case $command,$name in
        *,-*) ;;
        install,*)
            touch /lib/systemd/system/$name.service
            ln -s /lib/systemd/system/$name.service /etc/systemd/system/multi-user.target.wants ;;
        download,*) dpkg-deb --build "$HOME/package" ${name}_1_all.deb ;;
    esac
done
"""


def make(target, data):
    command = [*UNPRIVILEGED, "make", "-s", "-C", ROOT, target, f"KIJABI_DATA={data}"]
    command.append(f"KIJABI_BINARY={shutil.which('kijabi')}")
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    return done.returncode, done.stdout + done.stderr


def write(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
        (directory / name).chmod(0o755)


def read(directory):
    return {str(it.relative_to(directory)): it.read_text() for it in directory.rglob("*") if it.is_file()}


def test_without_privileges_the_demo_has_simulated_nodes(tmp_path_factory):
    # A short path, because it holds a socket.
    data = tmp_path_factory.mktemp("up")
    try:
        code, said = make("up", data)
        assert code == 0 and "no CAP_SYS_ADMIN" in said and "pods are simulated" in said, said
        assert (data / MARKER).read_text() == (data / "pki/ca.crt").read_text()
        write(data, {"notes": "mine"})
    finally:
        code, said = make("down", data)
    assert code == 0 and "notes" in said, said
    assert read(data) == {"notes": "mine"}


@pytest.mark.parametrize(
    "files, targets",
    [
        ({"machine.yaml": ""}, ["up", "down"]),
        ({"machine.yaml": "", "bin/kijabi": "", MARKER: ""}, ["up", "down"]),
        ({}, ["up", "down"]),
        ({"bin/kijabi": ""}, ["up", "down"]),
        ({"bin/kijabi": "", MARKER: "an earlier CA"}, ["down"]),
    ],
    ids=["init", "init after a demo", "up", "no marker", "up after a demo"],
)
def test_another_clusters_directory_is_left_alone(tmp_path, files, targets):
    files = files | {"pki/ca.crt": "a CA", "agent/volumes/pvc-1/rows": "precious"}
    write(tmp_path, files)
    for target in targets:
        code, said = make(target, tmp_path)
        assert (code == 0) == (target == "down") and "nothing" in said, said
        assert read(tmp_path) == files


def test_servers_are_unpacked_and_no_unit_is_enabled(tmp_path):
    scripts = {
        "bin/apt-get": APT_GET,
        "bin/dpkg-query": "case $4 in containerd | etcd-server) ;; *) echo install ok installed ;; esac",
        "bin/containerd": "false",
        "bin/etcd": "false",
        "package/usr/bin/etcd": "echo unpacked",
    }
    write(tmp_path, {name: f"#!/bin/sh\n{text}\n" for name, text in scripts.items()})
    write(tmp_path, {"package/DEBIAN/control": "Package: etcd-server\nVersion: 1\nArchitecture: all\n"})
    script = """
        mount -t tmpfs none /etc/systemd/system; mount -t tmpfs none /lib/systemd/system
        mkdir /etc/systemd/system/multi-user.target.wants; chmod 755 "$HOME/package/DEBIAN"
        apt-get install ssh
        "$0" node bench >&2
        echo $(ls /lib/systemd/system); ls /etc/systemd/system/*.wants; "$HOME/.cache/kijabi/programs/bin/etcd"
    """
    variables = [f"HOME={tmp_path}", f"PATH={tmp_path}/bin:{os.environ['PATH']}"]
    said = run("env", *variables, "unshare", "--mount", "sh", "-ec", script, ROOT / "scripts/install.sh")
    assert said.splitlines()[-3:] == ["containerd.service ssh.service", "ssh.service", "unpacked"]
