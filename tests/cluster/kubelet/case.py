"""The form of a case in the corpus: a pod, what is done to it, and the state in which it is compared."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from harness import Api, container, pod

Json = dict[str, Any]
# Takes the pod and the reasons of its events.
Until = Callable[[Json, list[str]], bool]
Step = tuple[Until, Callable[[Api, str], object]]

IDLE = "trap 'exit 0' TERM; sleep 3600 & wait"
# A directory of the node for hostPath volumes, with `file`, `dir/file`, `link` and `socket` in it.
HOST = "/var/lib/kubelet/corpus"
# A case's keywords that belong to its container; the others belong to the pod's spec.
CONTAINER_FIELDS = """args command env envFrom image imagePullPolicy lifecycle livenessProbe ports
readinessProbe resources startupProbe stdin terminationMessagePath terminationMessagePolicy tty
volumeMounts workingDir""".split()


@dataclass
class Case:
    name: str
    pod: Json
    until: Until
    steps: list[Step] = field(default_factory=list)


CASES: dict[str, Case] = {}


def statuses(pod: Json) -> list[Json]:
    lists = ("initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses")
    return [status for name in lists for status in pod["status"].get(name, [])]


def has(pod: Json, condition: str) -> bool:
    return any(
        (it["type"], it["status"]) == (condition, "True") for it in pod["status"].get("conditions", [])
    )


def ended(pod: Json, _: list[str]) -> bool:
    """The pod has ended and its sandbox is down."""
    return pod["status"]["phase"] in ("Succeeded", "Failed") and not has(pod, "PodReadyToStartContainers")


def ready(pod: Json, _: list[str]) -> bool:
    return has(pod, "Ready")


def running(pod: Json, _: list[str]) -> bool:
    return pod["status"]["phase"] == "Running"


def waits(*reasons: str) -> Until:
    """A container waits for one of these reasons, or for any error if none is named."""

    def holds(pod: Json, _: list[str]) -> bool:
        found = [it["state"].get("waiting", {}).get("reason", "") for it in statuses(pod)]
        return any(it in reasons if reasons else "Err" in it or "Invalid" in it for it in found)

    return holds


def event(reason: str, count: int = 1) -> Until:
    return lambda pod, reasons: bool(statuses(pod)) and reasons.count(reason) >= count


def restarted(pod: Json, _: list[str]) -> bool:
    return any(it["restartCount"] and "running" in it["state"] for it in statuses(pod))


def both(first: Until, second: Until) -> Until:
    return lambda pod, reasons: first(pod, reasons) and second(pod, reasons)


def stuck(pod: Json, reasons: list[str]) -> bool:
    """The default: the pod has ended, or something keeps it from starting."""
    blocked = (event("FailedMount"), event("FailedCreatePodSandBox"), waits(), ended)
    return any(holds(pod, reasons) for holds in blocked)


def case(
    name: str,
    script: str = "true",
    until: Until = stuck,
    steps: list[Step] | None = None,
    main: Json | None = None,
    others: list[Json] | None = None,
    metadata: Json | None = None,
    **fields: Any,
) -> None:
    """Adds a pod whose container `main` runs a script once. `main` and `others` add to its containers."""
    own = {key: fields.pop(key) for key in CONTAINER_FIELDS if key in fields}
    defaults = {"restartPolicy": "Never", "automountServiceAccountToken": False}
    containers = [container(script) | own | (main or {}), *(others or [])]
    assert name not in CASES, name
    CASES[name] = Case(
        name, pod(name, *containers, metadata=metadata, **defaults | fields), until, steps or []
    )


def sh(script: str) -> Json:
    """The handler of a probe or hook that runs a script."""
    return {"exec": {"command": ["sh", "-c", script]}}


def at(path: str, name: str = "v", **fields: Any) -> Json:
    return {"name": name, "mountPath": path, **fields}


SCRATCH = {"volumes": [{"name": "v", "emptyDir": {}}], "volumeMounts": [at("/v")]}
# Succeeds in a container's first run only. Needs SCRATCH.
FIRST_RUN = "mkdir /v/ran 2>/dev/null"
