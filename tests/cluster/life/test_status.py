"""`kijabi status` shows what the machines report, and a master inherits the others' settings."""

import pytest
import yaml

from harness import eventually
from harness.links import closed
from life import long, troubles
from life.failover import FLOATING
from life.verdicts import complains

pytestmark = pytest.mark.timeout(900)
POLICY = "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata, users: [guest]}]}"


def finds(cluster, asked, *expected):
    """Waits until the problems are these, each as kind, machine and severity. Returns the status."""

    def status():
        status = cluster.status(asked)
        found = {(it["kind"], it["machine"], it["severity"]) for it in status["problemDetails"]}
        assert found == {(kind, machine.name, how) for kind, machine, how in expected}, status["problems"]
        assert all(it["remedy"] for it in status["problemDetails"])
        return status

    return eventually(status, pause=1)


def test_a_master_inherits_settings_and_reports_a_difference_and_a_failed_role(cluster):
    first = cluster.new_machine()
    first.run(f"echo secret,guest,1 >/run/tokens; echo '{POLICY}' >/run/policy")
    flags = ["token-auth-file=/run/tokens", "audit-policy-file=/run/policy", "audit-log-path=/run/audit"]
    cluster.found("--tls-san=api.example", *(f"--apiserver-arg={it}" for it in flags), machine=first)
    cluster.load.stop()
    cluster.join(second := cluster.new_machine(), as_master=True)
    assert "guest" in second.run(
        "curl -sS --noproxy '*' --cacert $KIJABI_DATA/pki/ca.crt --resolve api.example:6443:127.0.0.1 "
        "-H 'Authorization: Bearer secret' https://api.example:6443/api/v1/pods"
    )
    eventually(lambda: "guest" in second.run("cat /run/audit"))
    status = finds(cluster, first)
    assert status["redundancy"]["survivesLossOfAnyMaster"] is False
    assert [it["report"]["roles"]["kube-scheduler"] for it in status["machines"]] == [None, None]

    second.file("inherited/token-auth-file").write_text("other,guest,1\n")
    second.file("scheduler.yaml").write_text(yaml.safe_dump({"profile": []}))
    second.restart()
    complains(cluster, first, f"kube-scheduler fails on {second}")
    assert "other" not in complains(cluster, first, "differ in --token-auth-file")


def test_settings_that_would_end_the_next_start_are_reported(cluster, master):
    file, policy = master.file("machine.yaml"), cluster.lan.directory / "policy"
    policy.write_text(POLICY)
    saved = yaml.safe_load(file.read_text())
    audit = [f"--audit-policy-file={policy}", "--audit-log-path=/proc/no/audit.log"]
    for edit, why in [
        ({"local-api-port": 6443}, "the port 6443 twice"),
        ({"control-plane": saved["control-plane"] | {"apiserver-args": audit}}, "cannot be a file"),
    ]:
        file.write_text(yaml.safe_dump(saved | edit))
        complains(cluster, master, why)
    file.write_text(yaml.safe_dump(saved))


@long
def test_each_closed_port_is_named_with_what_it_means_for_redundancy(cluster):
    first = cluster.found(f"--floating-address={FLOATING}")
    cluster.load.stop()
    for as_master in (True, True, False, False):
        cluster.join(cluster.new_machine(), as_master)
    _, second, third, one, other = cluster.machines
    assert finds(cluster, first)["redundancy"]["survivesLossOfAnyMaster"]

    with closed(third, f"ip saddr {second.address} tcp dport 2380"):
        [reason] = finds(cluster, first, ("network", third, "critical"))["redundancy"]["reasons"]
        assert reason.startswith(f"without {first}, too few")
    with closed(other, f"ip saddr {one.address} udp dport 4789"):
        for asked in (first, one):
            assert "4789" in finds(cluster, asked, ("network", other, "error"))["problems"][0]
    name = cluster.status(first)["floatingAddress"]["holder"]
    [holder] = [it for it in cluster.masters if it.name == name]
    with closed(holder, "tcp dport 6443"):
        complains(cluster, holder, f"cannot connect to {FLOATING}:6443")
    from_worker = f"ip saddr {one.address} tcp dport 6443"
    with closed(second, from_worker), closed(third, from_worker):
        [reason] = finds(cluster, first, ("network", one, "error"))["redundancy"]["reasons"]
        assert reason == f"without {first}, {one} would reach no API server"

    other.power_off()
    # It is unknown while the Node is still Ready.
    eventually(
        lambda: finds(cluster, first, ("node", other, "error"))["redundancy"]["survivesLossOfAnyMaster"]
    )
    troubles.configure(third, "cert-extra-sans", ["api.example"])
    status = finds(cluster, first, ("node", other, "error"), ("settings", third, "warning"))
    assert status["redundancy"]["survivesLossOfAnyMaster"] is False
