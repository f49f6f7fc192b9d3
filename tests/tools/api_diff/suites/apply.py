"""Random sequences of applies, updates and patches by several managers. `--seed` chooses them."""

import random

import yaml

from ..client import APPLY, MERGE, Json, ok
from ..compare import compare
from ..run import Run
from .custom import CRDS, definition, expand

SEQUENCES, STEPS = 25, 8
SCHEMA = """type: object
properties:
  replicas: {type: integer, default: 1}
  atomic: {type: array, items: STR}
  set: {type: array, items: STR, X-list-type: set}
  whole: {type: object, additionalProperties: STR, X-map-type: atomic}
  free: {type: object, X-preserve-unknown-fields: true}
  map:
    type: array
    X-list-type: map
    X-list-map-keys: [name, port]
    items: {type: object, required: [name], properties: {name: STR, port: {type: integer, default: 1}, value: STR}}
"""
METADATA = """
- [{labels: {a: "1"}}, {labels: {a: "2", b: "2"}}, {labels: {}}, {labels: null}]
- [{annotations: {a: "1"}}, {annotations: {b: "1"}}]
- [{finalizers: [a.io/a]}, {finalizers: [a.io/b, a.io/a]}, {finalizers: []}]
"""
# Of each kind: what every apply has, then rows of alternatives; an apply takes one of about every second row.
KINDS = """
ConfigMap:
- {apiVersion: v1}
- [{data: {a: "1"}}, {data: {a: "2", b: "2"}}, {data: {}}, {data: {a: null}}]
Service:
- {apiVersion: v1, spec: {ports: [{name: a, port: 80}]}}
- [{spec: {ports: [{name: a, port: 80, targetPort: 1}, {name: b, port: 80, protocol: UDP}]}}, {spec: {ports: [{name: c, port: 81}]}}]
- [{spec: {selector: {a: b}}}, {spec: {selector: {c: d}}}]
- [{spec: {type: NodePort}}, {spec: {type: ClusterIP}}, {spec: {type: LoadBalancer}}]
- [{status: {loadBalancer: {}}}]
Deployment:
- {apiVersion: apps/v1, spec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: a, image: i}]}}}}
- [{spec: {replicas: 1}}, {spec: {replicas: 2}}, {spec: {replicas: null}}]
- [{spec: {strategy: {}}}, {spec: {strategy: {rollingUpdate: {maxSurge: 1}}}}, {spec: {strategy: {type: Recreate}}}]
- - {spec: {template: {spec: {containers: [{name: b, image: i}, {name: a, image: j, args: [p]}]}}}}
  - {spec: {template: {spec: {containers: [{name: a, image: i, env: [{name: A, value: a}], ports: [{containerPort: 1}]}]}}}}
  - {spec: {template: {spec: {containers: [{name: a, image: i, resources: {limits: {cpu: 1000m}}}, {name: c, image: i}]}}}}
- [{status: {replicas: 1}}, {status: {replicas: 2, conditions: [{type: A, status: "True"}]}}]
Applied:
- {apiVersion: example.com/v1}
- [{spec: {replicas: 1}}, {spec: {replicas: 2}}, {spec: {}}]
- [{spec: {atomic: [a]}}, {spec: {atomic: [b]}}, {spec: {atomic: []}}]
- [{spec: {set: [a]}}, {spec: {set: [b, a]}}, {spec: {set: []}}]
- [{spec: {whole: {a: b}}}, {spec: {whole: {c: d}}}]
- [{spec: {free: {a: {b: 1}}}}, {spec: {free: {a: [1], c: 2}}}, {spec: {free: {a: {c: 1}}}}]
- [{spec: {map: [{name: a}]}}, {spec: {map: [{name: b}, {name: a, port: 1, value: v}]}}, {spec: {map: [{name: a, port: 2}]}}]
"""


def merged(base: Json, more: Json) -> Json:
    if not (isinstance(base, dict) and isinstance(more, dict)):
        return more
    return base | {key: merged(base.get(key), value) for key, value in more.items()}


def step(dice: random.Random, kind: str, base: Json, rows: list[Json]) -> tuple[str, str, Json]:
    """What follows the object's path, the type of the patch, and its body."""
    manager, body = f"?fieldManager={dice.choice('abc')}", {}
    for row in rows:
        body = merged(body, dice.choice(row)) if dice.random() < 0.5 else body
    what = dice.choice(["apply", "apply", "force", "force", "merge", "status", "scale"])
    if what == "merge":
        return manager, MERGE, body
    if what == "scale" and kind in ("Deployment", "Applied"):
        scale = {"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": base["metadata"]}
        force = dice.choice(["", "&force=true"])
        return f"/scale{manager}{force}", APPLY, scale | {"spec": {"replicas": dice.randrange(1, 4)}}
    target = "/status" if what == "status" and kind != "ConfigMap" else ""
    return target + manager + "&force=true" * (what == "force"), APPLY, merged(base, body)


def main(run: Run) -> None:
    namespace = run.namespace("apply")
    scale = {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}
    run.both("POST", CRDS, definition("applied", expand(SCHEMA), subresources={"status": {}, "scale": scale}))
    custom = "/apis/example.com/v1/applied"
    run.served(custom)
    of_metadata = [[{"metadata": one} for one in row] for row in yaml.safe_load(METADATA)]
    for kind, (common, *rows) in yaml.safe_load(KINDS).items():
        for index in range(SEQUENCES):
            dice, sent = random.Random(f"{run.options.seed} {kind} {index}"), []
            base = common | {"kind": kind, "metadata": {"name": f"s{index}"}}
            url = f"{custom}/s{index}" if kind == "Applied" else run.path(base, namespace, named=True)
            for _ in range(STEPS):
                rest, type, body = step(dice, kind, base, rows + of_metadata)
                sent.append([rest, type, body])
                answers = [side("PATCH", url + rest, body, type=type) for side in run.sides]
                if rest.startswith("/scale") and all(map(ok, answers)):
                    answers = run.both("GET", url)
                found = compare(*run.judge(f"{kind} {index} step {len(sent)} {rest}", *answers, request=sent))
                # What follows a different object would only repeat the difference.
                if found and any(map(ok, answers)):
                    break
