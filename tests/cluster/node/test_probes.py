"""Liveness and readiness probes of every type. The node's probe counters tell when they have run."""

import re
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta

import grpc
import pytest

from harness import condition, conformance, container, eventually, lab, pod
from harness.pods import container_status

SERVING = b"\x08\x01"
TIMING = {"periodSeconds": 1, "timeoutSeconds": 30, "failureThreshold": 1}


def server(name, port, setup="true", **probes):
    """Serves /tmp over HTTP. A startup probe holds the others back until it listens."""
    script = f"cd /tmp; touch healthz; {setup}; trap 'exit 0' TERM; httpd -f -p {port} & wait"
    startup = TIMING | {"tcpSocket": {"port": port}, "failureThreshold": 120}
    return container(script, name, startupProbe=startup, **{kind: TIMING | p for kind, p in probes.items()})


def wait_probed(api, name, kind, result):
    node = api.pods.wait("p", lambda pod: pod["spec"]["nodeName"])["spec"]["nodeName"]
    series = f'container="{name}",namespace="{api.namespace}".*"{kind}",result="{result}"}} (\\d+)'
    path = api.nodes.path(f"{node}/proxy/metrics/probes")
    eventually(lambda: int(re.findall(series, api.request("GET", path).text)[0]) >= 3, series)


def wait_restarted(api, name):
    api.pods.wait("p", lambda pod: container_status(pod, name)["restartCount"] >= 1)


@conformance(
    "should *not* be restarted with a /healthz http liveness probe",
    "should *not* be restarted with a exec",
    "should *not* be restarted with a tcp:8080 liveness probe",
    "should be restarted with a /healthz http liveness probe",
    "should be restarted with a exec",
)
def test_liveness(api):
    probes = {
        "tcp": {"tcpSocket": {"port": 8080}},
        "http": {"httpGet": {"port": 8081, "path": "/healthz"}},
        "exec": {"exec": {"command": ["cat", "/tmp/healthz"]}},
    }
    api.start(
        pod("p", *(server(name, port, livenessProbe=probes[name]) for port, name in enumerate(probes, 8080)))
    )
    for name in probes:
        wait_probed(api, name, "Liveness", "successful")
        assert container_status(api.pods.get("p"), name)["restartCount"] == 0
        api.exec("p", "rm /tmp/healthz", container=name, check=False)
    wait_restarted(api, "http")
    wait_restarted(api, "exec")
    assert container_status(api.pods.get("p"), "tcp")["restartCount"] == 0


@pytest.fixture
def health_port():
    """A gRPC health service on the master, where a pod with host networking is probed."""
    methods = {"Check": grpc.unary_unary_rpc_method_handler(lambda *_: SERVING)}
    service = grpc.server(
        ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("grpc.health.v1.Health", methods)]
    )
    port = service.add_insecure_port(f"{lab.ADDRESSES[lab.MASTER]}:0")
    service.start()
    yield port
    service.stop(0)


@conformance(
    "should *not* be restarted with a GRPC liveness probe", "should be restarted with a GRPC liveness probe"
)
def test_grpc_liveness(api, health_port):
    ports = {"right": health_port, "wrong": 1}
    containers = [
        container(name=name, livenessProbe=TIMING | {"grpc": {"port": ports[name]}}) for name in ports
    ]
    api.pods.create(pod("p", *containers, hostNetwork=True, nodeName=lab.MASTER))
    wait_restarted(api, "wrong")
    wait_probed(api, "right", "Liveness", "successful")
    assert container_status(api.pods.get("p"), "right")["restartCount"] == 0


@conformance("should not be ready before initial delay and never restart")
def test_readiness_delay(api):
    probe = {"httpGet": {"port": 80, "path": "/healthz"}, "initialDelaySeconds": 5}
    ready = api.start(pod("p", server("main", 80, readinessProbe=probe)))
    started = datetime.fromisoformat(container_status(ready)["state"]["running"]["startedAt"])
    assert datetime.fromisoformat(condition(ready, "Ready")["lastTransitionTime"]) - started >= timedelta(
        seconds=5
    )
    assert container_status(ready)["restartCount"] == 0


@conformance("that fails should never be ready and never restart")
def test_failing_readiness(api):
    watch = api.pods.watch()
    api.pods.create(pod("p", server("main", 80, readinessProbe={"httpGet": {"port": 81}})))
    wait_probed(api, "main", "Readiness", "failed")
    api.pods.delete("p")
    for kind, body in watch:
        for status in body["status"].get("containerStatuses", []):
            assert (status["ready"], status["restartCount"]) == (False, 0)
        if kind == "DELETED":
            break


def test_redirects_are_followed_on_the_same_host_only(api):
    def redirecting(name, port, target):
        cgi = f'#!/bin/sh\nprintf "HTTP/1.0 302 Found\\r\\nLocation: {target}\\r\\n\\r\\n"'
        setup = f"mkdir cgi-bin; echo '{cgi}' >cgi-bin/go; chmod +x cgi-bin/go"
        # A pod gets 25 warnings at once, and the quick probes must leave one for the loop.
        probe = {"httpGet": {"port": port, "path": "/cgi-bin/go"}, "periodSeconds": 4}
        return server(name, port, setup, readinessProbe=probe)

    targets = {"found": "../healthz", "missing": "/none", "loop": "go", "away": "http://127.0.0.1:1/"}
    api.pods.create(
        pod("p", *(redirecting(name, port, targets[name]) for port, name in enumerate(targets, 80)))
    )
    for name in ("found", "away"):
        wait_probed(api, name, "Readiness", "successful")
    for text in ("statuscode: 404", "stopped after 10 redirects", "Probe terminated redirects"):
        eventually(lambda: any(text in event["message"] for event in api.events.list()), text)
