"""What a machine accepts as a CA, and as a program."""

import base64
import hashlib
import json

from harness import eventually
from harness.machines import compiled
from life import long
from life.verdicts import complains


def test_config_maps_add_no_ca(cluster, master):
    def encoded(text):
        return base64.b64encode(text.encode()).decode()

    own = master.file("pki/ca.crt").read_text()
    both = own + master.file("pki/front-proxy-ca.crt").read_text()
    public, system = (cluster.client().within(it).configmaps for it in ("kube-public", "kube-system"))
    assert encoded(own) in (info := public.get("cluster-info")["data"]["kubeconfig"])
    public.patch("cluster-info", {"data": {"kubeconfig": info.replace(encoded(own), encoded(both))}})
    cluster.join(worker := cluster.new_machine(), as_master=False)
    assert worker.file("node/ca.crt").read_text() == own

    system.create({"metadata": {"name": "kijabi-ca"}, "data": {"ca.crt": both}})
    complains(cluster, master, "has a CA that pki/ca.crt lacks")
    eventually(lambda: "kijabi-ca is ignored" in worker.log.read_text())
    assert worker.file("node/ca.crt").read_text() == own


def test_a_rotation_of_the_ca_waits_for_the_machines_turn(master):
    before = master.file("pki/ca.crt").read_text()
    # No turn begins while a change of the settings holds this lock.
    rotate = "! kijabi certs rotate-ca --timeout 3s && cat $KIJABI_DATA/pki/ca.crt"
    said = master.run(f"flock $KIJABI_DATA/settings.lock sh -c '{rotate}'")
    assert said.count("BEGIN CERTIFICATE") == 1, said
    master.run("kijabi certs rotate-ca")
    assert master.file("pki/ca.crt").read_text() != before


@long
def test_a_worker_that_was_off_follows_a_rotation_and_does_not_go_back(cluster, master):
    cluster.join(worker := cluster.new_machine(), as_master=False)
    worker.power_off()
    master.run("kijabi certs rotate-ca --force")
    both = master.file("pki/ca.crt").read_text()
    worker.power_on()
    eventually(lambda: master.run("kijabi certs rotate-ca --finish"), pause=1)
    new = master.file("pki/ca.crt").read_text()
    eventually(lambda: worker.file("node/ca.crt").read_text() == new != both)

    logged, patch = worker.log.stat().st_size, json.dumps({"data": {"ca.crt": both}})
    master.run(f"kubectl --kubeconfig $KIJABI_DATA/admin.conf -n kube-system patch cm kijabi-ca -p '{patch}'")
    eventually(lambda: b"kijabi-ca is ignored" in worker.log.read_bytes()[logged:])
    assert worker.file("node/ca.crt").read_text() == new


@long
def test_an_upload_is_not_run_before_its_digest_is_checked(cluster, master):
    def send(flags):
        admin = "$KIJABI_DATA/pki/client-kubernetes-admin"
        url = f"https://{master.address}:10250/kijabi/program"
        return master.run(f"curl -sk --noproxy '*' --cert {admin}.crt --key {admin}.key {flags} {url}")

    ran = cluster.lan.directory / "ran"
    source = f'#include <stdio.h>\nint main() {{ return !fopen("{ran}", "w"); }}'
    program = compiled(ran.with_name("program"), source)
    right, wrong = hashlib.sha256(program.read_bytes()).hexdigest(), "0" * 64
    order = """-d '{"digest": "%s", "timeout": {"secs": 1, "nanos": 0}}'"""
    assert "has changed" in send(f"-T {program} -H 'kijabi-sha256: {wrong}'")
    assert "SHA-256 is missing" in send(f"-T {program}")
    assert "nothing is staged" in send(order % right)
    assert not ran.exists()
    assert "is not Kijabi" in send(f"-T {program} -H 'kijabi-sha256: {right}'")
    assert ran.exists()
