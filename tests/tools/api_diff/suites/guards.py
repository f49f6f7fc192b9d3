"""What a node or a tenant can reach when its requests are no dry runs."""

import time

import yaml

from ..client import MERGE, Json
from ..run import Run
from .access import grant, rule

NS = "guards"
API = f"/api/v1/namespaces/{NS}"
NODE = {"user": "system:node:g1", "groups": ["system:nodes"]}
SAFE = yaml.safe_load(
    "{securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}, containers: [{name: c, image: i, securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}}]}"
)


def mirror(name: str, volume: Json) -> Json:
    return lambda s: {
        "metadata": {
            "name": name,
            "annotations": {"kubernetes.io/config.mirror": "x"},
            "ownerReferences": [
                {
                    "apiVersion": "v1",
                    "kind": "Node",
                    "name": "g1",
                    "controller": True,
                    "uid": s("GET", "/api/v1/nodes/g1").body["metadata"]["uid"],
                }
            ],
        },
        "spec": {**SAFE, "nodeName": "g1", "volumes": [volume]},
    }


def mirror_pods(run: Run) -> None:
    for n in ("g1", "g2"):
        run.both("POST", "/api/v1/nodes", {"metadata": {"name": n}})
    run.both("POST", API + "/secrets", {"metadata": {"name": "private"}, "stringData": {"a": "b"}})
    run.both(
        "POST",
        API + "/persistentvolumeclaims",
        {
            "metadata": {"name": "data-db"},
            "spec": {
                "storageClassName": "x",
                "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "1"}},
            },
        },
    )

    for target, name, volume in [
        (
            "secrets/private",
            "m",
            {"name": "v", "csi": {"driver": "d", "nodePublishSecretRef": {"name": "private"}}},
        ),
        (
            "persistentvolumeclaims/data-db",
            "data",
            {
                "name": "db",
                "ephemeral": {
                    "volumeClaimTemplate": {
                        "spec": {
                            "accessModes": ["ReadWriteOnce"],
                            "resources": {"requests": {"storage": "1"}},
                        }
                    }
                },
            },
        ),
    ]:
        run.verdict(f"node reads {target} before", "GET", f"{API}/{target}", **NODE)
        run.verdict(
            f"node creates a mirror pod that names {target}",
            "POST",
            API + "/pods",
            mirror(name, volume),
            **NODE,
        )
        time.sleep(1)
        run.verdict(f"node reads {target} afterwards", "GET", f"{API}/{target}", **NODE)


def bound_pods(run: Run) -> None:
    for n in ("g1", "g2"):
        run.both("POST", API + "/pods", {"metadata": {"name": n}, "spec": {**SAFE, "nodeName": n}})
    grant(run, "tenant", [rule("get create patch", "pods")], NS)
    time.sleep(1)
    for n, audience in (("g2", None), ("g1", None), ("g1", ["vault"])):
        run.verdict(
            f"node asks for a token bound to the pod on {n}, audience {audience}",
            "POST",
            API + "/serviceaccounts/default/token",
            lambda s: {
                "spec": {
                    "audiences": audience,
                    "boundObjectRef": {
                        "apiVersion": "v1",
                        "kind": "Pod",
                        "name": n,
                        "uid": s("GET", f"{API}/pods/{n}").body["metadata"]["uid"],
                    },
                }
            },
            **NODE,
        )
    for key, value in [
        ("container.apparmor.security.beta.kubernetes.io/c", "unconfined"),
        ("kubernetes.io/config.mirror", "x"),
    ]:
        run.verdict(
            f"tenant creates a pod with {key}",
            "POST",
            API + "/pods?dryRun=All",
            {"metadata": {"name": "x", "annotations": {key: value}}, "spec": SAFE},
            user="tenant",
        )
        run.verdict(
            f"tenant adds {key} later",
            "PATCH",
            API + "/pods/g2",
            {"metadata": {"annotations": {key: value}}},
            type=MERGE,
            user="tenant",
        )
        run.verdict(
            f"node adds {key} by the status",
            "PATCH",
            API + "/pods/g1/status",
            {"metadata": {"annotations": {key: value}}},
            type=MERGE,
            **NODE,
        )


def main(run: Run) -> None:
    run.namespace(NS, {"pod-security.kubernetes.io/enforce": "restricted"})
    mirror_pods(run)
    bound_pods(run)
