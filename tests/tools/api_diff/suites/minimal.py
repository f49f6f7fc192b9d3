"""Small inputs, written by hand, for differences that the generated suites show only at length or not at all."""

import time
from collections.abc import Callable

import yaml

from ..client import APPLY, JSON_PATCH, MERGE, Json
from ..run import Run
from .custom import CRDS, definition, expand

NS = "minimal"
LATERS = "/apis/example.com/v1/laters"
BOX = "containers: [{name: c, image: i}]"
TEMPLATE = "selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {%s}}"


def pod_with(spec: str, meta: str = "") -> str:
    return "{apiVersion: v1, kind: Pod, metadata: {name: x%s}, spec: {%s}}" % (meta, spec)


def object_of(gv: str, kind: str, rest: str, name: str = "x") -> str:
    return "{apiVersion: %s, kind: %s, metadata: {name: %s}, %s}" % (gv, kind, name, rest)


# name, object, the part of the answer to look at
CREATED = [
    ("empty projected source", pod_with(BOX + ", volumes: [{name: v, projected: {sources: [{}]}}]"), ""),
    (
        "unqualified finalizer",
        "{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: x, finalizers: [cleanup]}}",
        "",
    ),
    ("name of a budget", object_of("policy/v1", "PodDisruptionBudget", "spec: {}", "My_App"), ""),
    (
        "preferred affinity value",
        pod_with(
            BOX
            + ", affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, preference: {matchExpressions: [{key: a, operator: In, values: ['a b']}]}}]}}"
        ),
        "",
    ),
    (
        "address in an Ingress's tls",
        object_of(
            "networking.k8s.io/v1",
            "Ingress",
            "spec: {tls: [{hosts: [1.2.3.4]}], defaultBackend: {service: {name: s, port: {number: 1}}}}",
        ),
        "",
    ),
    (
        "pod-level limits and huge pages",
        pod_with(
            "resources: {limits: {memory: 2Gi}}, containers: [{name: c, image: i, resources: {limits: {memory: 1Gi, hugepages-2Mi: 4Mi}}}]"
        ),
        "",
    ),
    (
        "unknown time zone",
        object_of(
            "batch/v1",
            "CronJob",
            "spec: {schedule: '* * * * *', timeZone: europe/berlin, jobTemplate: {spec: {template: {spec: {restartPolicy: Never, %s}}}}}"
            % BOX,
        ),
        "",
    ),
    (
        "dual stack required",
        object_of("v1", "Service", "spec: {ipFamilyPolicy: RequireDualStack, ports: [{port: 1}]}"),
        "",
    ),
    ("podCIDR that is none", object_of("v1", "Node", "spec: {podCIDR: nonsense}"), ""),
    ("podCIDR alone", object_of("v1", "Node", "spec: {podCIDR: 10.1.0.0/24}"), "spec"),
    ("podCIDRs alone", object_of("v1", "Node", "spec: {podCIDRs: [10.1.0.0/24]}"), "spec"),
    (
        "name of a referenced secret",
        pod_with("containers: [{name: c, image: i, envFrom: [{secretRef: {name: My_Secret}}]}]"),
        "",
    ),
    (
        "part of a huge page",
        pod_with("containers: [{name: c, image: i, resources: {limits: {memory: 1Gi, hugepages-2Mi: 1Mi}}}]"),
        "",
    ),
    (
        "AppArmor annotation with a typing error",
        pod_with(BOX, ", annotations: {container.apparmor.security.beta.kubernetes.io/c: localhost-p}"),
        "",
    ),
    (
        "AppArmor annotation",
        pod_with(BOX, ", annotations: {container.apparmor.security.beta.kubernetes.io/c: runtime/default}"),
        "spec.containers.0.securityContext",
    ),
    ("Linux fields in a Windows pod", pod_with(BOX + ", os: {name: windows}, hostPID: true"), ""),
    (
        "exception outside of its block",
        object_of(
            "networking.k8s.io/v1",
            "NetworkPolicy",
            "spec: {ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8, except: ['fd00::/64']}}]}]}",
        ),
        "",
    ),
    (
        "parameters of an IngressClass",
        object_of(
            "networking.k8s.io/v1", "IngressClass", "spec: {controller: a.b/c, parameters: {scope: nonsense}}"
        ),
        "",
    ),
    (
        "resource backend",
        object_of("networking.k8s.io/v1", "Ingress", "spec: {defaultBackend: {resource: {}}}"),
        "",
    ),
    (
        "indexed Job with a dot",
        object_of(
            "batch/v1",
            "Job",
            "spec: {completionMode: Indexed, completions: 1, template: {spec: {restartPolicy: Never, %s}}}"
            % BOX,
            "a.b",
        ),
        "",
    ),
    (
        "named ephemeral claim",
        pod_with(
            BOX
            + ", volumes: [{name: v, ephemeral: {volumeClaimTemplate: {metadata: {name: c}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1}}}}}}]"
        ),
        "",
    ),
    (
        "matchLabelKeys",
        pod_with(
            BOX
            + ", topologySpreadConstraints: [{maxSkew: 1, topologyKey: z, whenUnsatisfiable: DoNotSchedule, labelSelector: {}, matchLabelKeys: [k]}]",
            ", labels: {k: v}",
        ),
        "spec.topologySpreadConstraints.0.labelSelector",
    ),
    (
        "quantity beyond 2^63",
        pod_with("containers: [{name: c, image: i, resources: {limits: {memory: 100Ei}}}]"),
        "spec.containers.0.resources.limits",
    ),
    ("gated pod", pod_with(BOX + ", schedulingGates: [{name: g}]"), "status.conditions.0.lastTransitionTime"),
    (
        "field of a gate that is off",
        pod_with("containers: [{name: c, image: i, lifecycle: {stopSignal: nonsense}}]"),
        "spec.containers.0.lifecycle",
    ),
    ("null in a Secret", object_of("v1", "Secret", "data: {a: null}"), "data"),
]


