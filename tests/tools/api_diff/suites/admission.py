"""PodSecurity, LimitRange, ResourceQuota and the other built-in admission plugins."""

import itertools
import time

import yaml

from ..client import MERGE, STRATEGIC, Json
from ..run import Run


def merged(a: Json, b: Json) -> Json:
    return (
        {**a, **{k: merged(a.get(k), v) for k, v in b.items()}}
        if isinstance(a, dict) and isinstance(b, dict)
        else b
    )


SAFE = yaml.safe_load(
    "{securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}, automountServiceAccountToken: false}"
)
BOX = yaml.safe_load(
    "{name: c, image: i, securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}}"
)
CONTEXTS = [
    "runAsUser: 0",
    "runAsNonRoot: false",
    "runAsNonRoot: null",
    "runAsGroup: 0",
    "seccompProfile: {type: Unconfined}",
    "seccompProfile: null",
    "seccompProfile: {type: Localhost, localhostProfile: p}",
    "appArmorProfile: {type: Unconfined}",
    "seLinuxOptions: {type: spc_t}",
    "seLinuxOptions: {type: container_engine_t}",
    "seLinuxOptions: {user: u}",
    "seLinuxOptions: {role: r}",
    "windowsOptions: {hostProcess: true}",
]
BOXES = [
    "securityContext: {%s}" % c
    for c in CONTEXTS
    + [
        "privileged: true, allowPrivilegeEscalation: true",
        "allowPrivilegeEscalation: null",
        "procMount: Unmasked",
        "capabilities: {drop: [all]}",
        "capabilities: null",
    ]
    + [
        "capabilities: {add: [%s]}" % c
        for c in "NET_BIND_SERVICE CHOWN NET_RAW SYS_ADMIN CAP_CHOWN chown ALL".split()
    ]
] + [
    "ports: [{containerPort: 1, hostPort: 1}]",
    "livenessProbe: {httpGet: {port: 1, host: h}}",
    "readinessProbe: {tcpSocket: {port: 1, host: h}}",
    "startupProbe: {tcpSocket: {port: 1, host: h}}",
    "lifecycle: {preStop: {httpGet: {port: 1, host: h}}}",
    "lifecycle: {postStart: {tcpSocket: {port: 1, host: h}}}",
]
SPECS = (
    [
        "securityContext: {%s}" % c
        for c in CONTEXTS
        + [
            "sysctls: [{name: %s, value: '1'}]" % s
            for s in "kernel.msgmax kernel.shm_rmid_forced net/ipv4/tcp_syncookies net.ipv4.ip_local_reserved_ports net.ipv4.tcp_keepalive_time net.ipv4.tcp_rmem net.core.somaxconn".split()
        ]
    ]
    + [
        "hostNetwork: true",
        "hostPID: true",
        "hostIPC: true",
        "os: {name: windows}",
        "shareProcessNamespace: true",
    ]
    + [
        "volumes: [{name: v, %s}]" % v
        for v in [
            "hostPath: {path: /}",
            "nfs: {server: s, path: /}",
            "csi: {driver: d}",
            "gitRepo: {repository: r}",
            "emptyDir: {}",
            "flexVolume: {driver: d}",
        ]
    ]
)
ANNOTATIONS = [
    {"container.apparmor.security.beta.kubernetes.io/c": v} for v in ("unconfined", "localhost/p", "")
] + [
    {k: "unconfined"}
    for k in ("seccomp.security.alpha.kubernetes.io/pod", "container.seccomp.security.alpha.kubernetes.io/c")
]


LABEL = "pod-security.kubernetes.io/"


def pod(spec: Json, name: str = "p", **meta: Json) -> Json:
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, **meta}, "spec": spec}


PLAIN = {"automountServiceAccountToken": False, "containers": [{"name": "c", "image": "i"}]}


def sized(r: str, **spec: Json) -> Json:
    return pod({**PLAIN, "containers": [{"name": "c", "image": "i", "resources": yaml.safe_load(r)}], **spec})


