"""Machines that are set up in other ways than the lab's. Namespaces and mounts stand in for them."""

import os
import tempfile

import pytest

from harness import eventually, lab, pod
from harness.lab import move_to
from harness.network import ROUTER
from harness.own_lab import W1, own_lab, third_party
from harness.pod_network import start_pair
from harness.pods import container_status
from harness.private_node import init_refusal
from harness.servers import Servers
from harness.storage import claim, mounting

MASTER = lab.MASTER
# What the CIS benchmarks ask for.
HARDENED = """
umask 077
cd /proc/sys/net
for setting in rp_filter=1 accept_redirects=0 send_redirects=0 accept_source_route=0; do
    echo "${setting#*=}" | tee ipv4/conf/all/"${setting%=*}" >ipv4/conf/default/"${setting%=*}"
done
echo 1 | tee ipv6/conf/all/disable_ipv6 >ipv6/conf/default/disable_ipv6
cd /
data=$KIJABI_LAB_DATA/$KIJABI_LAB/$MACHINE/data
mkdir -p "$data"
for place in "$data" /run /var/log /tmp /dev/shm; do mount --bind -o nosuid,nodev,noexec $place $place; done
mount -t proc -o hidepid=2 proc /proc
export PATH=/usr/bin:/bin
"""
RESOLVED = f"""
mkdir -p /run/systemd/resolve
printf 'nameserver 127.0.0.53\\noptions edns0 trust-ad\\nsearch .\\n' >/run/systemd/resolve/stub-resolv.conf
printf 'nameserver {ROUTER}\\nsearch .\\n' >/run/systemd/resolve/resolv.conf
ln -sf ../run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
"""


def check_user_without_privileges(api):
    """Such a user can read and write what the node prepares for a pod."""
    api.configmaps.create({"metadata": {"name": "settings"}, "data": {"key": "value"}})
    api.persistentvolumeclaims.create(claim("disk"))
    volumes = {"settings": {"configMap": {"name": "settings"}}, "scratch": {"emptyDir": {}}, "disk": "disk"}
    volumes["host"] = {"hostPath": {"path": "/var/log/new", "type": "DirectoryOrCreate"}}
    script = (
        "set -e; ls /host; cat /etc/hosts /etc/resolv.conf /etc/hostname /var/run/secrets/*/*/token >/dev/null; "
        "echo | tee /scratch/file /disk/file /dev/shm/file >/dev/termination-log; cat /settings/key"
    )
    assert api.run(mounting("user", volumes, script, securityContext={"runAsUser": 1000})) == "value"


def test_a_hardened_host():
    with own_lab(system=HARDENED) as api:
        start_pair(api, MASTER, W1)()
        check_user_without_privileges(api)


def test_the_stub_of_systemd_resolved():
    """dnsmasq plays the stub and the server behind it, with different answers."""
    with own_lab(workers=0, system=RESOLVED) as api, Servers() as servers:
        for machine, address, answer in [(MASTER, "127.0.0.53", "192.0.2.1"), ("lan", ROUTER, "192.0.2.2")]:
            options = [f"--listen-address={address}", f"--address=/corp.example/{answer}"]
            servers.spawn(*lab.enter(machine), "dnsmasq", "-dRhz", "--conf-file=/dev/null", *options)
        for name, spec in {
            "cluster": {},
            "default": {"dnsPolicy": "Default"},
            "host": {"hostNetwork": True},
        }.items():
            api.start(pod(name, **spec))
            eventually(lambda: "192.0.2.2" in api.exec(name, "nslookup -type=a www.corp.example."))


def runtime_path(version):
    if version == "2":
        return f"PATH={os.environ['KIJABI_NEW_RUNTIME'] or '/nonexistent'}:$PATH"
    return f"PATH={third_party(f'containerd-{version}')}:$PATH" if version != "own" else ""


@pytest.mark.parametrize("version", ["own", pytest.param("1.7", marks=pytest.mark.third_party), "2"])
def test_containerd_with_its_data_on_an_overlay_and_on_a_disk(version):
    system = runtime_path(version)
    with Servers() as servers:
        lower, upper, work, overlay = (tempfile.mkdtemp(dir=servers.directory, prefix="") for _ in range(4))
        options = f"lowerdir={lower},upperdir={upper},workdir={work}"
        lab.run("mount", "-t", "overlay", "overlay", "-o", options, overlay)
        servers.callback(lab.run, "umount", "--lazy", overlay)
        for place in (overlay, "/var/tmp"):
            with own_lab(workers=0, system=system, place=place) as api:
                runtime = api.nodes.get(MASTER)["status"]["nodeInfo"]["containerRuntimeVersion"]
                print(runtime)
                assert version == "own" or runtime.startswith(f"containerd://{version}.")
                start_pair(api, MASTER, MASTER)()
                check_user_without_privileges(api)


def test_a_data_directory_that_is_mounted_late():
    with own_lab(workers=0) as api, Servers() as servers:
        api.persistentvolumeclaims.create(claim("disk"))
        api.start(mounting("keeper", {"disk": "disk"}))
        api.exec("keeper", "echo kept >/disk/file; sync")
        move_to("lan")
        lab.control("halt", MASTER)
        move_to(MASTER)
        data, disk = lab.data(MASTER), lab.data(MASTER).with_name("disk")
        data.rename(disk)
        data.mkdir()
        with pytest.raises(AssertionError, match="is not initialized"):
            lab.control("exec", MASTER, "kijabi", "run", f"--data-dir={data}")
        assert list(data.iterdir()) == []

        lab.run("mount", "--bind", disk, data)
        servers.callback(lab.run, "umount", "--lazy", data)
        lab.control("start", MASTER)
        eventually(lambda: container_status(api.pods.get("keeper"))["restartCount"] == 1)
        eventually(lambda: api.exec("keeper", "cat /disk/file") == "kept\n")
        lab.control("exec", MASTER, "kijabi", "reset", "--force", "--delete-volumes", f"--data-dir={data}")
        assert list(data.iterdir()) == []


@pytest.mark.third_party
def test_an_old_nft_is_refused(tmp_path):
    said = init_refusal(tmp_path, f"PATH={third_party('old-nft')}:$PATH", "--node-name=old")
    assert "[ERROR Nftables]" in said and "variable sized" in said and "install nftables 1.0.6" in said
