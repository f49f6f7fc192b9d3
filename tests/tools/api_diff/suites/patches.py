"""Each type of patch, well and badly formed, on a built-in and on a custom object. All dry runs."""

import json

import yaml

from ..client import JSON_PATCH, MERGE, STRATEGIC
from ..run import Run
from .custom import CRDS, definition

DEPLOYMENT = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: d, labels: {a: b, x/y: z}, finalizers: [a.io/a, a.io/b]}
spec:
  selector: {matchLabels: {a: b}}
  template:
    metadata: {labels: {a: b}}
    spec:
      volumes: [{name: v, emptyDir: {}}]
      tolerations: [{key: a, operator: Exists}]
      containers:
      - {name: a, image: i, args: [p, q], env: [{name: A, value: a}, {name: B}], ports: [{containerPort: 53}]}
      - {name: b, image: i}
      - {name: c, image: i}
"""
# Sent as merge patches and as strategic ones. A line that begins with `pod` is the template's spec.
MERGING = """
{}
[]
null
1
{metadata: null}
{metadata: {labels: null}}
{metadata: {labels: {a: null, c: d}}}
{metadata: {labels: {a: 1}}}
{metadata: {labels: []}}
{metadata: {labels: {$patch: replace, c: d}}}
{metadata: {labels: {$patch: delete}}}
{metadata: {labels: {$patch: merge, c: d}}}
{metadata: {labels: {$patch: other}}}
{metadata: {name: other}}
{metadata: {name: null}}
{metadata: {namespace: other}}
{metadata: {uid: other}}
{metadata: {resourceVersion: "1"}}
{metadata: {resourceVersion: x}}
{metadata: {resourceVersion: null}}
{metadata: {generation: 9}}
{metadata: {creationTimestamp: "2020-01-01T00:00:00Z"}}
{metadata: {deletionTimestamp: "2020-01-01T00:00:00Z"}}
{metadata: {deletionGracePeriodSeconds: 1}}
{metadata: {managedFields: []}}
{metadata: {managedFields: [{}]}}
{metadata: {managedFields: null}}
{metadata: {finalizers: [a.io/c]}}
{metadata: {finalizers: []}}
{metadata: {finalizers: [a.io/b, a.io/b]}}
{metadata: {$deleteFromPrimitiveList/finalizers: [a.io/a]}}
{metadata: {$setElementOrder/finalizers: [a.io/b, a.io/a]}}
{metadata: {$setElementOrder/finalizers: [a.io/b], finalizers: [a.io/c]}}
{kind: Pod}
{kind: null}
{apiVersion: v9}
{unknown: 1}
{status: {replicas: 5}}
{spec: null}
{spec: {unknown: {a: null}}}
{spec: {replicas: null}}
{spec: {replicas: "2"}}
{spec: {replicas: 2.0}}
{spec: {replicas: 2.5}}
{spec: {Replicas: 2}}
{spec: {strategy: {type: Recreate}}}
{spec: {strategy: {$retainKeys: [type], type: Recreate}}}
{spec: {strategy: {$retainKeys: [], type: Recreate}}}
{spec: {strategy: {$retainKeys: type}}}
{spec: {selector: {matchLabels: {c: d}}}}
pod {containers: []}
pod {containers: {}}
pod {containers: [null]}
pod {containers: [a]}
pod {containers: [{image: j}]}
pod {containers: [{name: b, image: j}]}
pod {containers: [{name: z, image: j}]}
pod {containers: [{name: c}, {name: a}]}
pod {containers: [{name: c}, {name: z, image: j}, {name: a}]}
pod {containers: [{name: b, image: j}, {name: b, image: k}]}
pod {containers: [{name: b, $patch: delete}]}
pod {containers: [{name: z, $patch: delete}]}
pod {containers: [{$patch: delete}]}
pod {containers: [{$patch: replace}, {name: z, image: j}]}
pod {containers: [{$patch: merge}]}
pod {containers: [{name: a, image: j, $patch: replace}]}
pod {containers: [{name: z, image: j, env: [{name: A, $patch: delete}], resources: {limits: null}}]}
pod {containers: [{name: a, args: [r], env: [{name: A, value: null}, {name: C}]}]}
pod {containers: [{name: a, ports: [{containerPort: 53, protocol: UDP}]}]}
pod {containers: [{name: a, $deleteFromPrimitiveList/args: [p]}]}
pod {$setElementOrder/containers: [{name: c}, {name: b}, {name: a}]}
pod {$setElementOrder/containers: [{name: c}, {name: a}]}
pod {$setElementOrder/containers: [{name: a}, {name: z}], containers: [{name: z, image: j}]}
pod {$setElementOrder/containers: [{name: a}, {name: b}], containers: [{name: b}, {name: a}]}
pod {$setElementOrder/containers: []}
pod {tolerations: [{key: b, operator: Exists}]}
pod {volumes: [{name: v, secret: {secretName: s}}]}
pod {volumes: [{name: v, $retainKeys: [name, secret], secret: {secretName: s}}]}
pod {initContainers: [{name: a, $patch: delete}]}
pod {securityContext: {$patch: replace, runAsUser: 1}}
"""
OPERATIONS = """
[]
{}
null
[{}]
[1]
[{op: other, path: /spec}]
[{op: add, path: /metadata/labels/c, value: d}]
[{op: add, path: /metadata/labels/c}]
[{op: add, path: /metadata/labels/c, value: null}]
[{op: add, path: /metadata/annotations/c, value: d}]
[{op: add, path: metadata/labels/c, value: d}]
[{op: add, value: d}]
[{op: add, path: /metadata/finalizers/-, value: a.io/c}]
[{op: add, path: /metadata/finalizers/0, value: a.io/c}]
[{op: add, path: /metadata/finalizers/2, value: a.io/c}]
[{op: add, path: /metadata/finalizers/3, value: a.io/c}]
[{op: add, path: /metadata/finalizers/-1, value: a.io/c}]
[{op: add, path: /metadata/finalizers/01, value: a.io/c}]
[{op: add, path: /metadata/finalizers/x, value: a.io/c}]
[{op: add, path: /metadata/name/x, value: a}]
[{op: add, path: /unknown, value: 1}]
[{op: remove, path: /metadata/labels/x~1y}]
[{op: remove, path: /metadata/labels/none}]
[{op: remove, path: /metadata/finalizers/-1}]
[{op: remove, path: /metadata/finalizers/-}]
[{op: remove, path: /metadata/finalizers/2}]
[{op: remove, path: /metadata}]
[{op: remove, path: ""}]
[{op: replace, path: /metadata/labels/a, value: c}]
[{op: replace, path: /metadata/labels/none, value: c}]
[{op: replace, path: /metadata/labels, value: 1}]
[{op: replace, path: /metadata/finalizers/5, value: c}]
[{op: replace, path: /metadata/resourceVersion, value: "1"}]
[{op: replace, path: "", value: {}}]
[{op: move, from: /metadata/labels/a, path: /metadata/labels/c}]
[{op: move, from: /metadata/labels/none, path: /metadata/labels/c}]
[{op: move, from: /metadata/labels, path: /metadata/labels/c}]
[{op: move, path: /metadata/labels/c}]
[{op: copy, from: /metadata/labels, path: /metadata/annotations}]
[{op: copy, from: /metadata/none, path: /metadata/annotations}]
[{op: test, path: /metadata/labels/a, value: b}]
[{op: test, path: /metadata/labels/a, value: c}]
[{op: test, path: /metadata/labels/none, value: null}]
[{op: test, path: /metadata/none/none, value: null}]
[{op: test, path: /metadata/generation, value: 1.0}]
[{op: test, path: /metadata/labels/a}]
"""
MALFORMED = ["", "{", "a: b", "{} {}", '{"spec":{"replicas":2,"replicas":3}}', '{"unknown":1}']


def main(run: Run) -> None:
    namespace, item = run.namespace("patches"), yaml.safe_load(DEPLOYMENT)
    run.both("POST", run.path(item, namespace), item)
    run.both(
        "POST", CRDS, definition("patched", {"type": "object", "x-kubernetes-preserve-unknown-fields": True})
    )
    custom = "/apis/example.com/v1/patched"
    run.served(custom)
    run.both("POST", custom, item | {"apiVersion": "example.com/v1", "kind": "Patched"})
    for what, url in {"built-in": run.path(item, namespace, named=True), "custom": f"{custom}/d"}.items():

        def send(name: str, type: str, body: str, query: str = "") -> None:
            run.case(
                f"{what} {type[12:]} {name}{query}", "PATCH", f"{url}?dryRun=All{query}", body, type=type
            )

        for line in MERGING.strip().splitlines():
            patch = yaml.safe_load(line.removeprefix("pod "))
            body = {"spec": {"template": {"spec": patch}}} if line.startswith("pod ") else patch
            for type in (MERGE, STRATEGIC) if what == "built-in" else (MERGE,):
                send(line, type, json.dumps(body))
        for line in OPERATIONS.strip().splitlines():
            send(line, JSON_PATCH, json.dumps(yaml.safe_load(line)))
        for type in (MERGE, STRATEGIC, JSON_PATCH, "application/json"):
            for text in MALFORMED:
                for query in ("", "&fieldValidation=Strict", "&force=true"):
                    send(repr(text), type, text, query)
