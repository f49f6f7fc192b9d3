"""The verbs of a scenario: what a user does to workloads, and what a node does to their pods.

Each verb ends with a look at the namespace, once the controllers have nothing more to do.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from fnmatch import fnmatch
from typing import Any

from harness import Api

from .view import NOTE, Json, Namespace, brief, node_of

# Where the pods run that no DaemonSet made.
NODE = "shared"
HOUR = 3600
SCENARIOS: dict[str, Callable[["Play"], None]] = {}


def scenario(function: Callable[..., None]) -> None:
    SCENARIOS[function.__name__.replace("_", "-")] = function


def each(**variants: Json) -> Callable[[Callable[..., None]], None]:
    """Makes a scenario for each variant, whose fields become the function's keywords."""

    def add(function: Callable[..., None]) -> None:
        for name, fields in variants.items():
            full = f"{function.__name__}-{name}".replace("_", "-")
            SCENARIOS[full] = lambda play, fields=fields: function(play, **fields)

    return add


def stamp(ago: float = 0) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() - ago))


def template(image: str = "v1", metadata: Json | None = None, **spec: Any) -> Json:
    """Its pods are gone at once when deleted, unless `spec` gives them a grace period."""
    plain = {"terminationGracePeriodSeconds": 0, "automountServiceAccountToken": False}
    return {
        "metadata": {"labels": {"app": "app"}} | (metadata or {}),
        "spec": plain | {"containers": [{"name": "main", "image": image}]} | spec,
    }


SLOW = {"terminationGracePeriodSeconds": HOUR}


def add_node(api: Api, name: str, labels: Json | None = None, taints: list[Json] | None = None) -> None:
    ready = {"type": "Ready", "status": "True", "lastHeartbeatTime": stamp(), "lastTransitionTime": stamp()}
    metadata = {"name": name, "labels": labels}
    api.nodes.create({"metadata": metadata, "spec": {"taints": taints}, "status": {"conditions": [ready]}})
    api.nodes.wait(name, lambda node: len(node["spec"].get("taints", [])) == len(taints or []))


