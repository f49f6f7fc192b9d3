"""Variables, commands, images and resources."""

from typing import Any

from harness import container

from ..case import SCRATCH, Json, at, case, waits

ENV = "xargs -0n1 </proc/1/environ | grep -v ^KUBERNETES_ | sort"
PRINT = ["sh", "-c", 'printf "[%s]" "$@"', "sh"]


def env(name: str, *variables: tuple[str, str | Json], **fields: Any) -> None:
    listed = [{"name": key, "value" if isinstance(it, str) else "valueFrom": it} for key, it in variables]
    case(f"env-{name}", ENV, env=listed, **{"enableServiceLinks": False} | fields)


def field(path: str) -> Json:
    return {"fieldRef": {"fieldPath": path}}


def resource(name: str, **fields: str) -> Json:
    return {"resourceFieldRef": {"resource": name, **fields}}


env("none")
env("plain", ("A", "1"), ("EMPTY", ""), ("SPACE", " a b "), ("EQUALS", "a=b"), ("TEXT", "é한"))
env("twice", ("A", "1"), ("B", "$(A)"), ("A", "2$(A)"))
env("odd-names", ("a.b-c", "1"), ("1ST", "2"), ("with space", "3"), ("~!", "4"))
env("references", ("A", "1"), ("B", "$(A) $$(A) $$$(A) $(LATER) $(A $A $() $$ $"), ("LATER", "x"))
env("nested-references", ("A", "B"), ("B", "1"), ("C", "$($(A)) $(A))"), ("D", "$$(A)"), ("E", "$(D)"))
env("service-reference", ("A", "$(KUBERNETES_SERVICE_PORT) $(PATH) $(HOSTNAME)"))
env("over-defaults", ("PATH", "/bin"), ("HOME", "/elsewhere"), ("HOSTNAME", "mine"))
env("nul", ("A", "a\0b"))
env("too-long", ("A", "x" * 1000), ("B", "$(A)" * 200))
env("service-links", enableServiceLinks=True)
env("over-service-link", ("MY_DB_PORT", "mine"), enableServiceLinks=True)
case("env-kubernetes", "env | grep ^KUBERNETES_ | sort", enableServiceLinks=False)
env("metadata", *((name, field(f"metadata.{name}")) for name in ("name", "namespace", "uid")))
env("spec", *((name, field(f"spec.{name}")) for name in ("nodeName", "serviceAccountName")))
for network in (False, True):
    addresses = [(name, field(f"status.{name}")) for name in ("podIP", "podIPs", "hostIP", "hostIPs")]
    env(f"addresses-{'host' if network else 'pod'}", *addresses, ("HOSTNAME", ""), hostNetwork=network)
env(
    "subscripts",
    ("L", field("metadata.labels['a.example/x']")),
    ("A", field("metadata.annotations['note']")),
    ("NONE", field("metadata.labels['absent']")),
    metadata={"labels": {"a.example/x": "1"}, "annotations": {"note": "$(L) x"}},
)
SOME = {
    "requests": {"cpu": "15m", "memory": "33Mi"},
    "limits": {"cpu": "1250m", "memory": "65Mi", "ephemeral-storage": "1Gi"},
}
NAMES = [
    f"{side}.{name}" for side in ("requests", "limits") for name in ("cpu", "memory", "ephemeral-storage")
]
env("resources", *((name, resource(name)) for name in NAMES), resources=SOME)
env("no-requests", *((name, resource(name)) for name in NAMES[:3]))
env(
    "divisors",
    ("CPU", resource("requests.cpu", divisor="1m")),
    *((f"M{unit}", resource("limits.memory", divisor=f"1{unit}")) for unit in ("k", "Ki", "M", "Gi")),
    resources=SOME,
)
env(
    "other-container",
    ("A", resource("limits.cpu", containerName="init")),
    initContainers=[container("true", "init", resources=SOME)],
)
env("absent-container", ("A", resource("limits.cpu", containerName="absent")))
env("huge-pages", ("A", resource("limits.hugepages-2Mi")))
case(
    "env-zero-limit",
    'test "$A" -gt 0',
    env=[{"name": "A", "valueFrom": resource("limits.memory")}],
    resources={"limits": {"memory": "0"}},
)

