"""Takes valid objects through their life with numbers, times, quantities and lists at their extremes.

The places come from the OpenAPI schema. An object gets many extremes at once and loses those that the
API server refuses. KIJABI_EXTREMES is the range of seeds, such as 100..120.
"""

import collections
import copy
import json
import os
import random
import re
from pathlib import Path

import yaml

from .api import ApiError
from .workloads import set_template, wait_status, workload

SEEDS = range(*map(int, os.environ.get("KIJABI_EXTREMES", "0..1").split("..")))
APPLICATION = list(yaml.safe_load_all(Path(__file__).with_name("extremes.yaml").read_text()))
INT32 = [0, 1, -1, 100, 65535, 2**31 - 1, 2**31 - 1, 2**31 - 2, -(2**31)]
INT64 = [*INT32, 2**32, 9223372037, 2**63 - 1, 2**63 - 1, -(2**63)]
DAYS = ["0000-01-01", "0001-01-01", "1969-12-31", "2262-04-12", "9999-12-29", "9999-12-31"]
SPECIAL = {
    # No size that a node could try to allocate.
    "Quantity": [
        "0",
        "1n",
        "1m",
        "-1",
        "9223372036854775807",
        "9223372036854775807m",
        "8Ei",
        "1e30",
        "9e2147483647",
    ],
    "IntOrString": [*INT32, "0%", "1%", "100%", "2147483647%", "9223372036854775807%", "9" * 30 + "%"],
    "Time": [f"{day}T{time}Z" for day in DAYS for time in ("00:00:00", "23:59:59")],
    "MicroTime": [f"{day}T23:59:59.999999Z" for day in DAYS],
}
TEXTS = {
    "schedule": ["@every 1ns", "@every 2562047h", "0 0 31 2 *", "*/2147483647 * * * *", "59 23 29 2 *"],
    "completedIndexes": ["0-2147483646", "2147483646"],
    "succeededIndexes": ["0-2147483645", "2147483645"],
    "cidr": ["0.0.0.0/0", "255.255.255.255/32", "::/0"],
    "podCIDR": ["0.0.0.0/0", "255.255.255.255/32"],
}
# With a `priority` of its own, a template's pods would all be refused.
SKIPPED = {"priority", "managedFields", "resourceVersion", "ownerReferences", "finalizers", "openAPIV3Schema"}
# A real node would run each item.
SHORT = {"containers", "initContainers", "volumes", "volumeClaimTemplates"}
LONG = 100
# Without it, 2**31 replicas fill the store, as they do in Kubernetes.
QUOTA = {"count/pods": "16", "count/jobs.batch": "6", "count/persistentvolumeclaims": "6"}


def another(item, number):
    """A variation of a list's item that validation does not take for a duplicate."""
    if isinstance(item, dict):
        keys = {"name", "key", "path", "mountPath", "port", "containerPort", "type", "host", "ip"}
        return {key: another(value, number) if key in keys else value for key, value in item.items()}
    if isinstance(item, str):
        return (
            re.sub(r"^(\d+\.\d+\.\d+\.)\d+$", rf"\g<1>{number}", item)
            if item[:1].isdigit()
            else f"{item}{number}"
        )
    return item + number if type(item) is int else item


def field_name(path):
    return "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in path)[1:]


def with_changes(item, changes):
    item = json.loads(json.dumps(item))
    # Inner places first: a change of a list replaces those within it.
    for path, value in sorted(changes, key=lambda change: -len(change[0])):
        at = item
        for step in path[:-1]:
            at = at[step]
        at[path[-1]] = value
    return item


