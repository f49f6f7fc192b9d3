"""Init containers, sidecars, restart policies, hooks and termination messages."""

import pytest

from harness import condition, conformance, container, eventually, pod
from harness.pods import IDLE, container_status

SHARED = {"volumeMounts": [{"name": "v", "mountPath": "/v"}]}
VOLUMES = [{"name": "v", "emptyDir": {}}]


def wait_phase(api, name, phase):
    return api.pods.wait(name, lambda pod: pod["status"]["phase"] == phase)


@conformance("invoke init containers on a RestartAlways pod", "invoke init containers on a RestartNever pod")
@pytest.mark.parametrize("policy, phase", [("Always", "Running"), ("Never", "Succeeded")])
def test_init_containers_run_in_order(api, policy, phase):
    init = [container(f"echo {name} >>/v/order", name, **SHARED) for name in "ab"]
    main = container(f"cat /v/order; {IDLE if policy == 'Always' else ''}", **SHARED)
    api.pods.create(pod("p", main, initContainers=init, volumes=VOLUMES, restartPolicy=policy))
    found = wait_phase(api, "p", phase)
    assert condition(found, "Initialized")["status"] == "True"
    statuses = found["status"]["initContainerStatuses"]
    assert [(s["ready"], s["state"]["terminated"]["exitCode"]) for s in statuses] == [(True, 0)] * 2
    eventually(lambda: api.logs("p") == "a\nb\n")


@conformance(
    "if init containers fail on a RestartNever pod", "if init containers fail on a RestartAlways pod"
)
@pytest.mark.parametrize("policy, phase, restarts", [("Always", "Pending", 2), ("Never", "Failed", 0)])
def test_failing_init_container_blocks_the_rest(api, policy, phase, restarts):
    init = [container("true", "a"), container("false", "b"), container("true", "c")]
    api.pods.create(pod("p", initContainers=init, restartPolicy=policy))
    api.pods.wait("p", lambda p: container_status(p, "b")["restartCount"] >= restarts)
    found = wait_phase(api, "p", phase)
    assert container_status(found, "b")["lastState" if restarts else "state"]["terminated"]["exitCode"] == 1
    for name in ("c", "main"):
        assert container_status(found, name)["state"] == {"waiting": {"reason": "PodInitializing"}}
    assert condition(found, "Initialized")["message"] == "containers with incomplete status: [b c]"


def test_sidecar_starts_first_and_stops_last(api):
    script = "trap 'cat /v/done; exit 0' TERM; touch /v/up; sleep 3600 & wait"
    probe = {
        "exec": {"command": ["cat", "/v/up"]},
        "periodSeconds": 1,
        "timeoutSeconds": 30,
        "failureThreshold": 100,
    }
    sidecar = container(script, "sidecar", restartPolicy="Always", startupProbe=probe, **SHARED)
    main = container("cat /v/up && echo done >/v/done", **SHARED)
    api.run(pod("p", main, initContainers=[sidecar], volumes=VOLUMES, terminationGracePeriodSeconds=60))
    assert api.logs("p", container="sidecar") == "done\n"


@conformance("when starting a container that exits should run with the expected status")
def test_restart_policies(api):
    script = f"echo >>/v/runs; case $(wc -l </v/runs) in 1) exit 1;; 2) exit 0;; esac; {IDLE}"
    rule = {"action": "Restart", "exitCodes": {"operator": "In", "values": [1]}}
    cases = {
        "always": ("Always", {}, "Running", 2),
        "on-failure": ("OnFailure", {}, "Succeeded", 1),
        "never": ("Never", {}, "Failed", 0),
        "by-rule": ("Never", {"restartPolicy": "Never", "restartPolicyRules": [rule]}, "Succeeded", 1),
    }
    for name, (policy, own, _, _) in cases.items():
        api.pods.create(pod(name, container(script, **SHARED, **own), volumes=VOLUMES, restartPolicy=policy))
    for name, (_, _, phase, restarts) in cases.items():
        api.pods.wait(name, lambda p: container_status(p)["restartCount"] == restarts)
        status = container_status(wait_phase(api, name, phase))
        assert (status["restartCount"], status["ready"]) == (restarts, phase == "Running")


@conformance(
    "should report termination message as empty when pod succeeds",
    "should report termination message from file when pod succeeds",
    "should report termination message from log output",
    "TerminationMessagePath is set as non-root user",
    "should have an terminated reason",
    "always fails in a pod should be possible to delete",
)
def test_termination_messages(api):
    fallback = {"terminationMessagePolicy": "FallbackToLogsOnError"}
    api.pods.create(
        pod(
            "p",
            container("echo -n log", "empty", **fallback),
            container("echo log; echo -n file >/dev/termination-log", "file", **fallback),
            container("echo -n log; false", "log", **fallback),
            container(
                "echo -n path >/dev/last",
                "path",
                terminationMessagePath="/dev/last",
                securityContext={"runAsUser": 10000},
            ),
            restartPolicy="Never",
        )
    )
    ends = [s["state"]["terminated"] for s in wait_phase(api, "p", "Failed")["status"]["containerStatuses"]]
    assert [end.get("message") for end in ends] == [None, "file", "log", "path"]
    assert [end["reason"] for end in ends] == ["Completed", "Completed", "Error", "Completed"]
    api.pods.delete("p")
    api.pods.wait_gone("p")


@conformance(
    "poststart exec hook properly",
    "poststart http hook properly",
    "prestop exec hook properly",
    "prestop http hook properly",
    "should call prestop when killing a pod",
)
def test_hooks(api):
    def requested():
        return sorted(line.split("url:/")[1] for line in api.logs("server").splitlines() if "url:" in line)

    listening = {"tcpSocket": {"port": 80}, "periodSeconds": 1}
    ip = api.start(pod("server", container("httpd -f -vv -h /tmp", readinessProbe=listening)))["status"][
        "podIP"
    ]
    hooks = ("postStart", "preStop")
    by_exec = {
        hook: {"exec": {"command": ["sh", "-c", f"wget -q http://{ip}/{hook}-exec; true"]}} for hook in hooks
    }
    by_http = {hook: {"httpGet": {"host": ip, "port": 80, "path": f"/{hook}-http"}} for hook in hooks}
    api.start(pod("p", container(name="a", lifecycle=by_exec), container(name="b", lifecycle=by_http)))
    eventually(lambda: requested() == ["postStart-exec", "postStart-http"])
    api.pods.delete("p", gracePeriodSeconds=60)
    api.pods.wait_gone("p")
    eventually(lambda: requested()[2:] == ["preStop-exec", "preStop-http"])


def test_init_container_with_its_own_restart_policy(api):
    api.pods.create(
        pod(
            "p",
            initContainers=[
                container(
                    "trap 'exit 1' TERM; touch /tmp/up; sleep 600 & wait", "init", restartPolicy="Never"
                )
            ],
        )
    )
    running = api.pods.wait("p", lambda p: container_status(p, "init")["state"]["running"])
    assert not container_status(running, "init")["ready"]
    assert condition(running, "Initialized")["status"] == "False"
    api.exec("p", "until ls /tmp/up; do sleep 0.1; done; kill 1", container="init", check=False)
    wait_phase(api, "p", "Failed")
