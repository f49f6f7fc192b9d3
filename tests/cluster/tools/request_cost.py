"""Measures an API server's CPU time per request, in JSON over 8 HTTP/1.1 connections.

Either names a running server (--kubeconfig, --pid), in which the namespace `cost-*` is deleted afterwards, or
starts `kijabi apiserver` and, with --beside, a kube-apiserver, one after the other on a store each.
"""

import argparse
import http.client
import os
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import Api, container, pod
from harness.api import PATCH_TYPES
from harness.bulk import Connections
from harness.servers import Servers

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
        user, system = (self.proc / "stat").read_text().rpartition(")")[2].split()[11:13]
        return (int(user) + int(system)) * 1e6 / os.sysconf("SC_CLK_TCK")

    def rss_mb(self):
        return int((self.proc / "statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20

    def cost(self, count, request, content_type="application/json", lanes=CONNECTIONS, then=list):
        """The CPU of each of `count` requests; `request(n)` returns method, path and body."""
        requests = [request(n) for n in range(count)]
        with Connections(self.api, lanes) as connections:
            before = self.cpu_us()
            connections.send(requests, content_type)
            then()
            return (self.cpu_us() - before) / count

    def event_cost(self, maps, count):
        """What a write costs more with watchers, for each of them."""

        def write(prefix):
            return lambda n: ("PATCH", maps.path("m0"), {"data": {"n": f"{prefix}{n}"}})

        def read(response):
            for _ in range(count):
                assert b"MODIFIED" in response.readline()

        alone = self.cost(count, write("a"), PATCH_TYPES["merge"], lanes=1)
        path = f"{maps.path()}?watch=1&resourceVersion={maps.get('m0')['metadata']['resourceVersion']}"
        watches = [self.connect() for _ in range(WATCHERS)]
        for watch in watches:
            watch.request("GET", path, headers=self.headers)
        with ThreadPoolExecutor(WATCHERS) as pool:
            readers = pool.map(read, [watch.getresponse() for watch in watches])
            watched = self.cost(count, write("b"), PATCH_TYPES["merge"], lanes=1, then=lambda: list(readers))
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
    args = parser.parse_args()
    if bool(args.kubeconfig) != bool(args.pid):
        parser.error("--kubeconfig and --pid go together")
    with Servers() as servers:
        api = Api(args.kubeconfig) if args.pid else servers.apiserver()
        ours = measure(api, args.pid or api.process.pid, args.count)
    theirs = {}
    if args.beside:
        with Servers() as servers:
            api = servers.kube_apiserver(args.beside)
            theirs = measure(api, api.process.pid, args.count)
            print(f"{'':36}{'measured':>10}{api.get('/version')['gitVersion']:>10}{'ratio':>8}")
    for row, value in ours.items():
        print(f"{row:36}{value:10.1f}" + (f"{theirs[row]:10.1f}{value / theirs[row]:8.2f}" if theirs else ""))


if __name__ == "__main__":
    main()
