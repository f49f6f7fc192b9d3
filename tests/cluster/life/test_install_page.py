"""docs/guides/install.md, pasted on machines with systemd. `hosts/test_installed.py` has the build from source."""

import os
import re
import shutil

import pytest

from harness import eventually
from harness.own_lab import third_party
from harness.pages import example, inline
from life import long
from life.packaged import join_lines, serve_on

pytestmark = [long, pytest.mark.timeout(900)]
PAGE = "install.md"
EXPORT = "export KUBECONFIG=/etc/kubernetes/admin.conf\n"
NEWER = """
dpkg-deb -R kijabi_*.deb package; rm kijabi_*.deb
sed -i 's/^Version: .*/&+1/' package/DEBIAN/control
dpkg-deb -Znone -b package kijabi_newer.deb
"""


def ready_nodes(machine):
    return re.findall(r"^(\S+) +Ready ", machine.paste(EXPORT + "kubectl get nodes"), re.M)


def service_pid(machine):
    return int(machine.run("systemctl show --value -p MainPID kijabi"))


def test_one_machine_from_its_package_to_none(debian):
    m1 = debian("m1")
    assert ": OK" in m1.paste(inline(PAGE, "sha256sum"))
    assert re.search("^m1 +Ready", m1.paste(example(PAGE, "sh", "kijabi init  ")), re.M)
    create, look, ask = example(PAGE, "sh", "create deployment").splitlines()
    m1.paste(EXPORT + create)

    def both_answer():
        pods = re.findall(r"^(web-\S+) +1/1 +Running .*?(172\.16\S+)", m1.paste(EXPORT + look), re.M)
        return len(pods) == 2 and all(name in m1.paste(ask, ADDRESS=address) for name, address in pods)

    eventually(both_answer)
    m1.power_off()
    m1.power_on()
    eventually(both_answer)
    assert "--upload-certs" in m1.paste(inline(PAGE, "man kijabi-init"))
    assert "became leader" in m1.paste(inline(PAGE, "journalctl"))

    service, containers = service_pid(m1), m1.containers()
    m1.paste(NEWER + inline(PAGE, "apt install"))
    m1.wait_healthy(m1)
    assert service_pid(m1) != service and m1.containers() == containers

    reset, purge = example(PAGE, "sh", "apt purge").splitlines()
    m1.paste(purge)
    assert not m1.is_running()
    m1.set_up("kijabi init")
    eventually(both_answer)

    m1.paste(f"{reset}\n{purge}")
    assert not m1.containers() and not m1.is_running()
    assert not m1.run("find /var/lib/kijabi /etc/systemd/system -type f -o -name 'kijabi.*'")
    assert "kijabi" not in m1.run("nft list tables")


def test_five_machines(debian):
    m1, m2, m3, w1, w2 = machines = [
        debian(name, f"192.168.1.{11 + number}") for number, name in enumerate(["m1", "m2", "m3", "w1", "w2"])
    ]
    first, second = join_lines(m1.set_up(inline(PAGE, "--upload-certs")))
    for machine, line in ((m2, second), (m3, second), (w1, first), (w2, first)):
        machine.set_up(line)
    for master in (m1, m2, m3):
        assert ready_nodes(master) == [it.name for it in machines]
    w1.write("/root/admin.conf", m1.run("cat /etc/kubernetes/admin.conf"))
    assert "w2" in w1.paste("kubectl --kubeconfig admin.conf get nodes")

    m1.power_off()
    assert "m2" in eventually(lambda: ready_nodes(m2))
    m1.power_on()
    m1.wait_healthy(*machines)


def test_without_the_package(debian):
    m1, w1, alone = debian("m1"), debian("w1"), debian("alone")
    found, join = example(PAGE, "sh", "install.sh").splitlines()
    [line] = join_lines(m1.paste(found))
    w1.paste(join.replace("join ADDRESS …", line.removeprefix("kijabi ")))
    containers, service = serve_on(m1, m1, w1), service_pid(w1)
    assert "Restarted the service" in w1.paste(found)
    m1.wait_healthy(m1, w1)
    assert service_pid(w1) != service and [m1.containers(), w1.containers()] == containers

    alone.paste(
        f"{inline(PAGE, 'tar -xzf')}\nkijabi init --pod-network-cidr=10.1.0.0/16 --service-cidr=10.2.0.0/16"
    )
    alone.power_off()
    alone.power_on()
    alone.wait_healthy(alone)
    assert "10.2.0.1" in alone.kubectl("get service kubernetes")


@pytest.mark.third_party
def test_in_a_container(debian):
    packages = third_party("podman")
    machine = debian("m1")
    shutil.copytree(packages, machine.path("/root/podman"))
    machine.paste("dpkg --unpack podman/*.deb")
    if "KIJABI_DIST" not in os.environ:
        # Only the program of `make dist` is static.
        libraries = '[containers]\nvolumes = ["/lib:/lib:ro", "/lib64:/lib64:ro"]\n'
        machine.write("/etc/containers/containers.conf", libraries)
    version = machine.paste("dpkg-deb --field kijabi_*.deb Version").strip().replace("~", "-")
    load, start = example(PAGE, "sh", "podman load").replace("VERSION", version).split("\n", 1)
    machine.paste(f"{load}\nsetsid --fork {start.strip()} &>podman.log </dev/null")

    def stores():
        print(machine.path("/root/podman.log").read_text()[-500:])
        return machine.paste("etcdctl put a b; etcdctl get a").split() == ["OK", "a", "b"]

    eventually(stores)