class Play:
    """`look` takes the name of a step and the seconds for which controllers may rightly do nothing."""

    def __init__(
        self, api: Api, seen: Namespace, lock: threading.Condition, look: Callable[[str, float], None]
    ) -> None:
        self.api, self.seen, self._lock, self._look = api, seen, lock, look
        self._kind = ""
        self._held: list[str] | None = None

    def look(self, step: str, wait: float = 0) -> None:
        if self._held is None:
            self._look(step, wait)
        else:
            self._held.append(step)

    @contextlib.contextmanager
    def together(self, wait: float = 0) -> Iterator[None]:
        """Several verbs with one look."""
        self._held = []
        yield
        steps, self._held = self._held, None
        self.look(", ".join(steps), wait)

    def create(self, kind: str, name: str = "app", metadata: Json | None = None, **spec: Any) -> None:
        """Creates the workload that later verbs are about."""
        self._kind = kind
        spec.setdefault("template", template())
        if kind == "Job":
            spec["template"] = spec["template"] | {
                "spec": {"restartPolicy": "Never"} | spec["template"]["spec"]
            }
        else:
            spec.setdefault("selector", {"matchLabels": {"app": "app"}})
        self.api.resource(kind).create({"metadata": {"name": name} | (metadata or {}), "spec": spec})
        self.look(f"create {kind}")

    def pod(self, name: str, image: str = "v1", spec: Json | None = None, **metadata: Any) -> None:
        """Creates a pod by hand, with the workload's labels."""
        self.api.pods.create(template(image, {"name": name, **metadata}, **spec or {}))
        self.look(f"create the pod {name}")

    def edit(self, name: str = "app", metadata: Json | None = None, **spec: Any) -> None:
        self.api.resource(self._kind).patch(name, {"metadata": metadata or {}, "spec": spec}, "strategic")
        self.look(f"edit {brief(spec or metadata)}")

    def image(self, image: str, **spec: Any) -> None:
        # ReplicaSets are ordered by their time of creation, which is in whole seconds.
        time.sleep(1 - time.time() % 1)
        self.edit(template={"spec": {"containers": [{"name": "main", "image": image}]}}, **spec)

    def delete(self, policy: str = "Background") -> None:
        self.api.resource(self._kind).delete("app", {"propagationPolicy": policy})
        self.look(f"delete with {policy}")

    def _name(self, kind: str, masked: str) -> str:
        with self._lock:
            names = [item["metadata"]["name"] for item in self.seen.of_kind(kind)]
            return {self.seen.mask(name): name for name in names}[masked]

    def patch(self, kind: str, name: str, patch: Json) -> None:
        """Changes an object that a controller made, by its name in the view."""
        self.api.resource(kind).patch(self._name(kind, name), patch, "strategic")
        self.look(f"patch {kind}/{name} {brief(patch)}")

    def remove(self, kind: str, name: str) -> None:
        self.api.resource(kind).delete(self._name(kind, name))
        self.look(f"delete {kind}/{name}")

    def add_account(self) -> None:
        """Ends the failure of a template with `serviceAccountName="absent"`, and waits out the backoff."""
        self.api.serviceaccounts.create({"metadata": {"name": "absent"}})
        self.look("create the service account", 15)

    def node(self, name: str, labels: Json | None = None, taints: list[Json] | None = None) -> None:
        """Adds a node with the label `scenario` for this scenario's DaemonSet."""
        add_node(self.api, f"{self.seen.name}-{name}", {"scenario": self.seen.name} | (labels or {}), taints)
        self.look(f"add the node {name}")

    def edit_node(self, name: str, labels: Json | None = None, **spec: Any) -> None:
        self.api.nodes.patch(f"{self.seen.name}-{name}", {"metadata": {"labels": labels or {}}, "spec": spec})
        self.look(f"edit the node {name} {brief(labels or spec)}")

    def pods(self, which: str, count: int | None = None) -> list[Json]:
        """The pods whose name and state in the view match a pattern such as "v2 Pending"."""
        with self._lock:
            lines = [
                (f"{self.seen.pod_key(pod)} {self.seen.pod_state(pod)}", pod)
                for pod in self.seen.of_kind("Pod")
            ]
        found = [pod for line, pod in sorted(lines, key=lambda it: it[0]) if fnmatch(line, f"*{which}*")]
        if len(found) < (count or 1):
            raise LookupError(f"too few pods match {which!r}")
        return found[:count]

    def _report(self, pod: Json, status: Json, node: str = NODE) -> None:
        name = pod["metadata"]["name"]
        if not pod["spec"].get("nodeName"):
            binding = {
                "kind": "Binding",
                "metadata": {"name": name},
                "target": {"name": node_of(pod) or node},
            }
            self.api.pods.create(binding, f"{name}/binding")
        self.api.pods.patch(f"{name}/status", {"status": status}, "strategic")

    def ready(
        self,
        which: str = "Pending",
        count: int | None = None,
        ago: float = 2 * HOUR,
        is_ready: bool = True,
        restarts: int = 0,
    ) -> None:
        """Runs pods, which have been ready for `ago` seconds."""
        condition = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": stamp(ago)}
        main = {"name": "main", "image": "it", "imageID": "it", "ready": is_ready, "restartCount": restarts}
        status = {"phase": "Running", "conditions": [condition], "containerStatuses": [main]}
        for pod in self.pods(which, count):
            self._report(pod, status)
        self.look(f"{count or 'all'} of {which!r} {'ready' if is_ready else 'not ready'}")

    def unready(self, which: str, count: int | None = 1, restarts: int = 0) -> None:
        self.ready(which, count, is_ready=False, restarts=restarts)

    def exit(
        self,
        code: int,
        which: str = "Pending",
        count: int | None = 1,
        ago: float = HOUR,
        condition: str = "",
        containers: str = "containerStatuses",
    ) -> None:
        """Ends pods. By default that was long enough ago for any backoff to be over."""
        state = {"terminated": {"exitCode": code, "finishedAt": stamp(ago)}}
        conditions = [{"type": "Ready", "status": "False", "lastTransitionTime": stamp(ago)}]
        conditions += [{"type": condition, "status": "True"}] * bool(condition)
        for pod in self.pods(which, count):
            name = pod["spec"][containers.replace("Statuses", "s")][0]["name"]
            ended = {"name": name, "image": "it", "imageID": "it", "ready": False, "state": state}
            phase = "Failed" if code else "Succeeded"
            self._report(pod, {"phase": phase, "conditions": conditions, containers: [ended]})
        self.look(f"{count or 'all'} of {which!r} exit with {code}")

    def change(self, which: str, note: str = "", **metadata: Any) -> None:
        """Changes one pod's metadata; a note shows in the view."""
        if note:
            metadata["annotations"] = metadata.get("annotations", {}) | {NOTE: note}
        self.api.pods.patch(self.pods(which, 1)[0]["metadata"]["name"], {"metadata": metadata})
        self.look(f"change {which!r} {brief(metadata)}")

    def kill(self, which: str, count: int | None = 1, **options: Any) -> None:
        for pod in self.pods(which, count):
            self.api.pods.delete(pod["metadata"]["name"], **options)
        self.look(f"delete {count or 'all'} of {which!r}")

    def stop(self, which: str = "terminating", count: int | None = None) -> None:
        """Confirms that terminating pods have stopped."""
        self.kill(which, count, gracePeriodSeconds=0)

    def roll(self, image: str = "v2") -> None:
        """Makes the new pods ready one at a time, until no more come."""
        for _ in range(20):
            try:
                self.pods(f"{image} Pending")
            except LookupError:
                return
            self.ready(f"{image} Pending", 1)
