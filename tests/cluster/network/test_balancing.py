"""Which endpoint a connection gets. The endpoints are sockets of the test, so that there can be many."""

import collections
import contextlib
import itertools
import select
import socket

import pytest

from harness import eventually, lab
from harness.network import endpoint_slice, expose, namespace_thread

OWN = lab.ADDRESSES[lab.MASTER]
# Each loopback address is a client of its own.
CLIENTS = [f"127.1.0.{last}" for last in range(1, 101)]


class Backends:
    """A Service whose endpoints are numbered listeners on the master."""

    def __init__(self, api, stack, name, **spec):
        self.api, self.stack, self.name, self.listeners = api, stack, name, []
        self.networks = itertools.count(2 * 256)
        self.spec = expose(api, name, selector=None, **spec)

    def add(self, count, node=lab.MASTER):
        for _ in range(count):
            listener = self.stack.enter_context(socket.create_server((OWN, 0)))
            name, port = f"{self.name}-{len(self.listeners)}", listener.getsockname()[1]
            manifest = endpoint_slice(name, self.name, [OWN], port=port)
            manifest["endpoints"][0]["nodeName"] = node
            self.api.endpointslices.create(manifest)
            self.listeners.append(listener)

    def remove(self, number):
        """Takes an endpoint out of the Service. It goes on listening."""
        self.api.endpointslices.delete(f"{self.name}-{number}")

    def chosen(self, client=OWN, target=None, timeout=30):
        """The number of the endpoint that a connection from the address `client` reaches."""
        with socket.create_connection(target or (self.spec["clusterIP"], 80), timeout, (client, 0)):
            listener = select.select(self.listeners, [], [], 30)[0][0]
            listener.accept()[0].close()
            return self.listeners.index(listener)

    def wait_for(self, numbers):
        """Waits until clients that have not asked before get exactly these endpoints."""

        def seen():
            net = "127.{}.{}".format(*divmod(next(self.networks), 256))
            return {self.chosen(f"{net}.{last}", timeout=3) for last in range(1, 255)}

        eventually(lambda: seen() == set(numbers))


@pytest.fixture
def backends(api):
    with contextlib.ExitStack() as stack:
        yield lambda name="web", **spec: Backends(api, stack, name, **spec)


def sticky(seconds):
    return {"sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": seconds}}}


@pytest.mark.parametrize("count", [2, 3, 32, 33])
def test_endpoints_get_equal_shares(backends, count):
    web = backends()
    web.add(count)
    web.wait_for(range(count))
    shares = collections.Counter(web.chosen() for _ in range(200 * count))
    # Six standard deviations.
    assert all(115 < shares[number] < 285 for number in range(count))


def test_clients_keep_their_endpoints_while_others_come_and_go(backends):
    def assignment(target=None):
        return {client: web.chosen(client, target) for client in CLIENTS}

    web = backends(type="NodePort", **sticky(3600))
    web.add(4)
    web.wait_for(range(4))
    first = assignment()
    assert set(first.values()) == {0, 1, 2, 3}
    assert assignment() == assignment((OWN, web.spec["ports"][0]["nodePort"])) == first

    web.add(5)
    web.wait_for(range(9))
    assert assignment() == first

    web.remove(0)
    web.wait_for(range(1, 9))
    second = assignment()
    assert {client for client in CLIENTS if second[client] != first[client]} == {
        client for client in CLIENTS if first[client] == 0
    }
    assert assignment() == second


def test_each_service_has_its_own_affinity_and_timeout(backends):
    brief, lasting = backends("brief", **sticky(1)), backends("lasting", **sticky(86399))
    for service in (brief, lasting):
        service.add(2)
        service.wait_for(range(2))
    before = {client: (brief.chosen(client), lasting.chosen(client)) for client in CLIENTS}
    assert len(set(before.values())) == 4
    # Asking renews a client's timeout, so each is asked only once more.
    waiting = iter(CLIENTS)
    eventually(lambda: brief.chosen(client := next(waiting)) != before[client][0])
    assert all(lasting.chosen(client) == before[client][1] for client in CLIENTS)


def test_outside_clients_get_local_endpoints_also_with_affinity(backends):
    web = backends(type="NodePort", externalTrafficPolicy="Local", **sticky(3600))
    node_port = (OWN, web.spec["ports"][0]["nodePort"])
    web.add(3, node=lab.WORKERS[0])
    web.wait_for(range(3))
    with namespace_thread("lan") as outside:
        with pytest.raises(TimeoutError):
            outside(web.chosen, "", node_port, 1)
        web.add(2)
        web.wait_for(range(5))
        assert {outside(web.chosen, "", node_port) for _ in range(30)} in ({3}, {4})
    assert len({web.chosen(client, node_port) for client in CLIENTS}) == 5


def test_source_ranges_of_any_length(api, backends):
    def is_served():
        with contextlib.suppress(TimeoutError):
            return outside(web.chosen, "", (address, 80), 1) == 0
        return False

    address, client = "198.51.100.80", "192.168.1.1"
    web = backends(type="LoadBalancer", loadBalancerClass="example.com/none")
    web.add(1)
    api.services.patch("web/status", {"status": {"loadBalancer": {"ingress": [{"ip": address}]}}})
    lab.on("lan", f"ip route replace {address} via {OWN}")
    web.stack.callback(lab.on, "lan", f"ip route delete {address}")
    with namespace_thread("lan") as outside:
        for ranges, allowed in [
            (["0.0.0.0/0"], True),
            (["192.168.1.0/32", "192.168.1.2/31", "192.168.0.0/24"], False),
            (["10.0.0.0/8", f"{client}/32"], True),
            (["0.0.0.0/1"], False),
            (["192.168.0.0/23", "192.168.0.0/24"], True),
        ]:
            api.services.patch("web", {"spec": {"loadBalancerSourceRanges": ranges}})
            eventually(lambda: is_served() == allowed, ranges)


def test_the_proxys_numbers_do_not_reach_traffic_control(backends):
    """The rules use a packet's priority between their lookups."""
    web = backends()
    web.add(1)
    rule = f"ct original ip daddr {web.spec['clusterIP']} meta priority != none drop"
    chain = f"chain c {{ type filter hook postrouting priority 200; {rule}; }}"
    lab.run("nft", f"table ip priorities {{ {chain}; }}")
    web.stack.callback(lab.run, "nft", "delete table ip priorities")
    web.wait_for([0])
