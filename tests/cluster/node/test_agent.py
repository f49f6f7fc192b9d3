"""One real node: how failures show, what a restarted agent takes up, and what `kijabi down` leaves."""

import hashlib
import select
import signal
import socket
import subprocess

import pytest
import requests

from harness import container, eventually, pod
from harness.lab import run
from harness.monitoring import get
from harness.objects import UNSCHEDULED, named
from harness.pods import container_status
from harness.private_node import NAME
from harness.storage import mounting, wait_event
from harness.workloads import is_ready


def waiting(pod):
    return pod["status"].get("containerStatuses", [{"state": {}}])[0]["state"].get("waiting", {})


def task(node, pod, verb, *command):
    """Runs `ctr tasks` on the pod's main container, behind the agent's back."""
    id = container_status(pod)["containerID"].removeprefix("containerd://")
    subprocess.run(
        [
            *node.enter,
            "ctr",
            "-a",
            node.agent / "containerd/c.sock",
            "-n",
            "k8s.io",
            "tasks",
            *verb.split(),
            id,
            *command,
        ]
    )


def agent_id(node):
    return hashlib.sha256(bytes(node.agent)).hexdigest()[:8]


def test_a_pending_pod_says_why(solo):
    solo.configmaps.create(named("conf"))
    variable = {"name": "A", "valueFrom": {"configMapKeyRef": {"name": "conf", "key": "none"}}}
    config = "CreateContainerConfigError"
    cases = {
        "name": ({"image": "Not A Name"}, "InvalidImageName", ""),
        "absent": ({"image": "127.0.0.1:9/none:1"}, "ImagePullBackOff", ""),
        "never": ({"image": "none:1", "imagePullPolicy": "Never"}, "ErrImageNeverPull", ""),
        "key": ({"env": [variable]}, config, f"couldn't find key none in ConfigMap {solo.namespace}/conf"),
        "root": ({"securityContext": {"runAsNonRoot": True}}, config, "container has runAsNonRoot and image"),
    }
    for name, (fields, _, _) in cases.items():
        solo.pods.create(pod(name, container(**fields)))
    solo.pods.create(mounting("volume", {"v": {"configMap": {"name": "later"}}}))
    wait_event(solo, 'MountVolume.SetUp failed for volume "v" : configmap "later" not found')
    solo.configmaps.create(named("later"))
    solo.runtimeclasses.create(named("ghost", handler="runc"))
    solo.pods.create(pod("class", runtimeClassName="ghost", **UNSCHEDULED))
    solo.runtimeclasses.delete("ghost")
    solo.pods.create(named("class", kind="Binding", target={"name": NAME}), "class/binding")
    wait_event(solo, 'create pod sandbox: failed to get runtime handler: RuntimeClass "ghost" not found')
    for name, (_, reason, message) in cases.items():
        found = solo.pods.wait(name, lambda it: waiting(it)["reason"] == reason)
        assert found["status"]["phase"] == "Pending" and waiting(found)["message"].startswith(message)
        wait_event(solo, f"Error: {message}")
    solo.pods.wait_condition("volume", "Ready")
    solo.pods.delete_collection()
    eventually(lambda: not solo.pods.list())


def test_a_container_that_cannot_start_ends_with_the_runtimes_reason(solo):
    for name, fields, text in [
        ("absent", {"command": ["nope"]}, 'exec: "nope": executable file not found in $PATH'),
        ("text", {"command": ["/etc/hosts"]}, 'exec: "/etc/hosts": permission denied'),
        ("directory", {"workingDir": "/bin/busybox"}, "/bin/busybox"),
    ]:
        solo.pods.create(pod(name, container(**fields), restartPolicy="Never"))
        failed = solo.pods.wait(name, lambda it: it["status"]["phase"] == "Failed")
        end = container_status(failed)["state"]["terminated"]
        assert (end["reason"], end["exitCode"]) == ("StartError", 128) and text in end["message"]
        wait_event(solo, f"Error: {end['message']}")


