"""Volumes and their mounts. The ConfigMaps and Secrets are those of `session.OBJECTS`."""

import functools
from typing import Any

from harness import Api, container

from ..case import HOST, Json, at, ended, running
from ..case import case as any_case

# Such a pod starts faster.
case = functools.partial(any_case, hostNetwork=True)

# Type and flags of the mount, then modes, owners and contents of the files, without `..data`.
SHOW = r"""
awk '$2 == "/v" { print ($3 == "tmpfs" ? $3 : "disk"), substr($4, 1, 2) }' /proc/mounts
for path in $(find -L /v -name '..*' -prune -o -print | sort); do
    echo $(stat -Lc '%n %a %u:%g' $path) $(test -f $path && case $path in
        *token|*ca.crt) test -s $path && echo some;; *) head -c 60 $path | xxd -p -c 60;; esac)
done"""
GROUP = {"fsGroup": 2000, "runAsUser": 1000}
NAME = {"path": "name", "fieldRef": {"fieldPath": "metadata.name"}}
TOKEN = {"serviceAccountToken": {"path": "token"}}
WRITTEN = {
    "configmap": {"configMap": {"name": "settings"}},
    "secret": {"secret": {"secretName": "login"}},
    "projected": {"projected": {"sources": [{"configMap": {"name": "settings"}}, TOKEN]}},
    "downward": {"downwardAPI": {"items": [NAME]}},
}
EMPTY = {"emptyDir": {}}
MEMORY = {"emptyDir": {"medium": "Memory"}}


def volume(name: str, source: Json, script: str = SHOW, mount: Json | None = None, **fields: Any) -> None:
    mounts = [at("/v", **mount or {})]
    case(f"volume-{name}", script, volumes=[{"name": "v", **source}], volumeMounts=mounts, **fields)


def changed(source: Json, **fields: Any) -> Json:
    return {kind: settings | fields for kind, settings in source.items()}


for kind, source in WRITTEN.items():
    volume(kind, source)
    volume(f"{kind}-mode", changed(source, defaultMode=0o400))
    volume(f"{kind}-group", changed(source, defaultMode=0o400), securityContext=GROUP)
    volume(f"{kind}-write", source, "touch /v/new 2>&1", {"readOnly": False})
    case(
        f"nested-in-{kind}",
        SHOW,
        volumes=[{"name": "v", **source}, {"name": "inner", **WRITTEN["secret"]}],
        volumeMounts=[at("/v/deep/tls", "inner"), at("/v/")],
    )

for kind, key in (("configmap", "color"), ("secret", "user")):
    source, field = WRITTEN[kind], "name" if kind == "configmap" else "secretName"
    item, absent = {"key": key, "path": "a/b/c"}, {"key": "absent", "path": "x"}
    volume(f"{kind}-items", changed(source, items=[item, {"key": key, "path": "d", "mode": 0o751}]))
    volume(f"{kind}-items-group", changed(source, items=[item | {"mode": 0}]), securityContext=GROUP)
    volume(f"{kind}-absent-key", changed(source, items=[item, absent]))
    volume(f"{kind}-absent-key-optional", changed(source, items=[item, absent], optional=True))
    volume(f"{kind}-absent", changed(source, **{field: "absent"}))
    volume(f"{kind}-absent-optional", changed(source, **{field: "absent"}, optional=True))
    volume(f"{kind}-empty", changed(source, **{field: "empty"}))
    volume(f"{kind}-binary", changed(source, **{field: "binary"}))
    volume(f"{kind}-sub-path", source, mount={"subPath": key})
    volume(f"{kind}-sub-path-absent", source, mount={"subPath": "absent"})
    volume(f"{kind}-sub-path-directory", changed(source, items=[item]), mount={"subPath": "a"})

MAP = WRITTEN["configmap"]
for name, paths in {"same": ["x", "x"], "dot": ["./x"], "slashes": ["a//b", "c/"], "hidden": [".x"]}.items():
    items = [{"key": key, "path": path} for key, path in zip(["color", "size"], paths)]
    volume(f"item-path-{name}", changed(MAP, items=items))