def part(path: str) -> Callable[[Json], Json]:
    def pick(o: Json) -> Json:
        for k in path.split(".") if path else []:
            o = o[int(k)] if isinstance(o, list) else o.get(k) if isinstance(o, dict) else None
        return {"part": o} if path else ""

    return pick


def stored(run: Run, text: str) -> str:
    o = yaml.safe_load(text)
    run.both("POST", run.path(o, NS), o)
    return run.path(o, NS, True)


def apply(run: Run, name: str, path: str, manager: str, text: str, view: Json = "", force: str = "") -> None:
    run.case(
        name,
        "PATCH",
        f"{path}?fieldManager={manager}{force}",
        text,
        type=APPLY,
        view=view if callable(view) else part(view),
    )


def creation(run: Run) -> None:
    for name, text, path in CREATED:
        run.case(
            name,
            "POST",
            run.path(yaml.safe_load(text), NS) + "?dryRun=All",
            yaml.safe_load(text),
            view=part(path),
        )


def deletion(run: Run) -> None:
    job = stored(
        run, object_of("batch/v1", "Job", "spec: {template: {spec: {restartPolicy: Never, %s}}}" % BOX)
    )
    run.case("delete a Job", "DELETE", job, view=lambda o: [o["kind"], o["metadata"].get("finalizers")])
    run.case(
        "delete a StorageClass",
        "DELETE",
        stored(run, object_of("storage.k8s.io/v1", "StorageClass", "provisioner: a.b/c")),
        view=part("kind"),
    )


