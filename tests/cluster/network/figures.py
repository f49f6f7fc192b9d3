"""Measures the service proxy, the cluster DNS and the idle agent. `scripts/network-figures.sh` runs it.

Clients run on one machine of the lab and servers in a pod of another. kube-proxy gets a machine of its own.
"""

import contextlib
import json
import os
import re
import signal
import socket
import statistics
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import Api, Kubectl, container, eventually, lab, pod
from harness.bulk import Connections
from harness.network import accepts, endpoint_slice, expose, image, namespace_thread, start, wait_for_dns

SERVICES = int(os.environ.get("SERVICES", 10_000))
MIXED = "MIXED" in os.environ
KUBE_PROXY = os.environ.get("KUBE_PROXY")
SERVER, CLIENT = lab.WORKERS
REDIS, IPERF, CLOSED = 6379, 5201, 9


def report(what, value):
    print(f"| {what} | {value} |", flush=True)


def idle_cost(seconds=10):
    process = Path("/proc", lab.agent_pid(CLIENT))

    def cpu_seconds():
        return sum(map(int, (process / "stat").read_text().split()[13:17])) / os.sysconf("SC_CLK_TCK")

    before = cpu_seconds()
    time.sleep(seconds)
    resident = int(re.search(r"VmRSS:\s+(\d+)", (process / "status").read_text())[1])
    return f"{(cpu_seconds() - before) / seconds:.1%} of a core, {resident >> 10} MiB resident"


@contextlib.contextmanager
def kube_proxy(api):
    """Runs kube-proxy on a new machine "peer"."""
    peer = f"{os.environ['KIJABI_LAB']}-peer"
    with contextlib.ExitStack() as stack:
        lab.run("ip", "netns", "add", peer)
        stack.callback(lab.run, "ip", "netns", "delete", peer)
        lab.on("lan", f"ip link add vpeer up master lan type veth peer name eth0 netns {peer}")
        lab.on(
            "peer",
            f"ip link set lo up; ip link set eth0 up; ip address add 192.168.1.99/24 dev eth0; ip route add default via {lab.ADDRESSES[SERVER]}",
        )
        flags = f"--kubeconfig={api.kubeconfig} --master=https://{lab.ADDRESSES[lab.MASTER]}:6443 --hostname-override={CLIENT}"
        flags += " --proxy-mode=nftables --conntrack-max-per-core=0 --oom-score-adj=0"
        process = subprocess.Popen(
            ["nsenter", f"--net=/run/netns/{peer}", KUBE_PROXY, *flags.split()], stderr=subprocess.DEVNULL
        )
        stack.callback(process.wait)
        stack.callback(process.kill)
        yield "peer"


