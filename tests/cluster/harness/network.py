"""Pods with network tools, Services in front of them, and probes."""

import contextlib
import functools
import socket
from concurrent.futures import ThreadPoolExecutor

from . import images, lab
from .pods import container, pod
from .wait import eventually

HTTP, UDP = 8080, 8081
ROUTER, NOWHERE = "192.168.1.1", "203.0.113.9"
# The host name over HTTP and UDP, and the client's address at /cgi-bin/client.
SERVE = f"""
trap 'exit 0' TERM
mkdir -p /tmp/cgi-bin; hostname >/tmp/index.html
printf '#!/bin/sh\\necho; echo $REMOTE_ADDR' >/tmp/cgi-bin/client; chmod +x /tmp/cgi-bin/client
socat -t5 UDP4-RECVFROM:{UDP},fork SYSTEM:'read line; hostname' &
httpd -f -p 0.0.0.0:{HTTP} -h /tmp & wait
"""


@functools.cache
def image(*programs):
    """Pushes an image with these programs of this machine, and returns its name."""
    files = {path: content for name in programs for path, content in images.program(name).items()}
    return images.push(f"{'-'.join(programs)}:1", files)


def server(name, node=None, app="web", script=SERVE, ports=(), **spec):
    main = container(script, image=image("socat"), ports=list(ports))
    return pod(name, main, metadata={"labels": {"app": app, "name": name}}, nodeName=node, **spec)


def start(api, *pods):
    """Starts pods concurrently and returns their IPs by name."""
    names = [api.pods.create(one)["metadata"]["name"] for one in pods]
    return {name: api.pods.wait_condition(name, "Ready")["status"]["podIP"] for name in names}


def expose(api, name, **spec):
    """Creates a Service, by default from port 80 to the `server` pods, and returns its spec."""
    spec = {"selector": {"app": "web"}, "ports": [{"name": "http", "port": 80, "targetPort": HTTP}], **spec}
    return api.services.create({"metadata": {"name": name}, "spec": spec})["spec"]


def endpoint_slice(name, service, addresses, **port):
    return {
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4",
        "endpoints": [{"addresses": [address]} for address in addresses],
        "ports": [{"name": "http", "port": HTTP, **port}],
    }


def slices(api, service):
    return api.endpointslices.list(labelSelector=f"kubernetes.io/service-name={service}")


def replies(api, client, target, count=1):
    """The distinct replies to HTTP requests from a pod. A failure is "failed" and ends the series."""
    request = f"timeout 3 wget -qO- http://{target} || {{ echo failed; break; }}"
    return set(api.exec(client, f"for i in $(seq {count}); do {request}; done").split())


def expect(api, client, target, *wanted, count=1):
    """Waits until `count` requests from a pod get exactly these replies."""

    def check():
        assert replies(api, client, target, count) == set(wanted)
        return True

    eventually(check, f"{target} from {client}")


def wait_for_dns(node):
    """Waits until a node's own agent gets its DNS queries."""
    eventually(lambda: "elements" in lab.on(node, "nft list ruleset | sed -n '/set dns-alive/,/}/p'"))


def udp_reply(api, client, target, options=""):
    return api.exec(client, f"echo hello | socat -t1 - UDP4:{target}{options}", check=False).strip()


@contextlib.contextmanager
def namespace_thread(machine):
    """Yields a function that calls a function in a machine's network namespace."""
    with ThreadPoolExecutor(1, initializer=lab.move_to, initargs=[machine]) as thread:
        yield lambda *call: thread.submit(*call).result()


def head(url: str, *options: str) -> int:
    """The status of HEAD, which must be the same in both versions of HTTP, as must the length."""
    curl = ["curl", "-sSkI", "--noproxy", "*", "-o/dev/null", "-w%{http_code} %header{content-length}"]
    # curl fails if a body follows over HTTP/2.
    old, new = (lab.run(*curl, it, *options, url) for it in ("--http1.1", "--http2-prior-knowledge"))
    assert old == new, (url, old, new)
    return int(new.split()[0])


def accepts(address, port):
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex((address, port)) == 0


def tunnels(node):
    return lab.on(node, "ip route").count("dev kjt")


@contextlib.contextmanager
def routed(api):
    """Puts a router that knows nothing of pods between the two workers."""
    first, second = lab.WORKERS
    routes = [
        (first, f"{lab.ADDRESSES[second]} via {ROUTER}"),
        (second, f"{lab.ADDRESSES[first]} via {ROUTER}"),
        *((machine, f"unreachable {NOWHERE}") for machine in lab.ADDRESSES),
    ]
    lab.on("lan", "cd /proc/sys/net/ipv4; echo 0 | tee conf/*/send_redirects; echo 1 >ip_forward")
    for machine, route in routes:
        lab.on(machine, f"ip route add {route}")
    # That a node is unreachable must not keep the agents from routing to the others.
    status = {"addresses": [{"type": "InternalIP", "address": NOWHERE}]}
    api.nodes.create({"metadata": {"name": "unreachable"}, "status": status})
    try:
        eventually(lambda: tunnels(first) == tunnels(second) == len(lab.ADDRESSES))
        yield
    finally:
        for machine, route in routes:
            lab.on(machine, f"ip route delete {route}")
        lab.on("lan", "sysctl -w net.ipv4.ip_forward=0")
        api.nodes.delete("unreachable")
        eventually(lambda: tunnels(first) == tunnels(second) == len(lab.ADDRESSES) - 1)