volume("layout", MAP, "readlink /v/color; readlink /v/..data | tr 0-9 0 | cut -c1-22; ls -A /v | wc -l")
volume("odd-keys", changed(MAP, name="odd"))
case("volume-unused-absent", volumes=[{"name": "v", **changed(MAP, name="absent")}])
case(
    "volume-twice", "cat /a/color /b/color", volumes=[{"name": "v", **MAP}], volumeMounts=[at("/a"), at("/b")]
)
case("volume-relative-path", SHOW, volumes=[{"name": "v", **MAP}], volumeMounts=[at("v")])

for name, sources in {
    "none": [],
    "overlap": [{"configMap": {"name": "settings"}}, {"configMap": {"name": "other"}}],
    "absent": [{"secret": {"name": "absent"}}],
    "absent-two": [{"secret": {"name": "absent"}}, {"configMap": {"name": "absent"}}],
    "absent-key": [{"secret": {"name": "login", "items": [{"key": "absent", "path": "x"}]}}],
    "optional": [{"secret": {"name": "absent", "optional": True}}, {"downwardAPI": {"items": [NAME]}}],
    "empty-source": [{}],
    "many": [{"configMap": {"name": f"a{n}", "optional": True}} for n in range(40)]
    + [{"configMap": {"name": "other"}}],
}.items():
    volume(f"projected-{name}", {"projected": {"sources": sources}})
for name, context in {"user": {"runAsUser": 1000}, "group": {"fsGroup": 2000}}.items():
    volume(f"token-{name}", {"projected": {"sources": [TOKEN]}}, securityContext=context)
volume(
    "token-audience",
    {"projected": {"sources": [{"serviceAccountToken": {"path": "token", "audience": "vault"}}]}},
    "cut -d. -f2 /v/token | tr _- /+ | base64 -d 2>/dev/null | grep -o '\"aud\":[^]]*'",
)
ACCOUNT = "cd /var/run/secrets; ls . kubernetes.io/serviceaccount; cat kubernetes.io/*/namespace"
case("token-automount", ACCOUNT, automountServiceAccountToken=True)
volume(
    "token-below-secret",
    WRITTEN["secret"],
    ACCOUNT,
    {"mountPath": "/var/run/secrets"},
    automountServiceAccountToken=True,
)

for name, metadata in {
    "labels": {"labels": {"b": "", "a.example/x": "1"}},
    "annotations": {
        "annotations": {"a": 'quote " slash \\ line\n tab\t', "b": "é 한 \x01 \x7f \u00a0 \u200b \x07"}
    },
}.items():
    items = [{"path": "f", "fieldRef": {"fieldPath": f"metadata.{name}"}}]
    volume(
        f"downward-{name}",
        {"downwardAPI": {"items": items}},
        "grep -v kubernetes.io/config /v/f",
        metadata=metadata,
    )
volume(
    "downward-resources",
    {
        "downwardAPI": {
            "items": [
                {
                    "path": "m",
                    "resourceFieldRef": {
                        "containerName": "main",
                        "resource": "limits.memory",
                        "divisor": "1M",
                    },
                }
            ]
        }
    },
    resources={"limits": {"memory": "64Mi"}},
)
volume(
    "downward-absent-container",
    {
        "downwardAPI": {
            "items": [
                {"path": "m", "resourceFieldRef": {"containerName": "absent", "resource": "limits.cpu"}}
            ]
        }
    },
)

SIZE = "df -k /v | awk 'NR == 2 { print $2 }'"
for kind, source in (("empty", EMPTY), ("memory", MEMORY)):
    volume(kind, source)
    volume(f"{kind}-group", source, "touch /v/new;" + SHOW, securityContext=GROUP)
    volume(f"{kind}-read-only", source, "touch /v/new 2>&1", {"readOnly": True})
    volume(
        f"{kind}-exec",
        source,
        "cp /bin/busybox /v/true && /v/true && grep ' /v ' /proc/mounts | grep -cE 'no(suid|dev|exec)'",
    )
    case(
        f"volume-{kind}-sub-path",
        SHOW,
        volumes=[{"name": "v", **source}],
        volumeMounts=[at("/v"), at("/w", subPath="a/b")],
    )
