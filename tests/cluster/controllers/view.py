"""What a user sees of the workloads in one namespace, without what differs from run to run."""

import collections
import json
import re
from typing import Any

Json = dict[str, Any]
View = dict[str, str]

WORKLOADS = ("Deployment", "ReplicaSet", "StatefulSet", "DaemonSet", "Job")
GENERATED = r"[bcdfghjklmnpqrstvwxz2456789]{5}"
# Written by a scenario on a pod, to tell it from its twins.
NOTE = "note"


def brief(value: Any) -> str:
    """JSON without its quotes."""
    return json.dumps(value, sort_keys=True, separators=(",", ":")).replace('"', "")


def pairs(fields: Json) -> list[str]:
    return [f"{key}={brief(value)}" for key, value in sorted(fields.items())]


def node_of(pod: Json) -> str | None:
    """The node that a DaemonSet meant a pod for."""
    affinity = pod["spec"].get("affinity", {}).get("nodeAffinity", {})
    for term in affinity.get("requiredDuringSchedulingIgnoredDuringExecution", {}).get(
        "nodeSelectorTerms", []
    ):
        for field in term.get("matchFields", []):
            return field["values"][0]
    return None


def is_ready(pod: Json) -> bool:
    return any((it["type"], it["status"]) == ("Ready", "True") for it in pod["status"].get("conditions", []))


class Namespace:
    """The objects of one scenario, fed by watches."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.objects: dict[str, Json] = {}
        self.version = 0
        # Whether the view has all that a controller put into its pods.
        self.whole_pods = False
        self.names_nodes = True
        self._pods_seen: dict[str, Json] = {}
        self._events: set[tuple[str, str, str]] = set()
        # A template's hash is shown as its image, and a generated name ends in a star.
        self._hashes: dict[str, str] = {}
        self._names: dict[str, str] = {}

    def take(self, change: str, item: Json) -> None:
        self.version += 1
        meta = item["metadata"]
        if item["kind"] == "Event":
            about = item["involvedObject"]
            if about["kind"] in WORKLOADS:
                text = item["message"].removeprefix("(combined from similar events): ")
                self._events.add((about["name"], f"{item['type']} {item['reason']}", text))
            return
        self.objects[meta["uid"]] = item
        if change == "DELETED":
            del self.objects[meta["uid"]]
        if item["kind"] == "Pod":
            self._pods_seen.setdefault(meta["uid"], item)
            if "generateName" in meta and re.search(f"{GENERATED}$", meta["name"]):
                self._names[meta["name"]] = meta["name"][:-5] + "*"
        for label, hash in meta.get("labels", {}).items():
            if item["kind"] != "Pod" and label.endswith("hash") and hash not in self._hashes:
                template = item.get("data", item)["spec"]["template"]
                alias = template["spec"]["containers"][0]["image"]
                while alias in self._hashes.values():
                    alias += "'"
                self._hashes[hash] = alias

    def mask(self, text: str) -> str:
        for old, new in [*self._names.items(), *self._hashes.items(), (self.name, "NS")]:
            text = text.replace(old, new)
        text = re.sub(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UID", text)
        text = re.sub(r"\d{4}-\d\d-\d\dT[\d:]{8}Z", "TIME", text)
        # Of a ReplicaSet that could not be created, and of one whose name was cut to fit its hash.
        text = re.sub(r'(?<=-)[4-9bcdf]{6,10}(?=")', "HASH", text)
        text = re.sub("a{200,}", "LONG", text)
        return re.sub(rf'(?<=-){GENERATED}(?=")', "*", text)

    def of_kind(self, kind: str) -> list[Json]:
        return [item for item in self.objects.values() if item["kind"] == kind]

    def pod_key(self, pod: Json) -> str:
        node = self.names_nodes and node_of(pod)
        return self.mask(pod["metadata"]["name"] + (f"@{node.removeprefix(self.name + '-')}" if node else ""))

    def pod_state(self, pod: Json) -> str:
        words = [pod["spec"]["containers"][0]["image"], pod["status"]["phase"], *["ready"] * is_ready(pod)]
        for key, value in sorted(pod["metadata"].get("annotations", {}).items()):
            if key == NOTE or key.endswith("failure-count"):
                words.append(f"{key.removeprefix('batch.kubernetes.io/job-index-')}={value}")
        return self.mask(" ".join(words + ownership(pod)))

    def view(self) -> View:
        seen: View = {}
        for item in self.objects.values():
            if item["kind"] != "Pod":
                seen |= describe(item)
        states = collections.defaultdict(collections.Counter)
        for pod in self.of_kind("Pod"):
            states[self.pod_key(pod)][self.pod_state(pod)] += 1
            if self.whole_pods:
                seen[f"Pod/{self.pod_key(pod)}.whole"] = whole(pod)
        for key, made in collections.Counter(map(self.pod_key, self._pods_seen.values())).items():
            there = [f"{count} x {state}" for state, count in sorted(states[key].items())]
            seen[f"Pod/{key}"] = "; ".join([f"{made} created", *there])
        told = collections.defaultdict(set)
        for name, reason, text in self._events:
            told[f"Event/{name} {reason}"].add(self.mask(text))
        seen |= {key: " | ".join(sorted(texts)) for key, texts in told.items()}
        return {self.mask(key): self.mask(text) for key, text in seen.items()}


def ownership(item: Json) -> list[str]:
    meta = item["metadata"]
    owners = [
        f"{'of' if it.get('controller') else 'also-of'}={it['kind']}/{it['name']}"
        for it in meta.get("ownerReferences", [])
    ]
    finalizers = sorted(f"finalizer={it.split('/')[-1]}" for it in meta.get("finalizers", []))
    return [*owners, *finalizers, *["terminating"] * ("deletionTimestamp" in meta)]


def whole(pod: Json) -> str:
    meta, spec = pod["metadata"], pod["spec"]
    fields = {key: meta.get(key) for key in ("labels", "annotations", "generateName", "ownerReferences")}
    fields |= {key: spec.get(key) for key in ("hostname", "subdomain", "tolerations", "affinity", "volumes")}
    fields |= {
        f"env.{it['name']}": it.get("env") for it in spec["containers"] + spec.get("initContainers", [])
    }
    return " ".join(pairs({key: value for key, value in fields.items() if value}))


def describe(item: Json) -> View:
    meta, status = item["metadata"], dict(item.get("status", {}))
    key = f"{item['kind']}/{meta['name']}"
    notes = {name.split("/")[-1]: text for name, text in meta.get("annotations", {}).items()}
    own = [f"labels={brief(meta.get('labels', {}))}", *pairs(notes), *ownership(item)]
    if item["kind"] == "ControllerRevision":
        own.append(f"revision={item['revision']}")
    seen = {f"{key}.metadata": " ".join(own)}
    if item["kind"] not in WORKLOADS:
        return seen
    if item["kind"] == "ReplicaSet":
        spec = {name: item["spec"].get(name, 0) for name in ("replicas", "minReadySeconds")}
        seen[f"{key}.spec"] = " ".join(pairs(spec))
    for it in status.pop("conditions", []):
        seen[f"{key}.{it['type']}"] = " ".join(it.get(name, "") for name in ("status", "reason", "message"))
    if "observedGeneration" in status:
        status["observed"] = status.pop("observedGeneration") == meta["generation"]
    return seen | {f"{key}.status": " ".join(pairs(status))}
