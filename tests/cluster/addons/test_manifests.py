"""The directory of manifests."""

import json
import os
from pathlib import Path

import pytest

from harness import crds, eventually
from harness.private_node import NAME, private_node
from harness.workloads import wait_event


@pytest.fixture(scope="module")
def node():
    with private_node() as node:
        yield node


@pytest.fixture(scope="module")
def admin(node):
    return node.api


@pytest.fixture
def folder(api):
    made = Path(api.kubeconfig).with_name("manifests") / api.namespace
    made.mkdir(parents=True)
    return made


def secrets(api, *names):
    head = f"---\napiVersion: v1\nkind: Secret\nmetadata:\n  namespace: {api.namespace}\n"
    return "".join(f"{head}  name: {name}\n" for name in names)


def wait_secrets(api, *names):
    eventually(lambda: api.secrets.names() == sorted(names), str(names))


def event(api, addon, reason):
    return wait_event(api.within("kube-system"), addon, reason)["message"]


def test_files_are_applied_and_pruned(api, folder):
    definition = crds.definition(api, "Thing", "example.com")
    definition |= {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"}
    thing = {"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": "early"}}
    (folder / "a-thing.json").write_text(json.dumps(thing))
    (folder / "definition.json").write_text(json.dumps(definition))
    for name in ("skipped.yaml.skip", "skipped.yaml", ".hidden.yaml", "notes.txt"):
        (folder / name).write_text(secrets(api, "unwanted"))
    (folder / "app.yaml").write_text(secrets(api, "kept", "dropped", "moved"))
    (folder / "deleted.yml").write_text(secrets(api, "orphan"))
    wait_secrets(api, "kept", "dropped", "moved", "orphan")
    uid = api.secrets.get("moved")["metadata"]["uid"]

    (folder / "deleted.yml").unlink()
    (folder / "other.yaml").write_text(secrets(api, "moved"))
    (folder / "app.yaml").write_text(secrets(api, "kept") + "data: {key: dg==}\n")
    wait_secrets(api, "kept", "moved", "orphan")
    assert api.secrets.get("kept")["data"] == {"key": "dg=="}
    event(api, "other", "AppliedManifest")
    assert api.secrets.get("moved")["metadata"]["uid"] == uid
    eventually(lambda: api.within("default").things.get("early"))


def test_a_broken_file_is_named_prunes_nothing_and_stops_no_other(api, folder):
    damages = {
        "syntax": ("Parse", lambda first: first + "---\nkind: [\n"),
        "empty": ("Parse", lambda _: ""),
        "cut": ("Parse", str.rstrip),
        "nameless": ("Parse", lambda first: first + "---\napiVersion: v1\nkind: Secret\n"),
        "glued": ("Parse", lambda first: first + first.removeprefix("---\n")),
        "unknown": ("Apply", lambda first: first + first.replace("Secret", "Sekret")),
        "invalid": ("Apply", lambda first: first + secrets(api, "Not_A_Name")),
        "open": ("Read", str),
    }
    names = [f"{name}-{number}" for name in damages for number in "12"]
    for name in damages:
        (folder / f"{name}.yaml").write_text(secrets(api, f"{name}-1", f"{name}-2"))
    wait_secrets(api, *names)

    with open(folder / "open.yaml", "a"):
        for name, (_, damage) in damages.items():
            (folder / f"{name}.yaml").write_text(damage(secrets(api, f"{name}-1")))
        os.mkfifo(folder / "pipe.yaml")
        (folder / "loop").symlink_to(folder)
        (folder / "syntax.yml").write_text(secrets(api, "namesake"))
        (folder / "whole.yaml").write_text(secrets(api, "whole"))
        for name, (step, _) in damages.items():
            assert f"{name}.yaml" in event(api, name, f"{step}ManifestFailed")
        assert "not a regular file" in event(api, "pipe", "ReadManifestFailed")
        assert "same name" in event(api, "syntax", "ReadManifestFailed")
        wait_secrets(api, *names, "whole")
    (folder / "empty.yaml").write_text("{apiVersion: v1, kind: List, items: []}\n")
    wait_secrets(api, *set(names) - {"open-2", "empty-1", "empty-2"}, "whole")


def test_a_start_applies_all_files_again_but_for_disabled_ones(node, api, folder):
    for name in ("wanted", "disabled"):
        (folder / f"{name}.yaml").write_text(secrets(api, name))
    event(api, "wanted", "AppliedManifest"), event(api, "disabled", "AppliedManifest")
    api.secrets.delete("wanted")
    node.spawn("up", f"--data-dir={node.agent.parent}", f"--node-name={NAME}", "--disable=disabled")
    wait_secrets(api, "wanted")
    assert (folder / "disabled.yaml").exists()