def empty_structures(run: Run) -> None:
    """{} is not the same as nothing."""
    pdb = stored(run, object_of("policy/v1", "PodDisruptionBudget", "spec: {minAvailable: 1}"))
    run.case(
        "budget gets selector {}",
        "PATCH",
        pdb,
        {"spec": {"selector": {}}},
        type=MERGE,
        view=lambda o: [o["metadata"]["generation"], o["spec"]],
    )
    policy = stored(
        run,
        object_of(
            "networking.k8s.io/v1",
            "NetworkPolicy",
            "spec: {ingress: [{from: [{podSelector: {}, namespaceSelector: {}}]}]}",
        ),
    )
    run.case(
        "policy loses namespaceSelector {}",
        "PATCH",
        policy,
        {"spec": {"ingress": [{"from": [{"podSelector": {}}]}]}},
        type=MERGE,
        view=lambda o: o["metadata"]["generation"],
    )
    run.case("as stored", "GET", policy, view=part("spec"))
    pod = stored(
        run,
        pod_with(
            BOX
            + ", affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: z, labelSelector: {}}]}}"
        ),
    )
    run.case(
        "pod loses labelSelector {}",
        "PATCH",
        pod,
        [
            {
                "op": "remove",
                "path": "/spec/affinity/podAntiAffinity/requiredDuringSchedulingIgnoredDuringExecution/0/labelSelector",
            }
        ],
        type=JSON_PATCH,
        view=part(""),
    )


def pod_addresses(run: Run) -> None:
    pod = stored(run, pod_with(BOX).replace("name: x", "name: addressed"))
    run.case(
        "pod's status gets a false address",
        "PATCH",
        pod + "/status",
        {"status": {"podIP": "nonsense", "hostIP": "nonsense"}},
        type=MERGE,
        view=part(""),
    )
    run.case(
        "pod's status gets podIPs alone",
        "PATCH",
        pod + "/status",
        {"status": {"podIP": None, "hostIP": None, "podIPs": [{"ip": "1.2.3.4"}]}},
        type=MERGE,
        view=part("status.podIP"),
    )


def added_subresource(run: Run) -> None:
    free = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    crd = definition("laters", free)
    crd["spec"]["versions"][0]["subresources"] = {}
    run.both("POST", CRDS, crd)
    time.sleep(2)
    run.both("POST", LATERS, {"apiVersion": "example.com/v1", "kind": "Laters", "metadata": {"name": "x"}})
    run.case(
        "definition gets status: {}",
        "PATCH",
        CRDS + "/laters.example.com",
        [{"op": "add", "path": "/spec/versions/0/subresources/status", "value": {}}],
        type=JSON_PATCH,
        view=part("metadata.generation"),
    )
    time.sleep(3)
    run.case("its status is served", "GET", LATERS + "/x/status", view=part(""))


def services(run: Run) -> None:
    head = "{apiVersion: v1, kind: Service, metadata: {name: x}, spec: {type: %s, ports: [%s]}}"
    service = run.path(yaml.safe_load(head % ("x", "")), NS, True)
    apply(
        run,
        "NodePort with two ports",
        service,
        "m",
        head % ("NodePort", "{name: a, port: 1}, {name: b, port: 2}"),
    )
    apply(run, "ClusterIP with one of them", service, "m", head % ("ClusterIP", "{name: a, port: 1}"))
    balancer = stored(run, object_of("v1", "Service", "spec: {type: LoadBalancer, ports: [{port: 1}]}", "lb"))
    run.case(
        "allocateLoadBalancerNodePorts off",
        "PATCH",
        balancer,
        {"spec": {"allocateLoadBalancerNodePorts": False}},
        type=MERGE,
        view=part("spec.ports"),
    )


def updates(run: Run) -> None:
    volume = stored(
        run,
        object_of(
            "v1",
            "PersistentVolume",
            "spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1}, local: {path: /a}, nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: h, operator: In, values: [a]}]}]}}}",
        ),
    )
    run.case(
        "volume moves to another node",
        "PATCH",
        volume,
        [
            {
                "op": "replace",
                "path": "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0",
                "value": "b",
            }
        ],
        type=JSON_PATCH,
        view=part(""),
    )
    runtime = stored(run, object_of("node.k8s.io/v1", "RuntimeClass", "handler: h"))
    run.case(
        "negative overhead by an update",
        "PATCH",
        runtime,
        {"overhead": {"podFixed": {"cpu": "-1"}}},
        type=MERGE,
        view=part(""),
    )
    run.case(
        "status of a Job",
        "PATCH",
        stored(
            run,
            object_of("batch/v1", "Job", "spec: {template: {spec: {restartPolicy: Never, %s}}}" % BOX, "j"),
        )
        + "/status",
        {"status": {"succeeded": -1}},
        type=MERGE,
        view=part(""),
    )


