"""The failure detector, short Leases and the floating address."""

import os
import signal
import socket
import time

import pytest

from harness import eventually
from life import checks, failover, long, troubles, verdicts
from life.failover import FLOATING, endpoints, serve

ARP = 0x0806


def test_services_avoid_a_dead_worker_but_keep_their_last_endpoints(cluster):
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ARP)) as lan:
        # With this grace period, only the detector can take an endpoint away.
        master = cluster.found(f"--floating-address={FLOATING}", "--node-monitor-grace-period=1h")
        lan.settimeout(60)
        address = socket.inet_aton(FLOATING)
        eventually(lambda: lan.recv(64)[14:28] == address + bytes(6) + address, "gratuitous ARP")
    cluster.load.stop()
    master.run("sysctl net.ipv4.conf.all.arp_ignore=1")
    cluster.join(worker := cluster.new_machine(), as_master=False)
    serve(cluster, "both", 2)
    serve(cluster, "only", 1, nodeName=worker.name)
    troubles.boot_copy(cluster, worker)

    worker.power_off()
    eventually(lambda: endpoints(cluster, "both") == [master.name])
    cluster.api.endpoints.wait("both", lambda it: it["subsets"][0]["notReadyAddresses"])
    verdicts.complains(cluster, master, f"nodes that do not answer: {worker}")
    assert endpoints(cluster, "only") == [worker.name]
    worker.power_on()
    eventually(lambda: endpoints(cluster, "both") == [master.name, worker.name])

    worker.power_off()
    cluster.api.nodes.delete(worker.name)
    # Not by the collection of its pods, which would leave no address that is not ready.
    cluster.api.endpoints.wait("both", lambda it: it["subsets"][0]["notReadyAddresses"])
    eventually(lambda: endpoints(cluster, "both") == [master.name])


@long
@pytest.mark.timeout(900)
def test_a_power_cut_moves_all_but_stateful_pods(cluster):
    port = failover.prepare(cluster)
    serve(cluster, "state", 3, "statefulsets")
    serve(cluster, "stays", 3, tolerations=[{"key": "node.kubernetes.io/unreachable", "operator": "Exists"}])
    print(seconds := failover.measure(cluster, port))
    # Below Kubernetes' timing. tests/tools/failover.py gives the figures.
    assert seconds.pop("stateless pods") < 50 and max(seconds.values()) < 13
    evicted = [it["metadata"] for it in cluster.client().pods.list() if "deletionTimestamp" in it["metadata"]]
    assert {it["labels"]["app"] for it in evicted} - {"new"} == {"web"}
    checks.nothing_is_lost(cluster)


@long
def test_a_worker_that_was_lost_earlier_does_not_hide_the_next(cluster):
    master = cluster.found("--node-monitor-grace-period=1h")
    for _ in range(2):
        cluster.join(cluster.new_machine(), as_master=False)
    serve(cluster, "all", 3)
    for worker in cluster.workers:
        worker.power_off()
        eventually(lambda: worker.name not in endpoints(cluster, "all"), timeout=30)
    assert endpoints(cluster, "all") == [master.name]


@long
@pytest.mark.timeout(900)
def test_no_false_alarm_and_never_two_holders(cluster):
    failover.prepare(cluster)
    cluster.join(worker := cluster.new_machine(), as_master=False)
    serve(cluster, "all", 4)

    def observe(seconds):
        """The machines that have had the address."""
        seen, end = set(), time.monotonic() + seconds
        while time.monotonic() < end:
            holds = [it for it in cluster.masters * 2 if f"{FLOATING}/32" in it.run("ip -4 address")]
            assert len({it for it in holds if holds.count(it) == 2}) <= 1, holds
            seen.update(holds)
            time.sleep(0.05)
        return seen

    def logged(text):
        return sum(it.log.read_text().count(text) for it in cluster.masters)

    switch = troubles.prepare_slow_disks(cluster, cluster.masters)
    eventually(lambda: all(it["leaseDurationSeconds"] <= 6 for it in failover.leases(cluster)))
    lapses = logged("no longer leader")
    # The kernel shares the processors among sessions.
    spin = "setsid --fork timeout 15 sh -c 'while :; do :; done' >/dev/null 2>&1"
    worker.run(f"for _ in $(seq $((4 * $(nproc)))); do {spin}; done")
    assert len(observe(15)) == 1
    switch.touch()
    worker.stop()
    [holder] = observe(25)
    assert failover.leases(cluster)[0]["leaseDurationSeconds"] > 4, "the disks are not slow"
    assert logged("no longer leader") == lapses
    switch.unlink()
    worker.start()

    eventually(lambda: failover.leases(cluster)[0]["leaseDurationSeconds"] == 4)
    os.kill(holder.pid(), signal.SIGSTOP)
    assert observe(10) - {holder}
    os.kill(holder.pid(), signal.SIGCONT)
    assert holder not in observe(3)
    for master in cluster.masters:
        master.stop()
    observe(6)
    for master in cluster.masters:
        master.start()
    checks.until(cluster, checks.status_is_healthy)
    observe(6)
    assert not logged("the node does not answer")

    # The kernel still answers, as after a reboot without kijabi.
    worker.run("kill -9 $(cat $KIJABI_DATA/kijabi.pid) $(pgrep -x httpd)")
    eventually(lambda: logged("the node does not answer"), timeout=20)
