"""Security contexts, namespaces and admission by the node."""

from ..case import case

WHO = "id; echo $HOME"
STATUS = "grep -E '^(CapEff|CapAmb|NoNewPrivs|Seccomp):' /proc/self/status"

for name, context in {
    "user": {"runAsUser": 1000},
    "known-user": {"runAsUser": 65534},
    "user-and-group": {"runAsUser": 1000, "runAsGroup": 3000},
    "groups": {"supplementalGroups": [5, 4], "fsGroup": 6},
    "large-user": {"runAsUser": 2147483647},
    "non-root": {"runAsNonRoot": True},
    "non-root-zero": {"runAsNonRoot": True, "runAsUser": 0},
    "non-root-user": {"runAsNonRoot": True, "runAsUser": 1},
}.items():
    case(f"identity-{name}", WHO, securityContext=context)
for image in ("configured", "named"):
    case(f"identity-{image}-non-root", WHO, image=f"{image}:1", securityContext={"runAsNonRoot": True})
    case(f"identity-{image}-group", WHO, image=f"{image}:1", main={"securityContext": {"runAsGroup": 3000}})
case(
    "identity-container-wins",
    WHO,
    main={"securityContext": {"runAsUser": 0, "runAsNonRoot": False}},
    securityContext={"runAsUser": 1, "runAsGroup": 2, "runAsNonRoot": True},
)

for name, context in {
    "default": {},
    "drop-all": {"capabilities": {"drop": ["ALL"]}},
    "drop-all-add-one": {"capabilities": {"drop": ["ALL"], "add": ["NET_BIND_SERVICE"]}},
    "add": {"capabilities": {"add": ["NET_ADMIN"], "drop": ["CHOWN"]}},
    "lower-case": {"capabilities": {"drop": ["all"], "add": ["net_raw"]}},
    "prefixed": {"capabilities": {"add": ["CAP_NET_ADMIN"]}},
    "add-as-user": {"capabilities": {"add": ["NET_ADMIN"]}, "runAsUser": 1000},
    "no-escalation": {"allowPrivilegeEscalation": False},
    "seccomp-default": {"seccompProfile": {"type": "RuntimeDefault"}},
    "seccomp-absent": {"seccompProfile": {"type": "Localhost", "localhostProfile": "absent.json"}},
    "apparmor-unconfined": {"appArmorProfile": {"type": "Unconfined"}},
}.items():
    case(f"confine-{name}", STATUS, main={"securityContext": context})
case(
    "confine-container-wins",
    STATUS,
    main={"securityContext": {"seccompProfile": {"type": "Unconfined"}}},
    securityContext={"seccompProfile": {"type": "RuntimeDefault"}},
)
WRITABLE = (
    "for path in /tmp /etc/hosts /etc/resolv.conf /dev/termination-log; do touch $path 2>&1; done; true"
)
case("confine-read-only-root", WRITABLE, main={"securityContext": {"readOnlyRootFilesystem": True}})
MOUNTS = """awk '$2 ~ "^/(proc|sys)(/(sys|bus|irq|fs|firmware))?$" { print $2, substr($4, 1, 2) }' /proc/mounts | sort"""
case("confine-proc", MOUNTS)
case("confine-privileged", f"{MOUNTS} | grep ^/proc", main={"securityContext": {"privileged": True}})
case(
    "confine-own-files",
    "stat -c '%n %a %u:%g' /etc/hosts /dev/termination-log; umask",
    securityContext={"runAsUser": 1000, "fsGroup": 2000},
)

IS_FIRST = "test $$$$ = 1; echo $?"
case("share-nothing", IS_FIRST)
case("share-processes", IS_FIRST, shareProcessNamespace=True)
case("share-host-pid", IS_FIRST, hostPID=True)
case("share-host-ipc", hostIPC=True)

for name, sysctl, value in [
    ("safe", "net.ipv4.tcp_keepalive_time", "77"),
    ("slashes", "net/ipv4/tcp_fin_timeout", "33"),
    ("range", "net.ipv4.ip_local_port_range", "2000 3000"),
    ("bad-value", "net.ipv4.tcp_syncookies", "word"),
    ("unsafe", "net.core.somaxconn", "77"),
]:
    context = {"sysctls": [{"name": sysctl, "value": value}]}
    case(f"sysctl-{name}", f"cat /proc/sys/{sysctl.replace('.', '/')}", securityContext=context)

case("admit-linux", os={"name": "linux"})
case("admit-windows", os={"name": "windows"})
case("admit-selector", nodeSelector={"kubernetes.io/os": "linux"})
case("admit-wrong-selector", nodeSelector={"absent": "label"})
TERM = {"matchExpressions": [{"key": "absent", "operator": "Exists"}]}
case(
    "admit-wrong-affinity",
    affinity={
        "nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [TERM]}}
    },
)
case("admit-unknown-handler", runtimeClassName="unknown")