class Extremes:
    """`stored` counts the accepted extremes by kind; `failures` are the server's errors."""

    def __init__(self, admin, seed):
        self.admin, self.random, self.stored = admin, random.Random(seed), collections.Counter()
        self.failures = []
        self.definitions = admin.get("/openapi/v2")["definitions"]
        self.kinds = {
            (f"{kind['group']}/{kind['version']}".lstrip("/"), kind["kind"]): definition
            for definition in self.definitions.values()
            for kind in definition.get("x-kubernetes-group-version-kind", [])
        }

    def places(self, value, schema, path):
        """Each (path, extremes) in a value; of absent fields, only the numbers, times and quantities."""
        name = schema.get("$ref", "").split("/")[-1]
        schema = self.definitions[name] if name else schema
        if special := SPECIAL.get(name.split(".")[-1]):
            yield path, special
        elif schema.get("type") == "integer":
            yield path, INT32 if schema.get("format") == "int32" else INT64
        elif isinstance(value, str) and (path[-1] in TEXTS or value.isdigit()):
            yield path, TEXTS.get(path[-1]) or [*map(str, INT64), str(2**64 - 1)]
        elif isinstance(value, list) and value and "items" in schema:
            if path[-1] not in SHORT and self.random.random() < 0.2:
                yield path, [[], value + [another(value[0], number) for number in range(1, LONG)]]
            for index, item in enumerate(value[:4]):
                yield from self.places(item, schema["items"], (*path, index))
        elif isinstance(value, dict):
            inner = schema.get("properties") or dict.fromkeys(value, schema.get("additionalProperties", {}))
            for key in sorted(inner.keys() - SKIPPED):
                yield from self.places(value.get(key), inner[key], (*path, key))

    def send(self, write, item, is_status=False):
        """Calls `write` with extremes in the object's status, or in the rest, until it is accepted."""
        places = self.places(item, self.kinds[item["apiVersion"], item["kind"]], ())
        share = self.random.choice([0.15, 0.4, 0.8])
        changes = [
            (path, self.random.choice(values))
            for path, values in places
            if (path[0] == "status") == is_status and self.random.random() < share
        ]
        while True:
            try:
                written = write(with_changes(item, changes))
                self.stored[item["kind"]] += len(changes)
                return written
            except ApiError as error:
                if error.code >= 500:
                    self.failures.append(f"{error}: {changes}"[:600])
                if not changes or error.code in (404, 409):
                    return None
                causes = (error.status.get("details") or {}).get("causes", [])
                named = [cause["field"] for cause in causes if cause.get("field")]
                kept = [one for one in changes if not any(is_near(field_name(one[0]), it) for it in named)]
                changes = kept if len(kept) < len(changes) else self.random.sample(changes, len(changes) // 2)

    def attempt(self, method, path, **options):
        if (response := self.admin.request(method, path, False, **options)).status_code >= 500:
            self.failures.append(str(ApiError(response)))

    def create(self, api, item):
        made = self.send(api.create, item)
        if made and "status" in item:
            self.change(api, made | {"status": item["status"]}, "/status")

    def change(self, api, item, subresource=""):
        resource, name = api.resource(item["kind"], item["apiVersion"]), item["metadata"]["name"]
        for key in ("resourceVersion", "managedFields"):
            item["metadata"].pop(key, None)
        if "template" in item.get("spec", {}) and item["kind"] != "Job":
            item["spec"]["template"]["metadata"]["annotations"] = {"round": f"r{self.random.random()}"}
        self.send(lambda changed: resource.patch(name + subresource, changed), item, bool(subresource))

    def live(self, items, settle):
        """Creates, changes and deletes the objects in a new namespace; `settle(api)` follows each step."""
        api = self.admin.new_namespace()
        api.resourcequotas.create({"metadata": {"name": "bound"}, "spec": {"hard": QUOTA}})
        api.resourcequotas.wait("bound", lambda quota: quota["status"]["used"])
        kinds = {(item["apiVersion"], item["kind"]) for item in items}
        names = {item["metadata"]["name"] for item in items}

        def existing():
            """Those that controllers have made, too."""
            for api_version, kind in sorted(kinds):
                resource = api.resource(kind, api_version)
                for item in resource.list()[:20]:
                    name = item["metadata"]["name"]
                    if name in names or (resource.namespaced and "ownerReferences" in item["metadata"]):
                        yield resource, name, {"apiVersion": api_version, "kind": kind, **item}

        for item in items:
            self.create(api, copy.deepcopy(item))
        settle(api)
        for subresource in ("/status", ""):
            for _, _, item in existing():
                if not subresource or "status" in item:
                    self.change(api, item, subresource)
            settle(api)
        for resource, name, _ in existing():
            for accept in (
                "application/vnd.kubernetes.protobuf",
                "application/json;as=Table;v=v1;g=meta.k8s.io",
            ):
                self.attempt("GET", resource.path(name), headers={"Accept": accept})
            self.attempt(
                "DELETE", resource.path(name), json={"gracePeriodSeconds": self.random.choice(INT64)}
            )
        settle(api)
        api.pods.delete_collection(gracePeriodSeconds=0)
        api.namespaces.delete(api.namespace)


def is_near(one, other):
    """Whether one field is the other or within it."""
    one, other = (f"{name}.".replace("[", ".").replace("]", "") for name in (one, other))
    return one.startswith(other) or other.startswith(one)


def bystander(admin, node):
    """A function that rolls out an ordinary Deployment on a node once more."""
    api, rounds = admin.new_namespace(), iter(range(10**6))
    api.deployments.create(workload("web", {"nodeSelector": {"kubernetes.io/hostname": node}}))

    def roll_out():
        set_template(api.deployments, "web", hostname=f"round{next(rounds)}")
        wait_status(api.deployments, "web", replicas=1, updatedReplicas=1, readyReplicas=1)

    return roll_out


def assert_unharmed(extremes, log):
    """No task has panicked, every watch has decoded every object, and the kernel took every rule."""
    marks = "panicked|cannot decode object|not forwarded as they should|not in force as they should"
    found = {line[:300] for line in re.findall(f"(?:{marks}).*\n.*", log)}
    assert not found and not extremes.failures, "\n".join([*sorted(found), *extremes.failures])
