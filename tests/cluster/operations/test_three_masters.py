"""The floating address, rotations, new addresses and the size of logs, on three masters and a worker."""

import contextlib
import os
import time

import pytest
import requests

from harness import ApiError, eventually, pod
from harness.own_lab import FIRST, MASTERS, WORKER, mounted_ca, private_lab, writing

pytestmark = pytest.mark.long("KIJABI_OPERATIONS")

FLOATING = "192.168.1.9"
# Well below the 15 s of a Lease that nobody gives back.
GAP_SECONDS = 10
LOG_BYTES_AN_HOUR = 1_000_000


@pytest.fixture(scope="module")
def lab():
    flags = [f"--floating-address={FLOATING}", "--secrets-encryption", "--node-monitor-grace-period=20s"]
    with private_lab("p", 3, *flags) as lab:
        admin = eventually(lambda: lab.admin().nodes.list() and lab.admin())
        admin.serviceaccounts.wait("default")
        admin.start(pod("stays", nodeName=WORKER))
        yield lab


def holders(lab):
    return [name for name in MASTERS if f"{FLOATING}/32" in lab.on(name, "ip address")]


def holder(lab):
    return eventually(lambda: len(found := holders(lab)) == 1 and found[0], "one holder of the address")


@contextlib.contextmanager
def away(lab, machine, leave, come_back):
    """The machine is back for the next test, whatever happens."""
    lab.control(leave, machine)
    try:
        yield
    finally:
        lab.control(come_back, machine)


def longest_gap(rounds):
    done = [at for at, error in rounds if not error]
    return max(after - before for before, after in zip(done, done[1:]))


def test_the_encryption_key_is_rotated_without_a_failed_request(lab):
    with writing(lab.admin()) as rounds:
        lab.cut_off(FIRST, "secrets-encrypt rotate-keys", after="m-k8s writes with the new key")
        lab.kijabi(MASTERS[2], "secrets-encrypt rotate-keys")
    assert rounds and not [error for _, error in rounds if error]
    [config] = {(lab.data(name) / "pki/encryption-config.yaml").read_text() for name in MASTERS}
    assert "key1" not in config and "key1" not in lab.kijabi(FIRST, "secrets-encrypt status")


def test_the_cas_are_rotated_and_a_worker_that_was_away_follows(lab):
    def bundles(file):
        return {(lab.data(name) / "pki" / file).read_text() for name in MASTERS}

    files = ["ca.crt", "etcd/ca.crt", "front-proxy-ca.crt"]
    before, old = {file: bundles(file) for file in files}, lab.admin()
    with away(lab, WORKER, "cut", "mend"):
        with writing(old) as rounds:
            lab.cut_off(FIRST, "certs rotate-ca", after="m-k8s has certificates of the new CA")
            lab.kijabi(MASTERS[1], "certs rotate-ca")
        assert WORKER in lab.kijabi(FIRST, "certs rotate-ca --finish", check=False)
    new = lab.admin()
    new.nodes.wait(WORKER, lambda node: node["metadata"]["annotations"]["kijabi.io/ca"])
    lab.cut_off(FIRST, "certs rotate-ca --finish", after="m-k8s trusts only the new CA")
    lab.kijabi(FIRST, "certs rotate-ca --finish")
    assert "no rotation" in lab.kijabi(FIRST, "certs rotate-ca --finish")

    for file in files:
        [bundle] = bundles(file)
        assert bundle.count("BEGIN") == 1 and bundle not in before[file]
    eventually(new.nodes.list)
    old.session.close()  # the floating address has moved since its last request
    with pytest.raises(ApiError, match="401"):
        old.nodes.list()
    [bundle] = bundles("ca.crt")
    eventually(lambda: mounted_ca(new, "stays") == bundle)
    trusted = new.within("kube-system").configmaps.get("extension-apiserver-authentication")["data"]
    assert before["ca.crt"].pop() not in trusted["client-ca-file"] and bundle in trusted["client-ca-file"]
    lab.healthy(FIRST)
    print(f"longest time without a write: {longest_gap(rounds):.1f} s")
    assert longest_gap(rounds) < GAP_SECONDS


def test_the_address_is_handed_over_when_its_holder_stops(lab):
    admin, first = lab.admin(), holder(lab)
    # It only waits, so nothing but a reset or an orderly end tells it that the server has gone.
    watch = admin.request("GET", "/api/v1/namespaces", params={"watch": "true"}, stream=True, timeout=30)
    with writing(admin) as rounds:
        lab.kijabi(first, "certs renew")
        eventually(lambda: holder(lab) != first)
        lab.healthy(first)
    with watch, pytest.raises(requests.exceptions.ChunkedEncodingError):
        watch.content
    print(f"longest time without a write: {longest_gap(rounds):.1f} s")
    assert longest_gap(rounds) < GAP_SECONDS


def test_all_masters_move_one_after_the_other(lab):
    for number, name in enumerate(MASTERS):
        address = f"192.168.1.{20 + number}"
        lab.move(name, address)
        eventually(lambda: f"https://{address}:2380" in lab.kijabi(name, "status"))
    known = lab.data(WORKER) / "api-servers.json"
    eventually(lambda: known.read_text().count("192.168.1.2") == known.read_text().count(":") == 3)
    admin = lab.admin()
    eventually(admin.nodes.list)
    for name in MASTERS:
        eventually(lambda: admin.request("GET", f"/api/v1/nodes/{name}/proxy/healthz"))
    eventually(lambda: "ok    pod network" in lab.kijabi(FIRST, "doctor", check=None))


def test_a_kubeconfig_survives_the_loss_of_the_master_that_answers(lab):
    admin = lab.admin()
    assert admin.server == f"https://{FLOATING}:6443"
    lost, began = holder(lab), time.monotonic()
    with away(lab, lost, "halt", "start"):
        eventually(lambda: admin.request("GET", "/readyz", timeout=1), timeout=60)
        print(f"the address has moved after {time.monotonic() - began:.1f} s")
        [other] = holders(lab)
        assert other != lost
        assert f"{lost} is down" in lab.kijabi(other, "certs rotate-ca --timeout 1s", check=False)
    lab.healthy(lost)


@pytest.mark.timeout(900)
def test_a_machine_in_trouble_logs_at_most_a_megabyte_an_hour(lab):
    """What is logged at the fault counts once; the rate of the time after that counts for the whole hour."""
    seconds = int(os.environ.get("KIJABI_LOG_SECONDS", 60))
    running = [*MASTERS, WORKER]

    def sizes():
        return {name: (lab.data(name) / "kijabi.log").stat().st_size for name in running}

    for trouble, lost in zip(["one master off", "quorum lost", "no master"], reversed(MASTERS)):
        running.remove(lost)
        start = sizes()
        lab.control("halt", lost)
        time.sleep(seconds / 2)
        settled = sizes()
        time.sleep(seconds)
        hour = {
            name: settled[name] - start[name] + (size - settled[name]) * 3600 // seconds
            for name, size in sizes().items()
        }
        print(f"{trouble}: bytes an hour: {hour}")
        assert max(hour.values()) <= LOG_BYTES_AN_HOUR, trouble