SIZES = [
    "{}",
    "{limits: {cpu: 1, memory: 1Gi}}",
    "{limits: {cpu: 3, memory: 1Gi}}",
    "{requests: {cpu: 50m, memory: 1Mi}}",
    "{requests: {cpu: 1500m}}",
    "{requests: {cpu: 100m}, limits: {cpu: 1}}",
    "{limits: {cpu: 0, memory: 0}}",
    "{limits: {cpu: 2001m}}",
    "{limits: {cpu: 1, memory: 100Ei}}",
    "{limits: {cpu: 1, memory: 1Gi, example.com/g: 2, ephemeral-storage: 2Gi, hugepages-2Mi: 4Mi}}",
]


def init(cpu: str, **c: Json) -> Json:
    return {"name": f"i{len(c)}", "image": "i", "resources": {"limits": {"cpu": cpu, "memory": "1Mi"}}, **c}


EXTRAS = [
    {},
    {"initContainers": [init("1900m")]},
    {"initContainers": [init("1500m", restartPolicy="Always")]},
    {"initContainers": [init("900m", restartPolicy="Always"), init("1500m")]},
    {"resources": {"limits": {"cpu": "3", "memory": "2Gi"}}},
    {"activeDeadlineSeconds": 5},
    {"priorityClassName": "high"},
    {"runtimeClassName": "heavy"},
    {
        "affinity": {
            "podAffinity": {
                "requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "z", "namespaces": ["x"]}]
            }
        }
    },
]


def claim(size: str, **spec: Json) -> Json:
    return {
        "metadata": {"name": "c"},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": "gold",
            "resources": {"requests": {"storage": size}},
            **spec,
        },
    }


