"""When probes kill a container, with the default periods and timeouts."""

import os
import shutil
from datetime import datetime

import pytest

from harness import container, eventually, pod
from harness.pods import container_status
from harness.private_node import NAME, private_node
from harness.workloads import wait_event

PORT = {"tcpSocket": {"port": 80}}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A private node whose runc needs two seconds to start a command in a container."""
    runc = tmp_path_factory.mktemp("bin") / "runc"
    real = shutil.which("runc", path=f"{os.environ['PATH']}:/usr/sbin")
    runc.write_text(f'#!/bin/sh\ncase " $* " in *" exec "*) sleep 2 ;; esac\nexec {real} "$@"\n')
    runc.chmod(0o755)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(runc.parent), prepend=os.pathsep)
        with private_node() as node:
            yield node


def test_a_container_gets_its_delay_and_a_period_for_each_failure(solo):
    """Kubernetes documents `initialDelaySeconds + failureThreshold * periodSeconds`."""
    cases = {
        "liveness": ({"livenessProbe": PORT}, 30),
        "startup": ({"startupProbe": PORT | {"periodSeconds": 15, "failureThreshold": 2}}, 30),
        "delayed": ({"livenessProbe": PORT | {"initialDelaySeconds": 15, "failureThreshold": 1}}, 25),
    }
    for name, (probes, _) in cases.items():
        solo.pods.create(pod(name, container(**probes), restartPolicy="Never"))
    for name, (_, seconds) in cases.items():
        ended = solo.pods.wait(name, lambda it: container_status(it)["state"]["terminated"])
        run = container_status(ended)["state"]["terminated"]
        lived = datetime.fromisoformat(run["finishedAt"]) - datetime.fromisoformat(run["startedAt"])
        assert lived.total_seconds() >= seconds - 1, name
    # A node's events are written in order.
    wait_event(solo, "liveness", "Killing")
    assert wait_event(solo, "liveness", "Unhealthy")["count"] == 3


def test_a_startup_probe_succeeds_without_waiting_for_its_period(solo):
    probe = {"exec": {"command": ["true"]}, "periodSeconds": 3600, "timeoutSeconds": 30}
    assert container_status(solo.start(pod("p", container(startupProbe=probe))))["started"]


def test_only_the_commands_own_time_counts_against_an_exec_probe(solo):
    for name, command in {"quick": ["true"], "slow": ["sleep", "600"]}.items():
        probe = {"exec": {"command": command}, "periodSeconds": 1}
        solo.pods.create(pod(name, container(livenessProbe=probe), restartPolicy="Never"))
    series = f'namespace="{solo.namespace}",pod="quick"'

    def successes():
        lines = solo.request("GET", f"/api/v1/nodes/{NAME}/proxy/metrics/probes").text.splitlines()
        return sum(int(it.split()[-1]) for it in lines if series in it and "successful" in it)

    eventually(lambda: successes() >= 4, pause=0.5)
    assert container_status(solo.pods.get("quick"))["ready"]
    solo.pods.wait("slow", lambda it: container_status(it)["state"]["terminated"])
    event = wait_event(solo, "slow", "Unhealthy")
    assert 'command timed out: "sleep 600" timed out after 1s' in event["message"]


@pytest.mark.long
def test_an_exec_probe_fails_although_a_child_holds_its_output(solo):
    """containerd does not answer such a call. Like the kubelet, the agent gives up after two minutes."""
    probe = {"exec": {"command": ["sh", "-c", "sleep 3600 | cat; true"]}}
    solo.pods.create(pod("p", container(readinessProbe=probe)))
    events = eventually(lambda: solo.events.list(fieldSelector="reason=Unhealthy"), timeout=240, pause=1)
    assert "Readiness probe failed: command timed out" in events[0]["message"]
