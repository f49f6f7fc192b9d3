"""Scale, binding, eviction, resize, ephemeral containers and finalize, and each verb on each of them."""

import yaml

from ..client import MERGE, STRATEGIC
from ..run import Run

OBJECTS = """
{apiVersion: v1, kind: Pod, metadata: {name: free}, spec: {containers: [{name: c, image: i}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: gated}, spec: {schedulingGates: [{name: g}], containers: [{name: c, image: i}]}}
---
apiVersion: v1
kind: Pod
metadata: {name: bound}
spec:
  nodeName: n1
  volumes: [{name: v, emptyDir: {}}]
  initContainers: [{name: s, image: i, restartPolicy: Always, resources: {requests: {cpu: 100m}}}]
  containers: [{name: c, image: i, resources: {requests: {cpu: 100m, memory: 1Mi}, limits: {cpu: "1", memory: 1Gi}}}]
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: w}, spec: {selector: {matchLabels: {a: b}}, template: TEMPLATE}}
---
{apiVersion: apps/v1, kind: ReplicaSet, metadata: {name: w}, spec: {selector: {matchLabels: {a: b}}, template: TEMPLATE}}
---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: w}, spec: {selector: {matchLabels: {a: b}}, template: TEMPLATE}}
---
{apiVersion: v1, kind: ReplicationController, metadata: {name: w}, spec: {template: TEMPLATE}}
""".replace("TEMPLATE", "{metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}")
SCALES = """[{}, {spec: {replicas: 0}}, {spec: {replicas: 3}}, {spec: {replicas: -1}}, {spec: {replicas: x}},
    {spec: null}, {status: {replicas: 7}}, {metadata: {name: other}}, {metadata: {name: w, resourceVersion: "1"}},
    {metadata: {name: w, uid: x}}, {metadata: {name: w, labels: {a: b}}}, {metadata: {name: w, namespace: x}},
    {metadata: {name: w, labels: {"a b": c}}}, {kind: Deployment, apiVersion: apps/v1}, {unknown: 1}]"""
BINDINGS = """[{}, {target: {name: n1}}, {target: {name: n1, kind: Node}}, {target: {name: n1, kind: Pod}},
    {target: {name: "A b"}}, {target: {name: n1}, metadata: {name: other}}, {target: {name: n1}, metadata: {}},
    {target: {name: n1}, metadata: {name: free, uid: x}}, {target: {name: n1}, metadata: {name: free, resourceVersion: "1"}}]"""
EVICTIONS = """[{}, {apiVersion: policy/v1beta1}, {metadata: {name: other}}, {metadata: {}}, {kind: Pod},
    {deleteOptions: {gracePeriodSeconds: -1}}, {deleteOptions: {preconditions: {uid: x}}},
    {deleteOptions: {dryRun: [x]}}, {deleteOptions: {dryRun: [All]}}, {deleteOptions: {propagationPolicy: x}}]"""
RESIZES = """[{name: c, resources: {requests: {cpu: 200m}}}, {name: c, resources: {requests: {cpu: "2"}}},
    {name: c, resources: {limits: {memory: 2Mi}}}, {name: c, resources: {limits: null}}, {name: c, resources: null},
    {name: c, resources: {requests: {cpu: null}}}, {name: c, resources: {requests: {ephemeral-storage: 1Gi}}},
    {name: c, resources: {requests: {cpu: "1", memory: 1Gi}}}, {name: c, image: j}, {name: z, image: j},
    {name: c, resizePolicy: [{resourceName: cpu, restartPolicy: RestartContainer}]}, {name: s, resources: {requests: {cpu: "1"}}}]"""
EPHEMERAL = """[{}, {name: c}, {name: ""}, {image: ""}, {targetContainerName: c}, {targetContainerName: s},
    {targetContainerName: z}, {ports: [{containerPort: 1}]}, {resources: {limits: {cpu: "1"}}}, {restartPolicy: Always},
    {livenessProbe: {exec: {command: [a]}}}, {lifecycle: {}}, {volumeMounts: [{name: v, mountPath: /v}]},
    {volumeMounts: [{name: v, mountPath: /v, subPath: s}]}, {volumeMounts: [{name: z, mountPath: /v}]},
    {securityContext: {privileged: true}}, {resizePolicy: [{resourceName: cpu, restartPolicy: NotRequired}]}]"""


def scale(run: Run, url: str) -> None:
    empty = {"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": "w"}}
    run.case(url, "GET", url)
    for body in yaml.safe_load(SCALES):
        run.case(f"put {url} {body}", "PUT", f"{url}?dryRun=All", empty | body)
        run.case(f"patch {url} {body}", "PATCH", f"{url}?dryRun=All", body, type=MERGE)


def pods(run: Run, url: str) -> None:
    for name in ("free", "gated", "bound", "none"):
        for what, version, bodies in [("binding", "v1", BINDINGS), ("eviction", "policy/v1", EVICTIONS)]:
            empty = {"apiVersion": version, "kind": what.title(), "metadata": {"name": name}}
            for body in yaml.safe_load(bodies):
                run.case(f"{what} {name} {body}", "POST", f"{url}/{name}/{what}?dryRun=All", empty | body)
    changes = [
        {"initContainers" if one["name"] == "s" else "containers": [one]} for one in yaml.safe_load(RESIZES)
    ]
    changes += [
        {"ephemeralContainers": [{"name": "e", "image": "i"} | one]} for one in yaml.safe_load(EPHEMERAL)
    ]
    for target in ("free/resize", "bound/resize", "bound/ephemeralcontainers", "bound/status", "bound"):
        for spec in changes:
            body = {"metadata": {"labels": {"a": "b"}}, "spec": spec}
            run.case(f"{target} {spec}", "PATCH", f"{url}/{target}?dryRun=All", body, type=STRATEGIC)


def main(run: Run) -> None:
    namespace = run.namespace("subresources")
    run.create(OBJECTS, namespace)
    core, apps = f"/api/v1/namespaces/{namespace}", f"/apis/apps/v1/namespaces/{namespace}"
    workloads = [f"{apps}/{plural}" for plural in ("deployments", "replicasets", "statefulsets")]
    for url in [*workloads, f"{core}/replicationcontrollers"]:
        scale(run, f"{url}/w/scale")
    pods(run, f"{core}/pods")
    for finalizers in ([], ["a"], ["a.io/a", "kubernetes"]):
        body = {"metadata": {"name": namespace, "labels": {"a": "b"}}, "spec": {"finalizers": finalizers}}
        run.case(f"finalize {finalizers}", "PUT", f"{core}/finalize?dryRun=All", body)
    of_pods = [
        f"pods/free/{one}" for one in "status binding eviction resize ephemeralcontainers scale".split()
    ]
    for path in [
        *of_pods,
        "finalize",
        "status",
        "serviceaccounts/default/token",
        "replicationcontrollers/w/scale",
    ]:
        for method in ("GET", "POST", "PUT", "PATCH", "DELETE"):
            type = MERGE if method == "PATCH" else "application/json"
            run.verdict(f"{method} {path}", method, f"{core}/{path}?dryRun=All", {}, type=type)
