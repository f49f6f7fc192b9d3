"""Exits, restarts, init containers, changes to a running pod, and its deletion."""

from typing import Any

from harness import IMAGE, Api, container

from ..case import (
    FIRST_RUN,
    IDLE,
    SCRATCH,
    Json,
    at,
    both,
    case,
    ended,
    event,
    ready,
    restarted,
    running,
    sh,
    statuses,
    waits,
)

CRASHING = waits("CrashLoopBackOff")

case("plain")
case("running", IDLE, ready)
for code in (1, 137, 255):
    case(f"exit-{code}", f"exit {code}")
case("exit-one-of-two", others=[container("exit 2", "other")])
case(
    "exit-while-other-runs",
    "exit 2",
    lambda pod, _: [next(iter(it["state"]), "") for it in statuses(pod)] == ["terminated", "running"],
    others=[container(name="other")],
)
case("logs-streams", "echo out; sleep 1; echo err >&2; sleep 1; printf 'no newline'")
case("logs-long-line", "head -c 40000 /dev/zero | tr '\\0' x")
case("restart-on-failure-success", restartPolicy="OnFailure")
case("restart-on-failure-once", f"! {FIRST_RUN}", restartPolicy="OnFailure", **SCRATCH)
case(
    "restart-always-once",
    f"{FIRST_RUN} && exit; {IDLE}",
    both(restarted, ready),
    restartPolicy="Always",
    **SCRATCH,
)
for policy, code in (("Always", 0), ("Always", 1), ("OnFailure", 1)):
    case(f"restart-loop-{policy.lower()}-{code}", f"echo run; exit {code}", CRASHING, restartPolicy=policy)
case("restart-loop-start-error", until=CRASHING, command=["absent"], restartPolicy="Always")
case("restart-own-never", "exit 1", main={"restartPolicy": "Never"}, restartPolicy="OnFailure")
case("restart-own-on-failure", f"! {FIRST_RUN}", main={"restartPolicy": "OnFailure"}, **SCRATCH)
for operator in ("In", "NotIn"):
    rules = [
        {
            "action": "Restart",
            "exitCodes": {"operator": operator, "values": [42, 1] if operator == "In" else [1, 0]},
        }
    ]
    own = {"restartPolicy": "Never", "restartPolicyRules": rules}
    case(f"restart-rule-{operator.lower()}", f"{FIRST_RUN} && exit 42; exit 0", main=own, **SCRATCH)

FALLBACK = {"terminationMessagePolicy": "FallbackToLogsOnError"}
for name, script, fields in [
    ("file", "echo done >/dev/termination-log", {}),
    ("path", "echo done >/tmp/m", {"terminationMessagePath": "/tmp/m"}),
    ("user", "echo done >/dev/termination-log", {"securityContext": {"runAsUser": 1000}}),
    ("long", "seq 2000 >/dev/termination-log", {}),
    ("binary", "printf 'a\\377b' >/dev/termination-log", {}),
    ("in-volume", "echo done >/v/m", {"terminationMessagePath": "/v/m", **SCRATCH}),
    ("logs", "echo why; exit 1", FALLBACK),
    ("logs-success", "echo why", FALLBACK),
    ("logs-and-file", "echo why; echo file >/dev/termination-log; exit 1", FALLBACK),
    ("logs-many-lines", "seq 200; exit 1", FALLBACK),
    ("logs-long-lines", "seq -s ' ' 2000; exit 1", FALLBACK),
    ("shared-limit", "seq 2000 >/dev/termination-log", {"others": [container("true", it) for it in "abc"]}),
]:
    case(f"message-{name}", script, **fields)


def init(script: str, name: str = "init", **fields: Any) -> Json:
    return container(script, name, volumeMounts=[at("/v")], **fields)


def sidecar(script: str = IDLE, **fields: Any) -> Json:
    return init(script, "side", restartPolicy="Always", **fields)


def is_initializing(pod: Json, _: list[str]) -> bool:
    return any("running" in it["state"] for it in statuses(pod))