def test_repeated_failures_back_off(solo):
    hooked = container("exec sleep 1000", lifecycle={"postStart": {"exec": {"command": ["false"]}}})
    cases = {
        "absent": (container(command=["nope"]), "OnFailure", ["RunContainerError"], 128),
        "hook": (hooked, "Always", ["PostStartHookError"], 137),
        "crash": (container("echo last words >/dev/termination-log; exit 3"), "Always", [], 3),
    }
    watches = {name: solo.pods.watch(fieldSelector=f"metadata.name={name}") for name in cases}
    for name, (main, policy, _, _) in cases.items():
        solo.pods.create(pod(name, main, restartPolicy=policy))
    for name, (_, _, first, code) in cases.items():
        for reason in (*first, "CrashLoopBackOff"):
            found = next(it for _, it in watches[name] if waiting(it).get("reason") == reason)
            assert (last := container_status(found)["lastState"]["terminated"])["exitCode"] == code
        assert container_status(found)["restartCount"] >= 1
    assert (found["status"]["phase"], last["message"]) == ("Running", "last words\n")


def test_a_container_that_is_killed_from_outside_restarts_alone(node, solo):
    solo.runtimeclasses.create(named("plain", handler="runc"))
    before = solo.start(pod("pair", container(), container(name="other"), runtimeClassName="plain"))
    task(node, before, "kill -s KILL")
    after = solo.pods.wait("pair", lambda it: container_status(it)["restartCount"] == 1 and is_ready(it))
    assert container_status(after)["lastState"]["terminated"]["exitCode"] == 137
    assert container_status(after, "other")["restartCount"] == 0
    assert after["status"]["podIP"] == before["status"]["podIP"]
    solo.pods.delete("pair")
    eventually(
        lambda: {"Pulled", "Created", "Started", "Killing"} <= {it["reason"] for it in solo.events.list()}
    )


@pytest.mark.parametrize(
    "context, expected",
    [
        ({}, "0:0:644 0 1777 755"),
        ({"runAsUser": 7}, "7:0:600 0 1777 755"),
        ({"runAsGroup": 8}, "0:0:644 8 1777 755"),
        ({"fsGroup": 9}, "0:9:640 9 3777 2755"),
        ({"runAsUser": 7, "runAsGroup": 8, "fsGroup": 9}, "7:9:640 9 3777 2755"),
    ],
)
def test_a_token_is_only_for_the_pods_user_and_group(solo, context, expected):
    volumes = {"work": {"emptyDir": {}}, "memory": {"emptyDir": {"medium": "Memory"}}}
    volumes["all"] = {"projected": {"sources": [{"serviceAccountToken": {"path": "d/token"}}]}}
    script = "set -e; stat -Lc %u:%g:%a all/d/token; tee work/file <all/d/token >memory/file; "
    reader = mounting(
        "p", volumes, script + "stat -c %g work/file; stat -Lc %a all all/d", securityContext=context
    )
    reader["spec"]["containers"][0]["volumeMounts"][0]["subPath"] = "a/b"
    assert solo.run(reader).split() == expected.split()


def test_a_restarted_agent_updates_volumes_and_resumes_a_termination(node, solo):
    def soon(expected):
        # Less than the minute after which volumes are refreshed anyway.
        eventually(
            lambda: all(solo.exec(it, "cat conf/k optional/k; true") == expected for it in "ab"), timeout=50
        )

    for name in ("conf", "optional"):
        solo.configmaps.create(named(name, data={"k": "1"}))
    volumes = {it: {"configMap": {"name": it, "optional": it == "optional"}} for it in ("conf", "optional")}
    for name in "ab":
        solo.start(mounting(name, volumes))
    probe = {"exec": {"command": ["test", "!", "-e", "/asked"]}, "periodSeconds": 1, "timeoutSeconds": 30}
    hook = {"exec": {"command": ["sh", "-c", "touch /asked; until [ -e /over ]; do sleep 0.2; done"]}}
    main = container(
        readinessProbe=probe, livenessProbe=probe | {"failureThreshold": 1}, lifecycle={"preStop": hook}
    )
    solo.start(pod("drains", main, terminationGracePeriodSeconds=600))
    solo.pods.delete("drains")
    draining = solo.pods.wait_condition("drains", "Ready", "False")
    status = container_status(draining)
    assert (draining["status"]["phase"], *status["state"], status["restartCount"]) == (
        "Running",
        "running",
        0,
    )
    # A required ConfigMap leaves its files behind, and does not hold up the other volume.
    for name in volumes:
        solo.configmaps.delete(name)
    soon("1")
    solo.configmaps.create(named("conf", data={"k": "2"}))
    soon("2")

    node.restart()
    solo.configmaps.patch("conf", {"data": {"k": "3"}})
    soon("3")
    assert solo.exec("drains", "ls /asked").strip() == "/asked"
    task(node, draining, "exec --exec-id=a", "touch", "/over")
    solo.pods.wait_gone("drains")


