"""ConfigMap, Secret, downward API and projected volumes."""

import base64
import math

import pytest
from kubernetes.utils import parse_quantity

from harness import ApiError, conformance, container, eventually, lab
from harness.storage import mounting

# The names of the volume types in the conformance list: (source, whether it is projected).
CONFIG_MAPS = {"ConfigMap": ("configMap", False), "Projected configMap": ("configMap", True)}
SECRETS = {"Secrets": ("secret", False), "Projected secret": ("secret", True)}
DOWNWARD = {"Downward API volume": ("downwardAPI", False), "Projected downwardAPI": ("downwardAPI", True)}
CONSUMABLE = "should be consumable from pods in volume"
POD_NAME = {"path": "name", "fieldRef": {"fieldPath": "metadata.name"}}


def cases(types, *behaviours):
    return [
        pytest.param(type, id=title, marks=conformance(*(f"{title} {it}" for it in behaviours)))
        for title, type in types.items()
    ]


def volume(type, name=None, mode=None, **fields):
    source, projected = type
    if name:
        fields["secretName" if type == ("secret", False) else "name"] = name
    if projected:
        return {"projected": {"sources": [{source: fields}], "defaultMode": mode}}
    return {source: {**fields, "defaultMode": mode}}


def objects(api, type):
    return api.secrets if type[0] == "secret" else api.configmaps


def body(type, name, **data):
    return {"metadata": {"name": name}, "stringData" if type[0] == "secret" else "data": data}


def show(*paths):
    """A script that prints the mode and content of each file."""
    return f"for file in {' '.join(paths)}; do echo $(stat -Lc %a $file) $(cat $file); done"


@pytest.mark.parametrize(
    "type",
    cases(
        CONFIG_MAPS,
        CONSUMABLE,
        f"{CONSUMABLE} with defaultMode set",
        f"{CONSUMABLE} with mappings",
        f"{CONSUMABLE} with mappings and Item mode set",
        "should be consumable in multiple volumes in the same pod",
    )
    + cases(
        SECRETS,
        CONSUMABLE,
        f"{CONSUMABLE} with defaultMode set",
        f"{CONSUMABLE} with mappings",
        f"{CONSUMABLE} with mappings and Item Mode set",
        "should be consumable in multiple volumes in a pod",
    ),
)
def test_content_paths_and_modes(api, type):
    objects(api, type).create(body(type, "data", a="one", b="two"))
    items = [{"key": "a", "path": "to/a"}, {"key": "b", "path": "to/b", "mode": 0o400}]
    volumes = {
        "plain": volume(type, "data"),
        "private": volume(type, "data", 0o400),
        "mapped": volume(type, "data", items=items),
    }
    script = (
        show("plain/a", "private/a", "mapped/to/a", "mapped/to/b")
        + "; ls mapped; ! touch plain/new 2>/dev/null"
    )
    assert api.run(mounting("reader", volumes, script)).splitlines() == [
        "644 one",
        "400 one",
        "644 one",
        "400 two",
        "to",
    ]


@pytest.mark.parametrize(
    "type", cases(CONFIG_MAPS, f"{CONSUMABLE} as non-root", f"{CONSUMABLE} with mappings as non-root")
)
def test_non_root(api, type):
    api.configmaps.create(body(type, "data", a="one"))
    volumes = {
        "plain": volume(type, "data"),
        "mapped": volume(type, "data", items=[{"key": "a", "path": "to/a"}]),
    }
    assert (
        api.run(
            mounting("reader", volumes, show("plain/a", "mapped/to/a"), securityContext={"runAsUser": 1000})
        )
        == "644 one\n" * 2
    )