def attempts(run: Run, ns: str, what: str) -> None:
    api = f"/api/v1/namespaces/{ns}"
    time.sleep(0.5)
    for r, extra in itertools.product(SIZES, EXTRAS):
        run.case(
            f"{what}: pod {r} {extra}",
            "POST",
            api + "/pods?dryRun=All",
            sized(r, **extra),
            view=lambda p: [p["metadata"].get("annotations"), p["spec"], p["status"].get("qosClass")],
        )
    for size in ("1Mi", "1Gi", "3Gi"):
        run.verdict(f"{what}: claim {size}", "POST", api + "/persistentvolumeclaims?dryRun=All", claim(size))
    for spec in [
        {},
        {"type": "NodePort"},
        {"type": "LoadBalancer"},
        {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": False},
    ]:
        run.verdict(
            f"{what}: service {spec}",
            "POST",
            api + "/services?dryRun=All",
            {
                "metadata": {"name": "s"},
                "spec": {"ports": [{"name": "a", "port": 1}, {"name": "b", "port": 2}], **spec},
            },
        )
    for r in ("configmaps", "secrets", "serviceaccounts"):
        run.verdict(f"{what}: {r}", "POST", f"{api}/{r}?dryRun=All", {"metadata": {"name": "s"}})
    run.verdict(
        f"{what}: resize",
        "PATCH",
        api + "/pods/old/resize?dryRun=All",
        {
            "spec": {
                "containers": [{"name": "c", "resources": {"limits": {"cpu": "9"}, "requests": {"cpu": "9"}}}]
            }
        },
        type=STRATEGIC,
    )
    run.verdict(
        f"{what}: deadline",
        "PATCH",
        api + "/pods/old?dryRun=All",
        {"spec": {"activeDeadlineSeconds": 5}},
        type=MERGE,
    )
    run.verdict(
        f"{what}: service type",
        "PATCH",
        api + "/services/old?dryRun=All",
        {"spec": {"type": "LoadBalancer"}},
        type=MERGE,
    )


def prepared(run: Run, name: str) -> str:
    ns = run.namespace(name)
    old = sized(SIZES[1])
    old["metadata"]["name"] = "old"
    run.both("POST", f"/api/v1/namespaces/{ns}/pods", old)
    run.both(
        "POST",
        f"/api/v1/namespaces/{ns}/services",
        {"metadata": {"name": "old"}, "spec": {"ports": [{"port": 1}]}},
    )
    return ns


def pod_security(run: Run) -> None:
    safe = {**SAFE, "containers": [BOX]}
    for level, version in itertools.product(["baseline", "restricted"], ["v1.34", "v1.18", "v1.24", "v1.30"]):
        ns = run.namespace(
            f"{level}-{version[3:]}", {LABEL + "enforce": level, LABEL + "enforce-version": version}
        )
        pods = f"/api/v1/namespaces/{ns}/pods"
        time.sleep(0.3)
        run.both("POST", pods, pod(safe, "old"))
        for text in BOXES:
            box = merged(BOX, yaml.safe_load("{%s}" % text))
            run.verdict(
                f"{ns} container {text}", "POST", pods + "?dryRun=All", pod({**safe, "containers": [box]})
            )
            run.verdict(
                f"{ns} in a user namespace {text}",
                "POST",
                pods + "?dryRun=All",
                pod({**safe, "hostUsers": False, "containers": [box]}),
            )
            run.verdict(
                f"{ns} sidecar {text}",
                "POST",
                pods + "?dryRun=All",
                pod({**safe, "initContainers": [{**box, "name": "i", "restartPolicy": "Always"}]}),
            )
            run.verdict(
                f"{ns} ephemeral {text}",
                "PATCH",
                pods + "/old/ephemeralcontainers?dryRun=All",
                {"spec": {"ephemeralContainers": [{**box, "name": "e"}]}},
                type=MERGE,
            )
        for text in SPECS:
            run.verdict(
                f"{ns} pod {text}",
                "POST",
                pods + "?dryRun=All",
                pod(merged(safe, yaml.safe_load("{%s}" % text))),
            )
        for a in ANNOTATIONS:
            run.verdict(f"{ns} annotation {a}", "POST", pods + "?dryRun=All", pod(safe, annotations=a))
            run.verdict(
                f"{ns} annotation later {a}",
                "PATCH",
                pods + "/old?dryRun=All",
                {"metadata": {"annotations": a}},
                type=MERGE,
            )


def tightened_namespace(run: Run) -> None:
    ns = run.namespace("tightened")
    api = f"/api/v1/namespaces/{ns}"
    run.both("POST", api + "/pods", pod({**PLAIN, "hostPID": True}))
    time.sleep(1)
    for labels in [
        {"enforce": "x"},
        {"other": "x"},
        {"enforce-version": "1.30"},
        {"enforce": "baseline"},
        {"warn": "restricted"},
    ]:
        run.verdict(
            f"namespace gets {labels}",
            "PATCH",
            api,
            {"metadata": {"labels": {LABEL + k: v for k, v in labels.items()}}},
            type=MERGE,
        )
    time.sleep(1)
    for change in [
        {"metadata": {"labels": {"a": "b"}}},
        {"spec": {"containers": [{"name": "c", "image": "j"}]}},
        {"spec": {"activeDeadlineSeconds": 5}},
    ]:
        run.verdict(f"old pod gets {change}", "PATCH", api + "/pods/p?dryRun=All", change, type=STRATEGIC)
    run.verdict(
        "warning for a template",
        "POST",
        api + "/podtemplates?dryRun=All",
        {"metadata": {"name": "t"}, "template": {"spec": PLAIN}},
    )


def limits_and_quotas(run: Run) -> None:
    run.create(
        "{apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: high}, value: 9, preemptionPolicy: Never}\n---\n{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: heavy}, handler: h, overhead: {podFixed: {cpu: 1500m}}, scheduling: {nodeSelector: {a: b}, tolerations: [{key: k, operator: Exists}]}}"
    )
    for i, limits in enumerate(
        [
            "{type: Container, max: {cpu: 2, memory: 2Gi}, min: {cpu: 100m}}",
            "{type: Container, default: {cpu: 1}, defaultRequest: {cpu: 500m}, maxLimitRequestRatio: {cpu: 2}}",
            "{type: Pod, max: {cpu: 2}, min: {memory: 2Mi}}, {type: PersistentVolumeClaim, max: {storage: 2Gi}, min: {storage: 2Mi}}",
        ]
    ):
        ns = prepared(run, f"limits{i}")
        run.create(
            "{apiVersion: v1, kind: LimitRange, metadata: {name: l}, spec: {limits: [%s]}}" % limits, ns
        )
        attempts(run, ns, limits)
    for i, text in enumerate(
        [
            "{hard: {cpu: 2, limits.memory: 2Gi, requests.storage: 2Gi, services.nodeports: 1, secrets: 0}}",
            "{hard: {requests.example.com/g: 1, gold.storageclass.storage.k8s.io/requests.storage: 2Mi, services.loadbalancers: 0, count/serviceaccounts: 0, count/configmaps: 0}}",
            "{hard: {hugepages-2Mi: 2Mi}}",
            "{hard: {limits.ephemeral-storage: 1Gi}}",
            *(
                "{hard: {pods: 0}, scopes: [%s]}" % s
                for s in ("BestEffort", "Terminating", "CrossNamespacePodAffinity")
            ),
            "{hard: {pods: 0}, scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: NotIn, values: [high]}]}}",
        ]
    ):
        ns, spec = prepared(run, f"quota{i}"), yaml.safe_load(text)
        api = f"/api/v1/namespaces/{ns}"
        run.both("POST", api + "/resourcequotas", {"metadata": {"name": "q"}, "spec": spec})
        time.sleep(0.3)
        run.verdict(f"{text}: before its status", "POST", api + "/pods?dryRun=All", sized(SIZES[1]))
        run.both(
            "PATCH",
            api + "/resourcequotas/q/status",
            {"status": {"hard": spec["hard"], "used": {k: "0" for k in spec["hard"]}}},
            type=MERGE,
        )
        attempts(run, ns, text)


def other_plugins(run: Run) -> None:
    ns = run.namespace("plugins")
    api = f"/api/v1/namespaces/{ns}"
    run.both(
        "POST",
        api + "/serviceaccounts",
        {
            "metadata": {"name": "s"},
            "imagePullSecrets": [{"name": "i"}],
            "automountServiceAccountToken": False,
        },
    )
    time.sleep(0.5)
    for text in [
        "serviceAccountName: s",
        "serviceAccountName: s, automountServiceAccountToken: true, imagePullSecrets: [{name: j}]",
        "serviceAccount: s",
        "serviceAccountName: none",
        "priority: 5",
        "priority: 9, priorityClassName: high",
        "priorityClassName: high, preemptionPolicy: PreemptLowerPriority",
        "priorityClassName: none",
        "priorityClassName: system-node-critical",
        "runtimeClassName: none",
        "runtimeClassName: heavy, nodeSelector: {a: c}",
        "runtimeClassName: heavy, tolerations: [{operator: Exists}]",
        "overhead: {cpu: 1}",
        "runtimeClassName: heavy, overhead: {cpu: 1}",
        "tolerations: [{key: node.kubernetes.io/not-ready, operator: Exists}]",
    ]:
        run.case(
            "plugins " + text,
            "POST",
            api + "/pods?dryRun=All",
            pod({"containers": PLAIN["containers"], **yaml.safe_load("{%s}" % text)}),
        )
    for name, grows in (("gold", False), ("silver", True)):
        run.both(
            "POST",
            "/apis/storage.k8s.io/v1/storageclasses",
            {"metadata": {"name": name}, "provisioner": "a.b/c", "allowVolumeExpansion": grows},
        )
        run.both(
            "POST",
            api + "/persistentvolumeclaims",
            {**claim("2Gi", storageClassName=name), "metadata": {"name": name}},
        )
        time.sleep(0.5)
        for phase in ("Pending", "Bound"):
            run.both(
                "PATCH",
                f"{api}/persistentvolumeclaims/{name}/status",
                {"status": {"phase": phase, "capacity": {"storage": "1Gi"}}},
                type=MERGE,
            )
            for size in ("1Mi", "1Gi", "1500Mi", "3Gi"):
                run.verdict(
                    f"claim of {name} {phase} to {size}",
                    "PATCH",
                    f"{api}/persistentvolumeclaims/{name}?dryRun=All",
                    {"spec": {"resources": {"requests": {"storage": size}}}},
                    type=MERGE,
                )


def main(run: Run) -> None:
    pod_security(run)
    tightened_namespace(run)
    limits_and_quotas(run)
    other_plugins(run)
