"""What happens to machines and to the network. Each step first makes the cluster that it needs."""

import filecmp
import shutil

from harness import ApiError, eventually
from harness.machines import SUBNET

from . import belongings, checks, verdicts
from .load import PATH, TIMEOUTS

MASTERS_MAX, WORKERS_MAX = 5, 3
PORTS = "{ 2379, 2380, 6443, 10250 }"


def need(cluster, masters=1, workers=0):
    """All machines are on, and there are at least so many."""
    off = [it for it in cluster.machines if not it.is_on]
    for machine in off:
        cluster.say(f"{machine} is powered on")
        machine.power_on()
    if off:
        checks.check(cluster)
    before = cluster.machines
    while len(cluster.masters) < masters:
        cluster.join(cluster.new_machine(), as_master=True)
    while len(cluster.workers) < workers:
        cluster.join(cluster.new_machine(), as_master=False)
    if cluster.machines != before:
        checks.check(cluster)


def victim(cluster, masters=3):
    """A worker, or one of at least so many masters: the oldest, the leader or any."""
    kind = cluster.rng.choice(["worker", "oldest", "leader", "master"])
    if kind == "worker":
        need(cluster, workers=1)
        return cluster.rng.choice(cluster.workers)
    need(cluster, masters)
    drawn = cluster.rng.choice(cluster.masters)
    return cluster.leader() if kind == "leader" else cluster.masters[0] if kind == "oldest" else drawn


def power_off(cluster, *machines):
    cluster.say(f"power cut of {list(machines)}")
    for machine in machines:
        machine.cut_disk()
    for machine in machines:
        machine.power_off()


def join(cluster):
    need(cluster)
    if cluster.rng.random() < 0.6 and len(cluster.masters) < MASTERS_MAX:
        cluster.join(cluster.new_machine(), as_master=True)
    elif len(cluster.workers) < WORKERS_MAX:
        cluster.join(cluster.new_machine(), as_master=False)


def reset(cluster):
    """A machine leaves, and may join again in either role."""
    machine = victim(cluster, masters=2)
    is_worker = machine in cluster.workers
    cluster.reset(machine)
    assert not machine.is_running() and not checks.generations(machine), machine.processes()
    if is_worker:
        cluster.client().nodes.delete(machine.name)
    if cluster.rng.random() < 0.7:
        cluster.join(machine, as_master=cluster.rng.random() < 0.6 and len(cluster.masters) < MASTERS_MAX)
    else:
        machine.power_off()


def lose_power(cluster):
    """The machine stays off until a step needs it."""
    power_off(cluster, victim(cluster))


def blackout(cluster):
    need(cluster)
    power_off(cluster, *cluster.machines)
    for machine in cluster.rng.sample(cluster.machines, len(cluster.machines)):
        machine.power_on()


def replace(cluster):
    """A new machine with the name of a lost one, its address, both or neither."""
    lost = victim(cluster)
    was_master = lost in cluster.masters
    power_off(cluster, lost)
    cluster.forget(lost)
    name, address = (cluster.rng.choice([it, None]) for it in (lost.name, lost.address))
    new = cluster.new_machine(name, address)
    cluster.say(f"{new} at {new.address} replaces {lost} at {lost.address}")
    checks.until(cluster, checks.writes_succeed)
    if not name and not address and was_master:
        master = cluster.rng.choice(cluster.masters)
        cluster.type(master, verdicts.remedy(cluster, master, f"kijabi remove {lost}"))
    elif not name or not address:
        cluster.client().nodes.delete(lost.name)
    cluster.join(new, was_master)


def readdress(cluster, machine):
    """While it runs, or across a reboot."""
    address, reboots = cluster.lan.new_address(), cluster.rng.random() < 0.5
    cluster.say(f"{machine} gets the address {address}")
    if reboots:
        power_off(cluster, machine)
        machine.address = address
        machine.power_on()
    else:
        machine.set_address(address)


def move_worker(cluster):
    need(cluster, workers=1)
    readdress(cluster, cluster.rng.choice(cluster.workers))


def move_master(cluster):
    # Workers cannot find the only master at a new address.
    need(cluster, masters=3 if cluster.workers or len(cluster.masters) > 1 else 1)
    readdress(cluster, cluster.rng.choice(cluster.masters))


def second_address(cluster):
    """Another address, such as keepalived's, is the primary one of the interface until the next boot."""
    machine, primary = victim(cluster), cluster.lan.new_address()
    cluster.say(f"{machine} boots with {primary} before its own address")
    power_off(cluster, machine)
    own, machine.address = machine.address, primary
    machine.boot()
    machine.address = own
    machine.run(f"ip address add {own}/24 dev eth0")
    machine.start()