@pytest.mark.parametrize("type", cases(SECRETS, f"{CONSUMABLE} as non-root with defaultMode and fsGroup set"))
def test_fs_group(api, type):
    api.secrets.create(body(type, "data", a="one"))
    script = show("secret/a") + "; stat -Lc %g secret/a; stat -fc %T secret"
    reader = mounting(
        "reader",
        {"secret": volume(type, "data", 0o440)},
        script,
        securityContext={"runAsUser": 1000, "fsGroup": 1001},
    )
    assert api.run(reader) == "440 one\n1001\ntmpfs\n"


@pytest.mark.parametrize(
    "type",
    cases(
        CONFIG_MAPS, "updates should be reflected in volume", "optional updates should be reflected in volume"
    )
    + cases(SECRETS, "optional updates should be reflected in volume"),
)
def test_updates(api, type):
    resource = objects(api, type)
    for name in ("deleted", "updated"):
        resource.create(body(type, name, a="old"))
    volumes = {name: volume(type, name, optional=True) for name in ("created", "deleted", "updated")}
    api.start(mounting("reader", volumes | {"required": volume(type, "updated")}))

    def files():
        return api.exec("reader", "grep -s . created/* deleted/* updated/* required/*; true").split()

    assert files() == ["deleted/a:old", "updated/a:old", "required/a:old"]
    resource.create(body(type, "created", a="new"))
    resource.delete("deleted")
    resource.replace("updated", body(type, "updated", b="new"))
    eventually(lambda: files() == ["created/a:new", "updated/b:new", "required/b:new"])

    # Each update follows the sight of the one before. The resync, once a minute, would show at most
    # three of them before `eventually` gives up.
    def has_shown_six_updates():
        if f"required/b:{values[-1]}" in files():
            values.append(f"v{len(values)}")
            resource.replace("updated", body(type, "updated", b=values[-1]))
        return len(values) > 7

    values = ["new"]
    eventually(has_shown_six_updates)


@conformance("ConfigMap should be immutable if", "Secrets should be immutable if")
@pytest.mark.parametrize("plural", ["configmaps", "secrets"])
def test_immutable(api, plural):
    resource = api.resource(plural)
    resource.create({"metadata": {"name": "data"}, "data": {"a": "AAAA"}})
    resource.update("data", lambda it: it.update(data={"a": "BBBB"}))
    resource.update("data", lambda it: it.update(immutable=True))
    for change in ({"data": {"a": "CCCC"}}, {"immutable": False}):
        with pytest.raises(ApiError, match="422 .* immutable"):
            resource.update("data", lambda it: it.update(change))
    resource.update("data", lambda it: it["metadata"].update(labels={"a": "b"}))
    resource.delete("data")


def resource_items(container_name):
    divisors = {"limits.cpu": "1", "requests.cpu": "1m", "limits.memory": "1", "requests.memory": "1Mi"}
    return [
        {
            "path": f"{container_name}/{index}",
            "resourceFieldRef": {"containerName": container_name, "resource": name, "divisor": divisor},
        }
        for index, (name, divisor) in enumerate(divisors.items())
    ]


SIZED = container(
    "true",
    "sized",
    resources={"limits": {"cpu": "1250m", "memory": "64Mi"}, "requests": {"cpu": "25m", "memory": "32Mi"}},
)
SIZES = ["644 2", "644 25", f"644 {64 << 20}", "644 32"]