def definitions(run: Run) -> None:
    for name, text in [
        (
            "junctor names an unknown field",
            "{type: object, properties: {a: STR}, oneOf: [{required: [a]}, {properties: {b: {minLength: 1}}}]}",
        ),
        ("quoted pattern", r"{type: string, pattern: '\Qa.b\E'}"),
        (
            "default against its rule",
            "{type: object, properties: {a: {type: string, default: b, X-validations: [{rule: \"self == 'a'\"}]}}}",
        ),
    ]:
        run.case(name, "POST", CRDS + "?dryRun=All", definition("minimals", expand(text)), view=part(""))


def field_owners(run: Run) -> None:
    text = object_of("apps/v1", "Deployment", "spec: {%s}" % (TEMPLATE % BOX))
    one = run.path(yaml.safe_load(text), NS, True)

    def owners(o: Json) -> Json:
        return sorted(
            f"{m['manager']} {m.get('subresource', '')}" for m in o["metadata"].get("managedFields", [])
        )

    apply(run, "deployment without replicas", one, "m", text)
    run.both("PATCH", one + "/scale?fieldManager=hpa", {"spec": {"replicas": 2}}, type=MERGE)
    run.case("owners after scale", "GET", one, view=owners)
    run.case(
        "managedFields: []",
        "PATCH",
        one + "?dryRun=All",
        {"metadata": {"managedFields": []}},
        type=MERGE,
        view=owners,
    )
    apply(run, "container without a name", one, "m", text.replace("name: c, ", ""))

    def custom(spec: Json) -> str:
        return "{apiVersion: example.com/v1, kind: Laters, metadata: {name: z}, spec: %s}" % spec

    apply(run, "m owns a: 1", LATERS + "/z", "m", custom("{a: 1}"))
    apply(run, "n applies a: {b: 1}", LATERS + "/z", "n", custom("{a: {b: 1}}"), "spec")
    apply(run, "m owns c: {b: 1}", LATERS + "/z", "m", custom("{c: {b: 1}}"), "spec.c")
    apply(run, "n applies c: 1", LATERS + "/z", "n", custom("{c: 1}"), "spec.c")


def options(run: Run) -> None:
    run.case(
        "empty dryRun",
        "POST",
        f"/api/v1/namespaces/{NS}/configmaps?dryRun=",
        {"metadata": {"name": "x"}},
        view=part(""),
    )
    run.case("was it stored", "GET", f"/api/v1/namespaces/{NS}/configmaps/x", view=part(""))
    run.case(
        "volumes by namespace",
        "GET",
        "/api/v1/persistentvolumes?fieldSelector=metadata.namespace!%3Dkube-system",
        view=part(""),
    )


def has_on_null(run: Run) -> None:
    base = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolic"
    rules = [
        {
            "apiGroups": [""],
            "apiVersions": ["v1"],
            "operations": ["CREATE", "UPDATE"],
            "resources": ["configmaps"],
            "resourceNames": ["once"],
        }
    ]
    run.both(
        "POST",
        base + "ies",
        {
            "metadata": {"name": "once"},
            "spec": {
                "matchConstraints": {"resourceRules": rules},
                "validations": [{"expression": "!has(oldObject.data) || oldObject.data == object.data"}],
            },
        },
    )
    run.both(
        "POST",
        base + "ybindings",
        {"metadata": {"name": "once"}, "spec": {"policyName": "once", "validationActions": ["Deny"]}},
    )
    time.sleep(5)
    run.case(
        "has() on a null oldObject",
        "POST",
        f"/api/v1/namespaces/{NS}/configmaps?dryRun=All",
        {"metadata": {"name": "once"}, "data": {"a": "b"}},
        view=part(""),
    )
    run.both("DELETE", base + "ybindings/once")


def main(run: Run) -> None:
    run.namespace(NS)
    for some in (
        creation,
        deletion,
        empty_structures,
        pod_addresses,
        added_subresource,
        services,
        updates,
        definitions,
        field_owners,
        options,
        has_on_null,
    ):
        some(run)