def roll_back(cluster):
    """A disk goes back to a snapshot, perhaps while another master is off."""
    machine = victim(cluster)
    snapshot = machine.directory / "snapshot"
    machine.copy_disk(snapshot)
    checks.check(cluster)
    power_off(cluster, machine)
    snapshot.replace(machine.disk)
    cluster.say(f"{machine}'s disk is rolled back")
    others = [it for it in cluster.masters if it is not machine]
    other = cluster.rng.choice(others) if len(others) > 1 and cluster.rng.random() < 0.5 else None
    if other:
        power_off(cluster, other)
    machine.power_on()
    if other:
        other.power_on()


def delete_node(cluster):
    machine = victim(cluster, masters=1)
    cluster.say(f"the Node {machine} is deleted")
    cluster.client().nodes.delete(machine.name)


def upgrade(cluster):
    """As docs/guides/upgrade.md says."""
    newer = shutil.which("kijabi")
    assert cluster.program and not filecmp.cmp(cluster.program, newer), "the cluster runs no older program"
    rolling_restart(cluster, newer)
    cluster.program = None


def rolling_restart(cluster, program=None):
    need(cluster)
    for machine in cluster.machines:
        cluster.say(f"{machine} is {'upgraded' if program else 'restarted'}")
        containers = checks.current_pods(cluster)[machine.name]["status"]["containerStatuses"]
        if program:
            machine.install(program)
        machine.restart()
        eventually(lambda: machine.run("kijabi status"), f"a healthy status on {machine}")
        assert checks.current_pods(cluster)[machine.name]["status"]["containerStatuses"] == containers


def isolate(cluster, machine, incoming, outgoing):
    """Drops the machine's packets to and from other machines. The load still reaches it."""
    others = f"{SUBNET}.2-{SUBNET}.254"
    rules = [
        f"chain {hook} {{ type filter hook {hook} priority -500; {side} {others} {which} drop; }};"
        for hook, side, which in (
            ("input", "iif eth0 ip saddr", incoming),
            ("output", "oif eth0 ip daddr", outgoing),
        )
        if which is not None
    ]
    machine.run(f"nft 'table inet partition {{ {' '.join(rules)} }}'")
    cluster.cut.append(machine)
    checks.check(cluster)
    witness = cluster.working(cluster.masters)[0]
    if "" in (incoming, outgoing):
        verdicts.complains(cluster, witness, machine.name)
    else:
        verdicts.diagnoses(witness, rf"\b({machine}|{machine.address})\b")
    cluster.say("the partition ends")
    machine.run("nft delete table inet partition")
    cluster.cut.remove(machine)


def partition(cluster):
    machine = victim(cluster)
    cluster.say(f"{machine} is cut off")
    isolate(cluster, machine, "", "")


def one_way_partition(cluster):
    """Packets get through in one direction only, or connections can be made in one direction only."""
    machine = victim(cluster)
    which, is_incoming = cluster.rng.choice(["", f"tcp dport {PORTS}"]), cluster.rng.random() < 0.5
    cluster.say(f"{machine} drops {'incoming' if is_incoming else 'outgoing'} packets {which}")
    isolate(cluster, machine, *((which, None) if is_incoming else (None, which)))


def firewall_on_leader(cluster):
    """It goes on sending heartbeats, but nobody can connect to it."""
    need(cluster, masters=3)
    leader = cluster.leader()
    cluster.say(f"{leader} leads and closes its ports")
    isolate(cluster, leader, f"tcp dport {PORTS}", None)


def dead_webhook(cluster):
    """Nothing can be written, yet pods come back after a blackout: one of them may be the webhook's."""
    need(cluster)
    rule = {"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*/*"]}
    webhook = {
        "name": "dead.example.com",
        "clientConfig": {"service": {"namespace": "default", "name": "none"}},
        "rules": [rule],
        "failurePolicy": "Fail",
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
    }
    kind = cluster.rng.choice(["validatingwebhookconfigurations", "mutatingwebhookconfigurations"])
    cluster.client().resource(kind).create({"metadata": {"name": "dead"}, "webhooks": [webhook]})

    def writes_fail(cluster):
        try:
            cluster.client().request("POST", PATH, json={"metadata": {"generateName": "x"}}, timeout=TIMEOUTS)
        except ApiError as error:
            assert "failed calling webhook" in error.message
        else:
            raise AssertionError("the write succeeded")

    def all_are_back(cluster):
        for master in cluster.masters:
            cluster.client(master).request("GET", "/readyz", timeout=TIMEOUTS)
        for machine in cluster.machines:
            assert checks.generations(machine), f"{machine} runs no pod"

    checks.until(cluster, writes_fail)
    blackout(cluster)
    checks.until(cluster, all_are_back)
    checks.until(cluster, writes_fail)
    checks.until(cluster, belongings.one_has_the_address)
    command = verdicts.diagnoses(cluster.masters[0], "kubectl delete .*")
    cluster.masters[0].run(f"KUBECONFIG=$KIJABI_DATA/admin.conf {command}")