@pytest.mark.parametrize(
    "type",
    cases(
        DOWNWARD,
        "should provide podname only",
        "should set DefaultMode on files",
        "should set mode on item file",
        *(
            f"should provide container's {name} {kind}"
            for name in ("cpu", "memory")
            for kind in ("limit", "request")
        ),
        *(f"should provide node allocatable ({name})" for name in ("cpu", "memory")),
        "should update annotations on modification",
        "should update labels on modification",
    ),
)
def test_downward_api(api, type):
    maps = [
        {"path": name, "fieldRef": {"fieldPath": f"metadata.{name}"}} for name in ("labels", "annotations")
    ]
    items = [
        POD_NAME,
        POD_NAME | {"path": "private", "mode": 0o400},
        *maps,
        *resource_items("sized"),
        *resource_items("main"),
    ]
    volumes = {"info": volume(type, items=items), "private": volume(type, mode=0o400, items=[POD_NAME])}
    metadata = {"labels": {"a": "1"}, "annotations": {"a": "1"}}
    node = api.start(mounting("reader", volumes, metadata=metadata, initContainers=[SIZED]))["spec"][
        "nodeName"
    ]

    assert (
        api.exec("reader", show("info/name", "info/private", "private/name"))
        == "644 reader\n400 reader\n400 reader\n"
    )
    assert api.exec("reader", show("info/sized/*")).splitlines() == SIZES
    allocatable = api.nodes.get(node)["status"]["allocatable"]
    assert api.exec("reader", show("info/main/0", "info/main/2")).splitlines() == [
        f"644 {math.ceil(parse_quantity(allocatable[name]))}" for name in ("cpu", "memory")
    ]
    for field in metadata:
        assert 'a="1"' in api.exec("reader", f"cat info/{field}")
        api.pods.patch("reader", {"metadata": {field: {"b": "2"}}})
        eventually(lambda: 'a="1"\nb="2"' in api.exec("reader", f"cat info/{field}"))


@conformance(
    "should project all components that make up the projection API",
    "binary data should be reflected in volume",
    "regardless of a different secret existing with same name",
    "EmptyDir wrapper volumes should not conflict",
    *(
        f"should support subpaths with {name} pod"
        for name in ("configmap", "downward", "projected", "secret")
    ),
    "with mountPath of existing file",
)
def test_all_sources_together_and_by_sub_path(api):
    binary = base64.b64encode(b"\xde\x00\xff").decode()
    api.configmaps.create(
        {"metadata": {"name": "data"}, "data": {"text": "plain"}, "binaryData": {"binary": binary}}
    )
    for scope, word in ((api, "ours"), (api.new_namespace(), "theirs")):
        scope.secrets.create({"metadata": {"name": "data"}, "stringData": {"word": word}})
    config, downward = (
        {"configMap": {"name": "data"}},
        {"downwardAPI": {"items": [POD_NAME, *resource_items("sized")]}},
    )
    volumes = {
        "config": config,
        "downward": downward,
        "secret": {"secret": {"secretName": "data"}},
        "all": {"projected": {"sources": [config, downward, {"secret": {"name": "data"}}]}},
    }
    reader = mounting("reader", volumes, initContainers=[SIZED])
    files = {
        "config/text": "plain",
        "downward/name": "reader",
        "secret/word": "ours",
        "all/text": "plain",
        "all/name": "reader",
        "all/word": "ours",
    }
    mounts = reader["spec"]["containers"][0]["volumeMounts"]
    for file in files:
        name, path = file.split("/")
        mounts.append({"name": name, "subPath": path, "mountPath": f"/sub/{file}"})
    mounts.append({"name": "config", "subPath": "text", "mountPath": "/etc/resolv.conf"})
    api.start(reader)

    for directory in ("/", "/sub"):
        assert api.exec("reader", f"cd {directory}; {show(*files)}").splitlines() == [
            f"644 {it}" for it in files.values()
        ]
    assert api.exec("reader", show("all/sized/*")).splitlines() == SIZES
    assert api.exec("reader", "cat /etc/resolv.conf; base64 config/binary") == f"plain{binary}\n"


@conformance("should not cause race condition when used for configmaps")
def test_many_volumes_in_many_pods(api):
    volumes = {f"v{number}": {"configMap": {"name": f"v{number}"}} for number in range(50)}
    for name in volumes:
        api.configmaps.create({"metadata": {"name": name}, "data": {"key": "x"}})
    for number in range(5):
        api.pods.create(mounting(f"p{number}", volumes, nodeName=lab.WORKERS[0]))
    for name in api.pods.names():
        api.pods.wait_condition(name, "Ready")
        assert api.exec(name, "cat /v*/key") == "x" * 50