def add_services(api, numbers):
    """Creates Services with two endpoints each; with MIXED, every second one has one of four features."""

    def requests():
        for number in numbers:
            name, spec = f"s{number}", {"ports": [{"name": "http", "port": 80}]}
            address = f"198.18.{number >> 8}.{number & 255}"
            feature = number % 8 if MIXED else None
            if feature == 0:
                spec["sessionAffinity"] = "ClientIP"
                spec["sessionAffinityConfig"] = {"clientIP": {"timeoutSeconds": number + 1}}
            elif feature == 1:
                spec |= {"externalIPs": [address], "externalTrafficPolicy": "Local"}
            elif feature == 2:
                spec |= {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": False}
                spec["loadBalancerSourceRanges"] = ["192.168.1.0/24", "10.0.0.0/8"]
            yield "POST", api.services.path(), {"metadata": {"name": name}, "spec": spec}
            endpoints = [f"172.16.250.{last}" for last in range(1, 41 if feature == 3 else 3)]
            yield "POST", api.endpointslices.path(), endpoint_slice(name, name, endpoints)
            if feature == 2:
                balancers[name] = {"status": {"loadBalancer": {"ingress": [{"ip": address}]}}}

    balancers = {}
    with Connections(api) as connections:
        connections.send(requests())
    for name, status in balancers.items():
        api.services.patch(f"{name}/status", status)


def throughput(machine, address):
    # Connections of the previous run must not make this one search for free ports.
    lab.on(
        machine, "sysctl -qw net.ipv4.tcp_max_tw_buckets=0 net.netfilter.nf_conntrack_tcp_timeout_time_wait=1"
    )
    row = lab.on(machine, f"redis-benchmark -h {address} -k 0 -n 5000 -c 16 --csv ping").splitlines()[-1]
    connections = float(row.split('"')[3])
    udp = json.loads(lab.on(machine, f"iperf3 -c {address} -u -b 0 -l 64 -t 1 --json"))["end"]["sum_received"]
    return connections, udp["bytes"] / 64 / udp["seconds"]


def spread(values, unit):
    digits = 1 if min(values) < 100 else 0
    return "{:,.{n}f} {} ({:,.{n}f} to {:,.{n}f})".format(
        statistics.median(values), unit, min(values), max(values), n=digits
    )


def milliseconds(action, *arguments):
    began = time.monotonic()
    action(*arguments)
    return 1000 * (time.monotonic() - began)


def compare_throughput(paths):
    """Takes turns, so that the machine's noise falls on all paths alike."""
    rounds = [[throughput(*path) for path in paths.values()] for _ in range(5)]
    for name, results in zip(paths, zip(*rounds)):
        connections, packets = zip(*results)
        report(name, f"{spread(connections, 'connections/s')}, {spread(packets, 'packets/s')}")


def change_latency(api, machine, address):
    """From sending a change of an EndpointSlice to the first connection that obeys it."""

    def change(port):
        deadline = time.monotonic() + 120
        api.endpointslices.patch("probe", {"ports": [{"name": "http", "port": port}]})
        while there(accepts, address, 80) != (port == REDIS):
            assert time.monotonic() < deadline
            time.sleep(0.001)

    times = []
    with namespace_thread(machine) as there:
        for port in [CLOSED, REDIS] * 5:
            # Longer than either proxy's minimum interval between two syncs.
            time.sleep(1.1)
            times.append(milliseconds(change, port))
    # The first change may wait behind the new Services.
    return spread(times[1:], "ms")


def creation_latency(api):
    times = []
    for _ in range(15):
        time.sleep(0.1)
        times.append(milliseconds(expose, api, "created"))
        api.services.delete("created")
    return spread(times, "ms")


def start_latency(api):
    def run(name):
        overrides = json.dumps({"spec": {"nodeSelector": {"kubernetes.io/hostname": SERVER}}})
        kubectl(f"run {name} --image=web:1 --overrides='{overrides}'")
        deadline = time.monotonic() + 120
        while api.pods.get(name)["status"]["phase"] != "Running":
            assert time.monotonic() < deadline
            time.sleep(0.01)

    kubectl = Kubectl(api)
    # The first one pulls the image.
    return spread([milliseconds(run, f"run-{number}") for number in range(6)][1:], "ms")


def dns_rate(api):
    queries = lab.data(CLIENT).parent / "queries"
    queries.write_text(f"load.{api.namespace}.svc.cluster.local A\n")
    output = lab.on(CLIENT, f"dnsperf -s 10.96.0.10 -l 3 -d {queries}")
    assert re.search(r"NOERROR \d+ \(100", output), output
    return f"{float(re.search(r'per second: +([0-9.]+)', output)[1]):,.0f} answers/s"


def dns_outage(how):
    """The longest time without an answer around the signal `how` to the agent, for a query every 10 ms."""
    name = b"".join(bytes([len(it)]) + it for it in b"kubernetes.default.svc.cluster.local.".split(b"."))
    query = bytes.fromhex("000101000001000000000000") + name + bytes.fromhex("00010001")

    def ask_for(seconds):
        answered = [time.monotonic()]
        while time.monotonic() < answered[0] + seconds:
            with socket.socket(type=socket.SOCK_DGRAM) as client, contextlib.suppress(OSError):
                client.settimeout(0.05)
                client.connect(("10.96.0.10", 53))
                client.send(query)
                client.recv(512)
                answered.append(time.monotonic())
            time.sleep(0.01)
        return max(b - a for a, b in zip(answered, [*answered[1:], time.monotonic()]))

    with namespace_thread(CLIENT) as there, ThreadPoolExecutor(1) as background:
        longest = background.submit(there, ask_for, 8)
        time.sleep(0.5)
        with lab.agent_down(CLIENT, how):
            time.sleep(4)
        seconds = longest.result()
    wait_for_dns(CLIENT)
    return f"{1000 * seconds:,.0f} ms"


def main():
    api = Api(os.environ["KUBECONFIG"]).new_namespace()
    script = "iperf3 -s >/dev/null & exec redis-server --protected-mode no"
    servers = pod(
        "load",
        container(script, image=image("redis-server", "iperf3")),
        metadata={"labels": {"app": "web"}},
        nodeName=SERVER,
    )
    ip = start(api, servers)["load"]
    ports = [
        {"name": "redis", "port": REDIS},
        {"name": "tcp", "port": IPERF},
        {"name": "udp", "port": IPERF, "protocol": "UDP"},
    ]
    affinity = {"sessionAffinity": "ClientIP"} if MIXED else {}
    load, load6 = expose(api, "load", ports=ports, ipFamilyPolicy="RequireDualStack", **affinity)[
        "clusterIPs"
    ]
    probe = expose(api, "probe", selector=None, **affinity)["clusterIP"]
    api.endpointslices.create(endpoint_slice("probe", "probe", [ip], port=REDIS))
    print("| figure | value |\n|---|---|")
    report("`kubectl run` to Running", start_latency(api))
    for how in (signal.SIGTERM, signal.SIGKILL, signal.SIGSTOP):
        report(f"without a DNS answer, agent down for 4 s by {how.name}", dns_outage(how))
    for count in (10, SERVICES):
        size, numbers = f"{count:,} Services", range(len(api.within(None).services.list()), count)
        report(f"{size}: creating all", f"{milliseconds(add_services, api, numbers) / 1000:.1f} s")
        report(f"{size}: endpoint change in force", change_latency(api, CLIENT, probe))
        report(f"{size}: creating one more", creation_latency(api))
        report(f"{size}: cluster DNS", dns_rate(api))
        report(f"{size}: idle agent (no pods, without containerd)", idle_cost())
        paths = {f"{size}: directly to the pod": (CLIENT, ip), f"{size}: through a Service": (CLIENT, load)}
        paths[f"{size}: through a Service, IPv6"] = (CLIENT, load6)
        with kube_proxy(api) if KUBE_PROXY else contextlib.nullcontext() as peer:
            if peer:
                eventually(lambda: lab.on(peer, f"timeout 1 redis-cli -h {load} ping"), timeout=900)
                report(f"{size}, kube-proxy: endpoint change in force", change_latency(api, peer, probe))
                paths[f"{size}, kube-proxy: through a Service"] = (peer, load)
            compare_throughput(paths)


if __name__ == "__main__":
    main()
