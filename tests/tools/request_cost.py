"""Measures an API server's CPU time per request, in JSON over 8 HTTP/1.1 connections.

Either names a running server (--kubeconfig, --pid), in which the namespace `cost-*` is deleted afterwards, or
starts `kijabi apiserver` and, with --beside, a kube-apiserver, one after the other on a store each.
"""

import argparse
import http.client
import multiprocessing
import os
import ssl
import time
from pathlib import Path
from statistics import median

from harness import Api, container, pod
from harness.api import PATCH_TYPES
from harness.bulk import Connections
from harness.servers import Servers
from tools.ratios import ratio_of

CONNECTIONS = 8
WATCHERS = 100


class Target:
    def __init__(self, api, pid):
        self.api, self.proc = api, Path(f"/proc/{pid}")
        self.headers = {key: value for key, value in api.session.headers.items() if key == "Authorization"}
        self.tls = ssl.create_default_context(cafile=api.ca)
        if api.session.cert:
            self.tls.load_cert_chain(*api.session.cert)

    def connect(self):
        host = self.api.server.removeprefix("https://")
        connection = http.client.HTTPSConnection(host, context=self.tls, timeout=60)
        connection.connect()
        return connection

    def cpu_us(self):
        # The clock that clock_getcpuclockid(3) returns; /proc counts in steps of 10 ms.
        return time.clock_gettime(~int(self.proc.name) << 3 | 2) * 1e6

    def rss_mb(self):
        return int((self.proc / "statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20

    def cost(self, count, request, content_type="application/json"):
        """The CPU of each of `count` requests; `request(n)` returns method, path and body."""
        requests = [request(n) for n in range(count)]
        with Connections(self.api, CONNECTIONS) as connections:
            # The server verifies a client's certificate after the client's handshake has ended.
            connections.send([("GET", "/version", None)] * CONNECTIONS)
            before = self.cpu_us()
            connections.send(requests, content_type)
            return (self.cpu_us() - before) / count

    def event_cost(self, maps, count, pause=0):
        """What a write of one client costs more with watchers, for each of them."""

        def write(prefix, then=list):
            with Connections(self.api, 1) as connection:
                before = self.cpu_us()
                for n in range(count):
                    patch = {"data": {"n": f"{prefix}{n}"}}
                    connection.send([("PATCH", maps.path("m0"), patch)], PATCH_TYPES["merge"])
                    time.sleep(pause)
                then()
                return (self.cpu_us() - before) / count

        def read():
            for _ in range(count):
                for response in responses:
                    assert b"MODIFIED" in response.readline()

        alone = write("a")
        path = f"{maps.path()}?watch=1&resourceVersion={maps.get('m0')['metadata']['resourceVersion']}"
        watches = [self.connect() for _ in range(WATCHERS)]
        for watch in watches:
            watch.request("GET", path, headers=self.headers)
        responses = [watch.getresponse() for watch in watches]
        # As threads, the readers would hold the interpreter's lock and set the writer's pace.
        reader = multiprocessing.get_context("fork").Process(target=read)
        reader.start()
        watched = write("b", then=reader.join)
        assert reader.exitcode == 0
        for watch in watches:
            watch.close()
        return (watched - alone) / WATCHERS


def measure(api, pid, count):
    target = Target(api, pid)
    rows = {"memory before, MB": target.rss_mb()}
    api = api.within(api.namespaces.create({"metadata": {"generateName": "cost-"}})["metadata"]["name"])
    api.serviceaccounts.create({"metadata": {"name": "cost"}})
    maps, pods = api.configmaps, api.pods
    main = container(env=[{"name": f"E{n}", "value": "value"} for n in range(10)])
    spec = {"serviceAccountName": "cost", "schedulerName": "none"}

    def config_map(n, **data):
        return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": f"m{n}"}, "data": data}

    def ready(n):
        return (
            "PATCH",
            pods.path(f"p{n}/status"),
            {"status": {"conditions": [{"type": "Ready", "status": "True"}]}},
        )

    def apply(n):
        return "PATCH", maps.path(f"m{n}?fieldManager=cost"), config_map(n, applied="yes")

    rows["create ConfigMap of 1 KB, µs"] = target.cost(
        count, lambda n: ("POST", maps.path(), config_map(n, a="x" * 1024))
    )
    rows["create Pod, µs"] = target.cost(count, lambda n: ("POST", pods.path(), pod(f"p{n}", main, **spec)))
    rows["get ConfigMap, µs"] = target.cost(2 * count, lambda n: ("GET", maps.path(f"m{n // 2}"), None))
    rows["patch Pod status, µs"] = target.cost(count, ready, PATCH_TYPES["strategic"])
    rows["apply ConfigMap, µs"] = target.cost(count, apply, PATCH_TYPES["apply"])
    rows[f"event to one of {WATCHERS} watchers, µs"] = target.event_cost(maps, count // 4)
    rows["the same at 25 events/s, µs"] = target.event_cost(maps, count // 20, pause=0.04)
    rows[f"list {count} Pods, µs"] = target.cost(40, lambda _: ("GET", pods.path(), None))
    rows["memory after, MB"] = target.rss_mb()
    api.clean_up()
    return rows


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kubeconfig")
    parser.add_argument("--pid", type=int)
    parser.add_argument("--beside", metavar="KUBE_APISERVER")
    parser.add_argument("--count", type=int, default=2000, help="objects of each kind")
    parser.add_argument("--rounds", type=int, default=3, help="the servers take turns; medians are printed")
    parser.add_argument("--history", action="store_true", help="the started server keeps a history")
    args = parser.parse_args()
    if bool(args.kubeconfig) != bool(args.pid):
        parser.error("--kubeconfig and --pid go together")
    ours, theirs = [], []
    for _ in range(args.rounds):
        with Servers() as servers:
            flags = [f"--history-dir={servers.directory}/history"] if args.history else []
            api = Api(args.kubeconfig) if args.pid else servers.apiserver(*flags)
            ours.append(measure(api, args.pid or api.process.pid, args.count))
        if args.beside:
            with Servers() as servers:
                api = servers.kube_apiserver(args.beside)
                theirs.append(measure(api, api.process.pid, args.count))
                version = api.get("/version")["gitVersion"]
    if theirs:
        print(f"{'':36}{'measured':>10}{version:>10}{'ratio':>8}")
    for row in ours[0]:
        line = f"{row:36}{median(one[row] for one in ours):10.1f}"
        if rounds := [(one[row], other[row]) for one, other in zip(ours, theirs)]:
            line += f"{median(one[row] for one in theirs):10.1f}{ratio_of(rounds)}"
        print(line)


if __name__ == "__main__":
    main()
