"""When containers are stopped, restarted and found ready, with the kubelet's default times.

The expected times come from the kubelet's source. Containers note what happens to them by the kernel's clock.
"""

from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

import pytest

from harness import condition, container, eventually, lab, pod
from harness.pods import IDLE, container_status

GRACE = 30
NOTE = 'note() { echo "$1 $(cut -d" " -f1 /proc/uptime)" >>/notes/all; }\n'


@pytest.fixture
def notes(tmp_path):
    class Notes:
        def container(self, script, name="main", **fields):
            return container(
                NOTE + script, name, volumeMounts=[{"name": "notes", "mountPath": "/notes"}], **fields
            )

        def pod(self, *containers, grace=GRACE, **spec):
            volumes = [{"name": "notes", "hostPath": {"path": str(tmp_path)}}]
            return pod("p", *containers, volumes=volumes, terminationGracePeriodSeconds=grace, **spec)

        def all(self, what):
            lines = map(str.split, (tmp_path / "all").read_text().splitlines())
            return [float(time) for word, time in lines if word == what]

        def wait(self, what):
            return eventually(lambda: self.all(what))[0]

    return Notes()


def hook(kind, script):
    return {kind: {"exec": {"command": ["sh", "-c", NOTE + script]}}}


def noting_term(name):
    return f"trap 'note {name}; exit 0' TERM; note {name}-up; sleep 3600 & wait"


def test_the_grace_period_is_not_rounded_down(solo, notes):
    script = "trap 'note term' TERM; while :; do note alive; sleep 0.1 & wait; done"
    solo.start(notes.pod(notes.container(script)))
    notes.wait("alive")
    solo.pods.delete("p")
    solo.pods.wait_gone("p")
    assert GRACE - 0.9 < notes.all("alive")[-1] - notes.wait("term") < GRACE + 10


def test_http_hooks_take_as_long_as_they_need(solo, notes):
    # The server is a container of its own, so that it listens before the first hook is called.
    script = """mkdir -p /tmp/cgi-bin
        printf '#!/bin/sh\\nsleep 35; echo Status: 200; echo' >/tmp/cgi-bin/slow; chmod +x /tmp/cgi-bin/slow
        httpd -p 80 -h /tmp; """
    started = {"tcpSocket": {"port": 80}, "periodSeconds": 1, "failureThreshold": 100}
    server = container(script + IDLE, "server", restartPolicy="Always", startupProbe=started)
    slow = {"httpGet": {"port": 80, "path": "/cgi-bin/slow"}}
    main = notes.container(noting_term("term"), lifecycle={"postStart": slow, "preStop": slow})
    assert (
        container_status(solo.start(notes.pod(main, initContainers=[server], grace=90)))["restartCount"] == 0
    )
    solo.exec("p", NOTE + "note deleted", container="main")
    solo.pods.delete("p")
    assert notes.wait("term") - notes.wait("deleted") >= 35
    assert not [it for it in solo.events.list() if it["reason"].endswith("Hook")]


@pytest.mark.parametrize("has_finished", [False, True])
def test_a_sidecar_does_not_wait_for_the_hook_of_an_earlier_one(solo, notes, has_finished):
    """Such as a proxy that drains the connections of the sidecars behind it."""
    draining = hook("preStop", "until grep -q '^second ' /notes/all; do sleep 0.1; done; note drained")
    sidecars = [
        notes.container(noting_term("first"), "first", restartPolicy="Always", lifecycle=draining),
        notes.container(noting_term("second"), "second", restartPolicy="Always"),
    ]
    finishing = "until grep -q second-up /notes/all; do sleep 0.1; done; note main"
    main = notes.container(finishing if has_finished else noting_term("main"))
    solo.pods.create(notes.pod(main, initContainers=sidecars, restartPolicy="Never"))
    if not has_finished:
        notes.wait("main-up")
        notes.wait("second-up")
        solo.pods.delete("p")
    times = [notes.wait(it) for it in ("main", "second", "drained", "first")]
    assert times == sorted(times) and times[-1] - times[0] < GRACE / 2