UP = {
    "startupProbe": sh("until test -f /v/up; do sleep 0.2; done") | {"periodSeconds": 1, "timeoutSeconds": 20}
}
NEVER = sh("false") | {"periodSeconds": 1, "timeoutSeconds": 20, "failureThreshold": 1000}
for name, containers, fields in [
    ("order", [init("echo 1 >>/v/f", "one"), init("echo 2 >>/v/f", "two")], {"script": "cat /v/f"}),
    ("then-running", [init("true")], {"script": IDLE, "until": ready}),
    ("running", [init(IDLE), init("true", "later")], {"until": is_initializing}),
    ("fails", [init("exit 3"), init("true", "later")], {}),
    ("fails-once", [init(f"! {FIRST_RUN}")], {"restartPolicy": "OnFailure"}),
    ("loop", [init("exit 3")], {"restartPolicy": "Always", "until": CRASHING}),
    ("own-never", [init("exit 3", restartPolicy="Never")], {"restartPolicy": "Always"}),
    ("config-error", [init("true", envFrom=[{"secretRef": {"name": "absent"}}])], {}),
    ("main-fails", [init("true")], {"script": "exit 1"}),
    ("sidecar", [sidecar()], {"script": IDLE, "until": ready}),
    ("sidecar-stopped", [sidecar("trap 'echo term; exit 5' TERM; touch /v/up; sleep 3600 & wait", **UP)], {}),
    ("sidecar-then-failure", [sidecar("sleep 3600"), init("exit 3")], {}),
    (
        "sidecar-not-started",
        [sidecar(startupProbe=NEVER)],
        {"until": both(is_initializing, event("Unhealthy"))},
    ),
    (
        "sidecar-not-ready",
        [sidecar(readinessProbe=NEVER)],
        {"script": IDLE, "until": both(running, event("Unhealthy"))},
    ),
]:
    case(f"init-{name}", initContainers=containers, **fields, **SCRATCH)

case(
    "deadline",
    "sleep 3600",
    steps=[(ready, lambda api, name: api.pods.patch(name, {"spec": {"activeDeadlineSeconds": 1}}))],
)


def new_image(api: Api, name: str) -> None:
    api.pods.patch(name, {"spec": {"containers": [{"name": "main", "image": "named:1"}]}}, "strategic")


def debug(api: Api, name: str) -> None:
    added = {"name": "debug", "image": IMAGE, "command": ["ps", "-o", "comm"], "targetContainerName": "main"}
    api.pods.patch(f"{name}/ephemeralcontainers", {"spec": {"ephemeralContainers": [added]}})


def delete(api: Api, name: str) -> None:
    api.pods.delete(name)


for policy in ("Always", "Never"):
    case(
        f"new-image-{policy.lower()}",
        "id -u; exec sleep 3600",
        both(restarted, ready),
        [(ready, new_image)],
        restartPolicy=policy,
    )
case(
    "ephemeral",
    "exec sleep 3600",
    lambda pod, _: "terminated" in statuses(pod)[-1]["state"],
    [(ready, debug)],
)

# A finalizer keeps the last status. The logs are gone by then, so the container's message tells what it saw.
KEPT = {"metadata": {"finalizers": ["example.com/keep"]}, "steps": [(ready, delete)], "until": ended}
TRAP = "trap 'echo term >>/dev/termination-log; exit %d' TERM; touch /v/up; sleep 3600 & wait"
for name, script, fields in [
    ("success", TRAP % 0, {"restartPolicy": "Always"}),
    ("failure", TRAP % 9, {}),
    ("killed", "touch /v/up; sleep 3600", {"terminationGracePeriodSeconds": 1}),
    ("pre-stop", TRAP % 0, {"lifecycle": {"preStop": sh("echo hook >>/dev/termination-log")}}),
    ("pre-stop-fails", TRAP % 0, {"lifecycle": {"preStop": sh("false")}}),
    ("pre-stop-sleep", TRAP % 0, {"lifecycle": {"preStop": {"sleep": {"seconds": 1}}}}),
    ("pre-stop-refused", TRAP % 0, {"lifecycle": {"preStop": {"httpGet": {"port": 81}}}}),
    (
        "pre-stop-hangs",
        TRAP % 0,
        {"lifecycle": {"preStop": sh("sleep 3600")}, "terminationGracePeriodSeconds": 2},
    ),
]:
    case(f"delete-{name}", script, **{"terminationGracePeriodSeconds": 30} | KEPT | UP | SCRATCH | fields)
case(
    "delete-initializing",
    initContainers=[init("sleep 3600")],
    **KEPT | SCRATCH | {"steps": [(is_initializing, delete)]},
)
case("delete-waiting", envFrom=[{"secretRef": {"name": "absent"}}], **KEPT | {"steps": [(waits(), delete)]})
