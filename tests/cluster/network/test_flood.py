"""A pod that opens connections to a Service, and holds them, until it is refused."""

from pathlib import Path

import pytest

from harness import condition, container, eventually, lab, pod, serial
from harness.network import expect, expose, image, replies, server, start

TABLE_SIZE = Path("/proc/sys/net/netfilter/nf_conntrack_max")
# One process on each side for each port, to stay below the limit of open files.
EACH = 4_000
PORTS = range(7000, 7066)
LISTEN = f"""
for $port ({PORTS[0]}..{PORTS[-1]}) {{
    socket my $listener, 2, 1, 0;
    bind $listener, pack "S n x12", 2, $port and listen $listener, {EACH} or die $!;
    next if fork;
    accept $held[$_], $listener for 1..{EACH};
    sleep;
}}
syswrite STDOUT, "listening\\n"; sleep;
"""
# Prints how many it holds and why not more. SO_LINGER makes them end with a reset.
HOLD = f"""
($address, $port) = @ARGV;
alarm 30;
$target = pack "S n C4 x8", 2, $port, split /[.]/, $address;
while (@held < {EACH}) {{
    socket my $one, 2, 1, 0 or last;
    setsockopt $one, 1, 13, pack "ii", 1, 0;
    connect $one, $target or last;
    push @held, $one;
}}
syswrite STDOUT, @held . (@held < {EACH} ? " $!" : "");
close STDOUT; close STDERR; fork or sleep;
"""


def perl(program):
    return f"ulimit -n 4096; perl -e '{program}'"


@serial
def test_a_pod_with_over_100_000_connections_leaves_room_for_its_neighbours(api):
    if int(TABLE_SIZE.read_text()) != 262_144:
        pytest.skip("sized for the kernel's default conntrack table, which a lab cannot change")
    node = lab.WORKERS[0]
    target = container(perl(LISTEN), image=image("perl"))
    start(
        api,
        pod("target", target, metadata={"labels": {"app": "target"}}, nodeName=node),
        pod("flood", container(image=image("perl")), nodeName=node),
        server("neighbour", node),
    )
    ports = [{"name": f"p{port}", "port": port} for port in PORTS]
    address = expose(api, "target", selector={"app": "target"}, ports=ports)["clusterIP"]
    web = expose(api, "web")["clusterIP"]
    eventually(lambda: api.logs("target") == "listening\n")
    eventually(lambda: api.exec("flood", f"nc -w3 {address} {PORTS[-1]} -e true && echo open"))
    expect(api, "flood", web, "neighbour")

    held = 0
    for port in PORTS:
        count, _, error = api.exec("flood", f"{perl(HOLD)} {address} {port}").partition(" ")
        held += int(count)
        assert replies(api, "neighbour", "web", 3) == {"neighbour"}
        if error:
            break
    print(f"{held} connections held")
    assert error == "Connection refused" and held > 100_000
    assert int(lab.on(node, "sysctl -n net.netfilter.nf_conntrack_count")) >= held
    assert replies(api, "flood", web) == {"failed"}
    api.run(pod("newcomer", container("wget -qO- web"), nodeName=node))
    assert condition(api.nodes.get(node), "Ready")["status"] == "True"

    api.exec("flood", "killall perl")
    expect(api, "flood", web, "neighbour")
    api.pods.delete("target")
    eventually(lambda: not api.pods.list(labelSelector="app=target"))