volume("memory-size", changed(MEMORY, sizeLimit="8Mi"), SIZE)
volume("memory-size-of-limit", MEMORY, SIZE, resources={"limits": {"memory": "64Mi"}})
volume(
    "memory-size-over-limit", changed(MEMORY, sizeLimit="1Gi"), SIZE, resources={"limits": {"memory": "64Mi"}}
)
volume("memory-size-zero", changed(MEMORY, sizeLimit="0"), SIZE, resources={"limits": {"memory": "64Mi"}})
volume("unknown-medium", changed(EMPTY, medium="Tape"))
volume("no-source", {})
volume("sub-path-group", EMPTY, mount={"subPath": "a/b"}, securityContext=GROUP)
case("volume-shm", "df -k /dev/shm | awk 'NR == 2 { print $2 }'; stat -c %a /dev/shm")
volume(
    "over-shm", changed(MEMORY, sizeLimit="128Mi"), SIZE.replace("/v", "/dev/shm"), {"mountPath": "/dev/shm"}
)

for name, value in {"plain": "a/b", "empty": "", "absolute": "/etc", "parent": "../x", "dot": "."}.items():
    mounts = [at("/v"), at("/w", subPathExpr="$(PART)")]
    env = [{"name": "PART", "value": value}]
    case(f"sub-path-expr-{name}", SHOW, volumes=[{"name": "v", **EMPTY}], volumeMounts=mounts, env=env)
volume("sub-path-expr-unset", EMPTY, mount={"subPathExpr": "$(B)/$(A)"})
for name, script in {
    "inside": "mkdir /v/real; ln -s real /v/s",
    "outside": "ln -s /tmp /v/s",
    "file": "echo x >/v/s",
}.items():
    prepare = container(script, "prepare", volumeMounts=[at("/v")])
    volume(f"sub-path-{name}", EMPTY, mount={"subPath": "s"}, initContainers=[prepare])

for kind, paths in {
    "": ["dir", "link", "new"],
    "Directory": ["dir", "file", "absent", "link"],
    "DirectoryOrCreate": ["made/below", "file"],
    "File": ["file", "dir"],
    "FileOrCreate": ["made-file", "absent/file"],
    "Socket": ["socket", "file"],
    "CharDevice": ["file"],
    "BlockDevice": ["dir"],
}.items():
    for path in paths:
        source = {"hostPath": {"path": f"{HOST}/{path}", "type": kind}}
        volume(f"host-{kind.lower() or 'any'}-{path.replace('/', '-')}", source, "stat -c '%F %a %u:%g' /v")
DIRECTORY = {"hostPath": {"path": f"{HOST}/dir"}}
volume("host-group", DIRECTORY, "stat -c '%a %u:%g' /v /v/file", securityContext=GROUP)
volume("host-sub-path", DIRECTORY, "cat /v; touch /v 2>&1", {"subPath": "file", "readOnly": True})

for name, outer, inner in [
    ("over-key", MAP, at("/v/color", "inner")),
    ("twice", MAP, at("/v/a", "v")),
    ("file", MAP, at("/v/user", "inner", subPath="user")),
    ("beside-item", changed(MAP, items=[{"key": "color", "path": "a/color"}]), at("/v/a/b", "inner")),
    ("in-empty", EMPTY, at("/v/a/b", "inner")),
]:
    volumes = [{"name": "v", **outer}, {"name": "inner", **WRITTEN["secret"]}]
    case(f"nested-{name}", SHOW, volumes=volumes, volumeMounts=[at("/v"), inner])


def update(api: Api, name: str) -> None:
    api.configmaps.create({"metadata": {"name": name}, "data": {"color": "new"}})


for name, mount in {"whole": at("/w", "inner"), "nested": at("/v/tls", "inner")}.items():
    case(
        f"update-{name}",
        f"until test -f /v/color; do sleep 0.3; done; sleep 1; cat /v/color {mount['mountPath']}/user",
        ended,
        [(running, update)],
        volumes=[
            {"name": "v", "configMap": {"name": f"update-{name}", "optional": True}},
            {"name": "inner", **WRITTEN["secret"]},
        ],
        volumeMounts=[at("/v"), mount],
    )
volume(
    "update-labels",
    {"downwardAPI": {"items": [{"path": "f", "fieldRef": {"fieldPath": "metadata.labels"}}]}},
    "until test -s /v/f; do sleep 0.3; done; cat /v/f",
    steps=[(running, lambda api, name: api.pods.patch(name, {"metadata": {"labels": {"a": "1"}}}))],
)