for kind, name, key in (("configMap", "settings", "color"), ("secret", "login", "user")):
    for label, reference in {
        "key": {"name": name, "key": key},
        "absent-key": {"name": name, "key": "absent"},
        "absent-key-optional": {"name": name, "key": "absent", "optional": True},
        "absent": {"name": "absent", "key": key},
        "absent-optional": {"name": "absent", "key": key, "optional": True},
        "binary": {"name": "binary", "key": "bytes"},
    }.items():
        env(f"{kind.lower()}-{label}", ("A", "before"), ("A", {f"{kind}KeyRef": reference}), ("B", "$(A)"))
    for label, source in {
        "all": {f"{kind}Ref": {"name": name}},
        "prefix": {f"{kind}Ref": {"name": name}, "prefix": "P_"},
        "absent": {f"{kind}Ref": {"name": "absent"}},
        "absent-optional": {f"{kind}Ref": {"name": "absent", "optional": True}},
        "binary": {f"{kind}Ref": {"name": "binary"}},
    }.items():
        env(f"from-{kind.lower()}-{label}", envFrom=[source])
env("from-odd-keys", envFrom=[{"configMapRef": {"name": "odd"}}])
env(
    "from-order",
    ("size", "$(color)"),
    envFrom=[{"configMapRef": {"name": it}} for it in ("settings", "other")],
)
for label, key, optional in (("absent-key", "B", False), ("optional", "B", True)):
    write = container("echo \"A='1'\" >/v/env", "write", volumeMounts=[at("/v")])
    reference = {"volumeName": "v", "path": "env", "key": key, "optional": optional}
    env(f"file-{label}", ("X", {"fileKeyRef": reference}), initContainers=[write], **SCRATCH)

case(
    "args-references",
    command=PRINT,
    args=["$(A)", "$$(A)", "$(B)", "", "a b", "$(KUBERNETES_SERVICE_PORT)"],
    env=[{"name": "A", "value": "$(A) 1"}],
)
case("command-reference", command=["$(A)", "hello"], env=[{"name": "A", "value": "echo"}])
case("command-absent", command=["absent"])
case("command-not-executable", command=["/etc/passwd"])
case("command-empty-word", command=[""])
case("command-none", command=[])
for name, fields in {
    "defaults": {"command": []},
    "args": {"command": [], "args": ["mine"]},
    "command": {"command": ["echo", "mine"]},
    "both": {"command": ["echo", "mine"], "args": ["too"]},
}.items():
    case(f"image-{name}", image="configured:1", **fields)
case(
    "image-settings",
    "pwd; id; echo $FROM_IMAGE $BOTH",
    image="configured:1",
    env=[{"name": "BOTH", "value": "$(FROM_IMAGE)"}],
)
for name, directory in {"absent": "/new/deep", "relative": "tmp", "file": "/etc/passwd"}.items():
    case(f"working-dir-{name}", "pwd", workingDir=directory)
case("stdin-closed", "cat; test -t 0; echo $?")
case("tty", "test -t 0; echo $? $TERM", stdin=True, tty=True)
case("image-full-name", image="docker.io/library/busybox:1")
case("image-never-present", imagePullPolicy="Never")
case("image-never-absent", image="absent:1", imagePullPolicy="Never")
case("image-invalid", image="Not/Valid:1")
case("image-invalid-digest", image="busybox@sha256:12")
case("image-unreachable", until=waits("ImagePullBackOff"), image="127.0.0.1:1/absent:1")

# The memory limit and the CPU quota, in cgroup v2 or v1.
LIMITS = """cd /sys/fs/cgroup
cat memory.max memory/memory.limit_in_bytes 2>/dev/null | sed -E 's/^[0-9]{19}/max/'
cat cpu.max cpu/cpu.cfs_quota_us 2>/dev/null | sed 's/^-1/max/; s/ .*//'"""
for name, resources in {
    "none": {},
    "requests": {"requests": {"cpu": "10m", "memory": "16Mi"}},
    "guaranteed": {"limits": {"cpu": "200m", "memory": "32Mi"}},
    "fractions": {"requests": {"cpu": "1m"}, "limits": {"cpu": "0.2505", "memory": "0.05G"}},
    "zero": {"limits": {"cpu": "0", "memory": "0"}},
    "too-much-cpu": {"requests": {"cpu": "10000"}},
    "too-much-memory": {"requests": {"memory": "1Pi"}},
    "too-much-storage": {"requests": {"ephemeral-storage": "1Pi"}},
}.items():
    case(f"resources-{name}", LIMITS, resources=resources)
case("resources-oom-score", "cat /proc/self/oom_score_adj")
case(
    "resources-out-of-memory",
    "sleep 2; exec dd if=/dev/zero of=/dev/null bs=200M",
    resources={"limits": {"memory": "32Mi"}},
)
