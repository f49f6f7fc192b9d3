"""Patroni, kube-apiserver and a lock holder while etcd moves to a standby, as docs/guides/standby.md says.

`-rP --show-capture=stdout` prints the pause of writes.
"""

import base64
import contextlib
import itertools
import json
import os
import re
import threading
import time

import pytest

from harness import eventually
from harness.lab import run
from harness.members import Member, cluster, start
from harness.objects import named
from harness.own_lab import third_party
from harness.pages import example
from harness.patroni import SCOPE, TTL, Inserter, Patroni, start_pair

pytestmark = pytest.mark.third_party
PAGE = "standby.md"
FOLLOW, STATUS = example(PAGE, "sh", "--standby-of etcd-1").splitlines()
PROMOTE = example(PAGE, "sh", "--stop-command").strip()


def address(member):
    return member.url.removeprefix("http://")


def balancer(servers, members):
    """Starts the page's HAProxy and returns a client of it."""
    client = Member(servers, "haproxy")
    config = example(PAGE, "text", "httpchk").replace("bind :2379", f"bind {address(client)}")
    config = re.sub(r"(?m)^ *server .*\n", "", config)
    config += "".join(f"    server {it.name} {address(it)}\n" for it in members)
    command = ["haproxy", "-db", "-n", "500", "-f", servers.file("haproxy.cfg", config)]
    with client.log.open("w") as log:
        client.process = servers.spawn(*command, stdout=log, stderr=log)
    client.keys()
    return client


def etcdctl(client, name, *arguments):
    """Starts it, and returns the process and a function for the whole lines that it has printed."""
    output = client.servers.directory / name
    with output.open("w") as file:
        process = client.servers.spawn("etcdctl", f"--endpoints={client.url}", *arguments, stdout=file)
    return process, lambda: output.read_text().split("\n")[:-1]


@contextlib.contextmanager
def writing(write):
    """Calls `write` with ever new names. Yields those that were acknowledged, each with its time."""
    acknowledged, done = {}, threading.Event()

    def loop():
        for number in itertools.count():
            with contextlib.suppress(AssertionError, OSError):
                write(f"w-{number}")
                acknowledged[f"w-{number}"] = time.monotonic()
            if done.wait(0.02):
                return

    thread = threading.Thread(target=loop)
    thread.start()
    try:
        eventually(lambda: len(acknowledged) >= 20)
        yield acknowledged
        goal = len(acknowledged) + 20
        eventually(lambda: len(acknowledged) >= goal)
    finally:
        done.set()
        thread.join()


def pause(acknowledged):
    return f"{max(b - a for a, b in itertools.pairwise(acknowledged.values())):.2f} s"


def versions(objects):
    return [(int(it["metadata"]["resourceVersion"]), it["metadata"]["name"]) for it in objects]


@pytest.mark.parametrize("source", ["debian", "3.7"])
def test_clients_go_on_through_a_move(servers, source):
    kube_apiserver = third_party("bin", "kube-apiserver")
    etcd = "etcd" if source == "debian" else os.environ.get("KIJABI_TEST_ETCD")
    old, new = cluster(servers, 3), Member(servers, "standby")
    start([etcd or pytest.skip("KIJABI_TEST_ETCD is not set")], *old)
    client = balancer(servers, [*old, new])
    servers.file("stop-etcd.sh", f"#!/bin/sh\nkill -9 {' '.join(str(it.process.pid) for it in old)}\n")
    (servers.directory / "stop-etcd.sh").chmod(0o700)
    shell = ["env", f"--chdir={servers.directory}", f"ETCDCTL_ENDPOINTS={new.url}", "sh", "-ec"]

    api = servers.kube_apiserver(kube_apiserver, store=[client.url]).within("default")
    primary, replica = (
        Patroni(servers, name, etcd3={"hosts": [address(client)], "use_proxies": True})
        for name in ("db-0", "db-1")
    )
    start_pair(primary, replica)
    inserter = Inserter(primary)
    holder, held = etcdctl(client, "holder", "lock", "lock")
    lock = eventually(held)[0]
    rival, taken = etcdctl(client, "rival", "lock", "lock")
    eventually(lambda: sum(it.startswith("lock/") for it in client.keys()) == 2)
    locks = {it: client.keys()[it] for it in (lock, f"/service/{SCOPE}/leader")}
    first = client.put("first")["revision"]
    _, printed = etcdctl(client, "watcher", "watch", "", "--prefix", f"--rev={first}", "-wjson")
    eventually(lambda: api.namespaces.get("default"))
    events = api.configmaps.watch(resourceVersion=api.configmaps.get("")["metadata"]["resourceVersion"])

    def put(key):
        client.call("kv/put", key=base64.b64encode(key.encode()).decode())

    with writing(put) as keys, writing(lambda name: api.configmaps.create(named(name))) as objects:
        new.start([*FOLLOW.split()[:3], ",".join(it.url for it in old)])
        eventually(lambda: run(*shell, STATUS), pause=0.5)
        print(run(*shell, PROMOTE))
        assert all(it.process.poll() is not None for it in old)
    print(f"longest pause: {pause(keys)} for puts, {pause(objects)} through kube-apiserver")

    stored, listed = client.keys(), sorted(versions(api.configmaps.list()))
    assert keys.keys() <= stored.keys() and objects.keys() <= {name for _, name in listed}
    assert versions(it for _, it in itertools.islice(events, len(listed))) == listed

    # The takeover gave each lease its full TTL. Those that nobody renews end before this one.
    lease = client.call("lease/grant", TTL=TTL + 2)["ID"]
    eventually(lambda: client.call("lease/timetolive", ID=lease).get("TTL") == "-1")
    assert locks.items() <= client.keys().items()
    assert (holder.poll(), rival.poll(), taken()) == (None, None, [])
    inserter.goes_on()
    rows = inserter.committed()
    assert primary.leads() and replica.follows() and rows <= primary.rows()
    eventually(lambda: rows <= replica.rows(), pause=1)

    def watched():
        changes = (it["kv"] for line in printed() for it in json.loads(line)["Events"])
        return [(it["mod_revision"], it["key"]) for it in changes]

    last = client.put("last")["revision"]
    eventually(lambda: watched()[-1][0] >= last)
    seen = [it for it in watched() if it[0] <= last]
    assert len(seen) == len(set(seen))
    assert [it for it, _ in itertools.groupby(revision for revision, _ in seen)] == [*range(first, last + 1)]
    print(f"{len(keys)} puts, {len(objects)} objects, {len(rows)} rows, {len(seen)} events")

    holder.terminate()
    eventually(taken)
