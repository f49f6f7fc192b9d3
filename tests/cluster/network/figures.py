"""Measures the service proxy, the cluster DNS and the idle agent. `scripts/network-figures.sh` runs it.

Clients run on one machine of the lab and servers in a pod of another. kube-proxy gets a machine of its own.
"""

import contextlib
import http.client
import json
import os
import re
import ssl
import statistics
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import Api, container, eventually, lab, pod
from harness.network import accepts, endpoint_slice, expose, image, namespace_thread, start

SERVICES = int(os.environ.get("SERVICES", 10_000))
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
    """Creates Services with two endpoints each, on plain connections: `requests` would be the bottleneck."""
    context = ssl.create_default_context(cafile=api.ca)
    context.load_cert_chain(*api.session.cert)

    def create(part):
        with contextlib.closing(
            http.client.HTTPSConnection(api.server.removeprefix("https://"), context=context)
        ) as connection:
            for name in (f"s{number}" for number in part):
                service = {"metadata": {"name": name}, "spec": {"ports": [{"name": "http", "port": 80}]}}
                for resource, body in [
                    (api.services, service),
                    (api.endpointslices, endpoint_slice(name, name, ["172.16.250.1", "172.16.250.2"])),
                ]:
                    connection.request(
                        "POST", resource.path(), json.dumps(body), {"Content-Type": "application/json"}
                    )
                    response = connection.getresponse()
                    text = response.read()
                    assert response.status == 201, text

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(create, (numbers[first::8] for first in range(8))))


def throughput(machine, address):
    # Connections of the previous run must not make this one search for free ports.
    lab.on(
        machine, "sysctl -qw net.ipv4.tcp_max_tw_buckets=0 net.netfilter.nf_conntrack_tcp_timeout_time_wait=1"
    )
    row = lab.on(machine, f"redis-benchmark -h {address} -k 0 -n 10000 -c 16 --csv ping").splitlines()[-1]
    connections = float(row.split('"')[3])
    udp = json.loads(lab.on(machine, f"iperf3 -c {address} -u -b 0 -l 64 -t 2 --json"))["end"]["sum_received"]
    return f"{connections:,.0f} connections/s, {udp['bytes'] / 64 / udp['seconds']:,.0f} packets/s"


def change_latency(api, machine, address):
    """From sending a change of an EndpointSlice to the first connection that obeys it."""
    times = []
    with namespace_thread(machine) as there:
        for port in [CLOSED, REDIS] * 3:
            # Longer than either proxy's minimum interval between two syncs.
            time.sleep(1.1)
            began = time.monotonic()
            api.endpointslices.patch("probe", {"ports": [{"name": "http", "port": port}]})
            while there(accepts, address, 80) != (port == REDIS):
                assert time.monotonic() < began + 120
                time.sleep(0.002)
            times.append(1000 * (time.monotonic() - began))
    # The first change may wait behind the new Services.
    return f"median {statistics.median(times[1:]):.0f} ms, at most {max(times[1:]):.0f} ms"


def dns_rate(api):
    queries = lab.data(CLIENT).parent / "queries"
    queries.write_text(f"load.{api.namespace}.svc.cluster.local A\n")
    output = lab.on(CLIENT, f"dnsperf -s 10.96.0.10 -l 3 -d {queries}")
    assert re.search(r"NOERROR \d+ \(100", output), output
    return f"{float(re.search(r'per second: +([0-9.]+)', output)[1]):,.0f} answers/s"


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
    load = expose(api, "load", ports=ports)["clusterIP"]
    probe = expose(api, "probe", selector=None)["clusterIP"]
    api.endpointslices.create(endpoint_slice("probe", "probe", [ip], port=REDIS))
    print("| figure | value |\n|---|---|")
    report("idle agent without pods (containerd not counted)", idle_cost())
    report("cluster DNS", dns_rate(api))
    report("to the pod without a Service", throughput(CLIENT, ip))
    with contextlib.ExitStack() as stack:
        proxies = {"Kijabi": CLIENT} | (
            {"kube-proxy": stack.enter_context(kube_proxy(api))} if KUBE_PROXY else {}
        )
        for machine in proxies.values():
            eventually(lambda: lab.on(machine, f"timeout 1 redis-cli -h {load} ping"))
        for count in (10, SERVICES):
            add_services(api, range(len(api.within(None).services.list()), count))
            for name, machine in proxies.items():
                report(
                    f"{name}, {count:,} Services: endpoint change in force",
                    change_latency(api, machine, probe),
                )
            for name, machine in proxies.items():
                report(f"{name}, {count:,} Services: through a Service", throughput(machine, load))
    report(f"idle agent with {SERVICES:,} Services", idle_cost(5))


if __name__ == "__main__":
    main()