def test_the_containers_of_a_lost_sandbox_are_stopped_gracefully(node, solo, notes):
    main = notes.container(noting_term("term"), lifecycle=hook("preStop", "note hook"))
    uid = solo.start(notes.pod(main))["metadata"]["uid"]
    notes.wait("term-up")
    ctr = [*node.enter, "ctr", "-a", node.agent / "containerd/c.sock", "-n", "k8s.io"]
    selector = f'labels."io.kubernetes.pod.uid"=={uid},labels."io.cri-containerd.kind"==sandbox'
    [sandbox] = lab.run(*ctr, "containers", "list", "-q", selector).split()
    lab.run(*ctr, "tasks", "kill", "-s", "KILL", sandbox)
    solo.pods.wait("p", lambda it: container_status(it)["restartCount"] == 1)
    assert notes.all("hook")[0] <= notes.all("term")[0]


def test_restarts_back_off_until_the_image_changes(node, solo, notes):
    node.import_image("busybox:2")
    solo.pods.create(notes.pod(notes.container("note start; exit 1")))
    solo.pods.wait("p", lambda it: "back-off 40s" in container_status(it)["state"]["waiting"]["message"])
    solo.pods.patch("p", {"spec": {"containers": [{"name": "main", "image": "busybox:2"}]}}, "strategic")
    starts = eventually(lambda: len(notes.all("start")) >= 5 and notes.all("start"))
    gaps = [later - earlier for earlier, later in zip(starts, starts[1:])]
    assert gaps[0] < 10 <= gaps[1] < 20 <= gaps[2] < 40 and gaps[3] < 30, gaps


def test_an_unready_container_is_tried_again_before_its_period_is_over(solo):
    def seconds_until_ready(attempts):
        script = f"echo >>/tmp/attempts; test $(wc -l </tmp/attempts) -ge {attempts}"
        probe = {"exec": {"command": ["sh", "-c", script]}, "periodSeconds": 3600, "timeoutSeconds": 30}
        name = solo.pods.create(pod(f"p{attempts}", container(readinessProbe=probe)))["metadata"]["name"]
        found = solo.pods.wait_condition(name, "Ready")
        ready = datetime.fromisoformat(condition(found, "Ready")["lastTransitionTime"])
        started = datetime.fromisoformat(container_status(found)["state"]["running"]["startedAt"])
        return (ready - started).total_seconds()

    with ThreadPoolExecutor() as pool:
        second, third = pool.map(seconds_until_ready, [2, 3])
    assert second < 30 < third


def test_a_slow_body_is_no_failure_of_a_probe(solo):
    # An answer that comes before the request fails a probe.
    answer = "read request; printf 'HTTP/1.1 200 OK\\r\\nContent-Length: 9\\r\\n\\r\\n'; sleep 20"
    script = f'echo "{answer}" >/tmp/answer; nc -ll -p 80 -e sh /tmp/answer & {IDLE}'
    probe = {"httpGet": {"port": 80}, "periodSeconds": 1, "timeoutSeconds": 5}
    listens = {"exec": {"command": ["sh", "-c", "netstat -ltn | grep :80"]}, "periodSeconds": 1}
    solo.start(
        pod("p", container(script, startupProbe=listens | {"failureThreshold": 100}, livenessProbe=probe))
    )
    eventually(
        lambda: any(
            it.get("count", 0) > 3 and it["message"].startswith("Liveness probe errored")
            for it in solo.events.list()
        )
    )
    assert container_status(solo.pods.get("p"))["restartCount"] == 0


def test_no_probe_kills_a_container_before_the_later_ones_have_started(solo, notes):
    probe = {"exec": {"command": ["test", "-e", "/notes/last"]}, "periodSeconds": 1}
    first = notes.container(noting_term("term"), "first", livenessProbe=probe | {"failureThreshold": 8})
    slow = notes.container(IDLE, "slow", lifecycle=hook("postStart", "sleep 15"))
    solo.start(notes.pod(first, slow, notes.container(f"touch /notes/last; {IDLE}", "last")))
    assert notes.all("term") == []
    solo.exec("p", "rm /notes/last", container="last")
    notes.wait("term")