def test_the_server_knows_its_clients_and_serves_whole_logs(node, solo, servers):
    def ask(path, cert=solo.session.cert):
        response = get(f"https://127.0.0.1:10250{path}", verify=solo.ca, cert=cert)
        return response.status_code, response.text

    pki = node.agent.parent / "pki"
    user = servers.certificate("someone", "/O=devs", "-CA", pki / "ca.crt", "-CAkey", pki / "ca.key")
    assert ask("/healthz") == (200, "ok") and ask("/pods", None) == (401, "Unauthorized\n")
    assert ask("/pods", user) == (
        403,
        "Forbidden (user=someone, verb=get, resource=nodes, subresource(s)=[pods proxy])\n",
    )
    with pytest.raises(requests.ConnectionError):
        ask("/pods", servers.certificate("kube-apiserver-kubelet-client", "/O=system:masters"))

    script = "seq 50; until [ -e /go ]; do sleep 0.2; done; echo end >&2"
    solo.start(pod("talk", container(script), restartPolicy="Never"))
    followed = solo.request("GET", solo.pods.path("talk/log?follow=true"), stream=True)
    solo.exec("talk", "touch /go", check=False)
    assert followed.text.split() == [*map(str, range(1, 51)), "end"]
    log = f"/containerLogs/{solo.namespace}/talk/main"
    assert ask(f"{log}?limitBytes=2&tailLines=50") == (200, "2\n")
    assert ask(f"{log}?previous=true") == (
        400,
        'previous terminated container "main" in pod "talk" not found\n',
    )
    codes = {f"{log}?tailLines=x": 422, f"/exec/{solo.namespace}/talk/main?command=ls": 400}
    absent = [f"{log}x", log.replace("talk", "none"), "/exec/default/none/c?command=ls&output=1"]
    codes |= dict.fromkeys([*absent, "/containerLogs/default/%2e%2e/%2e%2e/etc/passwd", "/debug/pprof/"], 404)
    assert {path: ask(path)[0] for path in codes} == codes


def test_a_pod_cannot_reach_the_nodes_loopback(node, solo):
    """CVE-2020-8558: a host port makes the bridge route loopback addresses."""

    def reaches():
        task(
            node, started, "exec --exec-id=a", *f"timeout 3 nc 127.0.0.1 {listener.getsockname()[1]}".split()
        )
        return select.select([listener], [], [], 0)[0]

    main = container(ports=[{"containerPort": 80, "hostPort": 8080}], securityContext={"privileged": True})
    started = solo.start(pod("p", main))
    solo.exec("p", "sysctl -w net.ipv4.conf.all.route_localnet=1 && ip addr del 127.0.0.1/8 dev lo")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert not reaches()
        # Paused, so that it repairs no rule. The bridge's own is enough, and without it the test would fail.
        node.process.send_signal(signal.SIGSTOP)
        try:
            run("nft", f"delete table ip kijabi-{agent_id(node)}-services")
            assert not reaches()
            run("nft", f"flush chain ip kijabi-{agent_id(node)} loopback")
            eventually(reaches)
        finally:
            node.process.send_signal(signal.SIGCONT)


def test_down_leaves_nothing_of_a_node_with_a_running_pod(node):
    def traces():
        return {
            "mounts": str(node.agent) in run(*node.enter, "findmnt", "--list", "--notruncate"),
            "devices": agent_id(node) in run("ip", "link"),
            "cgroups": bool(
                run("find", "/sys/fs/cgroup", "-maxdepth", "2", "-name", f"kijabi-{agent_id(node)}")
            ),
            "files": (node.agent / "containerd").exists(),
            "rules": agent_id(node) in run("iptables-save") + run("nft", "list", "tables"),
            "processes": subprocess.call(["pgrep", "--full", node.agent]) == 0,
        }

    node.api.new_namespace().start(pod("p", container(ports=[{"containerPort": 80, "hostPort": 8081}])))
    assert all(traces().values())
    # `down` looks for its devices in /sys, which so far is that of another network namespace.
    script = "mount -t sysfs sysfs /mnt; for it in class devices/virtual; do mount -B /mnt/$it/net /sys/$it/net; done"
    run(*node.enter, "sh", "-ec", script)
    for _ in range(2):
        assert node.spawn("down", f"--data-dir={node.agent.parent}").wait() == 0
        assert [name for name, is_left in traces().items() if is_left] == []
