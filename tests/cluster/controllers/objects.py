"""Scenarios beyond workloads: plain requests, and a view of all that controllers write into objects.

In a scenario, NS stands for its namespace. Its cluster-scoped objects are named `NS.something`.
"""

import functools
import json
import re
from collections.abc import Callable
from typing import Any

from harness import ApiError

from .play import NODE, SCENARIOS, Play, add_node, stamp, template
from .view import GENERATED, Json, Namespace, View, brief, ownership

# The names of these scenarios.
NAMES: set[str] = set()
# Watched besides the workloads.
RESOURCES = """persistentvolumes volumeattachments configmaps serviceaccounts namespaces resourcequotas nodes
endpoints endpointslices horizontalpodautoscalers""".split()
# What the view has of each kind, besides owners, finalizers and conditions.
FIELDS = {
    "PersistentVolume": "metadata.annotations spec.claimRef status",
    "PersistentVolumeClaim": "metadata.annotations spec.volumeName status",
    "VolumeAttachment": "spec",
    "Namespace": "spec status",
    "ResourceQuota": "status",
    "Node": "spec.taints status.volumesAttached",
    "Endpoints": "metadata.labels subsets",
    "EndpointSlice": "metadata.labels endpoints",
    "HorizontalPodAutoscaler": "status",
    "Deployment": "spec.replicas",
    "Pod": "status.phase",
}


def home(item: Json) -> str:
    """The namespace of the scenario that an object belongs to."""
    meta = item["metadata"]
    return str(meta.get("namespace") or item["spec"].get("nodeName", meta["name"]).split(".")[0])


def stable(value: Any) -> Any:
    """Without identities, empty fields and the order of lists."""
    if isinstance(value, list):
        return sorted(map(stable, value), key=brief)
    if isinstance(value, dict):
        kept = (
            key for key in value if key not in ("uid", "resourceVersion") and value[key] not in (None, [])
        )
        return {key: stable(value[key]) for key in kept}
    return value


class Objects(Namespace):
    def take(self, change: str, item: Json) -> None:
        self.version += 1
        self.objects[item["metadata"]["uid"]] = item
        if change == "DELETED" or item["kind"] in ("Event", "ReplicaSet"):
            del self.objects[item["metadata"]["uid"]]

    def view(self) -> View:
        lines: dict[str, list[str]] = {}
        for stored in self.objects.values():
            item = stable(stored)
            kind, name = item["kind"], item["metadata"]["name"]
            if kind == "EndpointSlice":
                name = re.sub(f"{GENERATED}$", "*", name) + brief([item["addressType"], item.get("ports")])
            elif "generateName" in item["metadata"]:
                continue
            texts = {"": " ".join(["exists", *ownership(item)])}
            for it in item.get("status", {}).pop("conditions", []) if kind != "Deployment" else []:
                texts[f".{it['type']}"] = " ".join(it.get(key, "") for key in ("status", "reason", "message"))
            for path in FIELDS.get(kind, "").split():
                texts[f".{path}"] = brief(
                    functools.reduce(lambda it, key: it.get(key, {}), path.split("."), item)
                )
            for key, text in texts.items():
                lines.setdefault(self.mask(f"{kind}/{name}{key}"), []).append(self.mask(text))
        return {key: " | ".join(sorted(texts)) for key, texts in lines.items() if texts != ["{}"]}


class User:
    """An object is called `Kind/name`, perhaps with `/subresource`. Each verb ends with a look."""

    def __init__(self, play: Play) -> None:
        self.api, self.look, self.together = play.api, play.look, play.together

    def _fill(self, value: Any) -> Any:
        return json.loads(json.dumps(value).replace("NS", self.api.namespace))

    def _find(self, what: str) -> tuple[Any, str]:
        kind, name = self._fill(what).split("/", 1)
        return self.api.resource(kind), name

    def create(self, what: str, metadata: Json | None = None, **fields: Any) -> None:
        """A refusal by admission becomes part of the step's name."""
        resource, name = self._find(what)
        try:
            resource.create(self._fill({"metadata": {"name": name} | (metadata or {}), **fields}))
        except ApiError as error:
            if error.code != 403:
                raise
            what += ": " + error.status["message"].replace(self.api.namespace, "NS")
        self.look(f"create {what}")

    def patch(self, what: str, **fields: Any) -> None:
        resource, name = self._find(what)
        resource.patch(name, self._fill(fields))
        self.look(f"patch {what}")

    def delete(self, what: str, policy: str = "Background", **options: Any) -> None:
        resource, name = self._find(what)
        resource.delete(name, {"propagationPolicy": policy, **options})
        self.look(f"delete {what} with {policy}")

    def reference(self, what: str, **fields: Any) -> Json:
        resource, name = self._find(what)
        uid = resource.get(name)["metadata"]["uid"]
        return {"apiVersion": resource.api_version, "kind": resource.kind, "name": name, "uid": uid} | fields

    def node(self, name: str, **labels: str) -> None:
        """A node whose volumes the controllers attach."""
        add_node(self.api, self._fill(name), labels)
        managed = {"volumes.kubernetes.io/controller-managed-attach-detach": "true"}
        self.patch(f"Node/{name}", metadata={"annotations": managed})

    def pod(self, name: str, **spec: Any) -> None:
        spec.setdefault("nodeName", NODE)
        self.create(f"Pod/{name}", **template(**spec))

    def run(self, pod: str, ip: str = "10.1.0.1", ready: bool = True, phase: str = "Running") -> None:
        conditions = [{"type": "Ready", "status": str(ready), "lastTransitionTime": stamp()}]
        status = {"phase": phase, "podIP": ip, "podIPs": [{"ip": ip}], "conditions": conditions}
        self.patch(f"Pod/{pod}/status", status=status)


def scenarios(**variants: Json) -> Callable[[Callable[..., None]], None]:
    """Makes one scenario, or one for each variant, whose fields become the function's keywords."""

    def add(function: Callable[..., None]) -> None:
        def run(fields: Json, play: Play) -> None:
            function(User(play), **fields)

        for variant, fields in (variants or {"": {}}).items():
            name = f"{function.__name__}-{variant}".replace("_", "-").strip("-")
            SCENARIOS[name] = functools.partial(run, fields)
            NAMES.add(name)

    return add
