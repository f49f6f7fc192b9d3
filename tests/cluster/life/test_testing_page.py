"""The commands of docs/guides/testing.md, in a project that has the page's Go test and one definition."""

import json
import os
import shutil

import pytest

from harness import crds, lab
from harness.pages import example
from harness.version import KUBERNETES
from life import long

pytestmark = [
    long,
    pytest.mark.third_party,
    pytest.mark.skipif(not shutil.which("go"), reason="Go is not installed"),
]
PAGE = "testing.md"
DEFINITION = crds.definition(None, "Thing", "example.com", v1=crds.fields())
DEFINITION |= {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"}


def test_the_commands(tmp_path):
    def paste(text):
        variables = [f"HOME={tmp_path}", f"PATH={tmp_path}:{os.environ['PATH']}", "CGO_ENABLED=0"]
        return lab.run("env", "-C", tmp_path, *variables, "bash", "-ec", text, timeout=600)

    (tmp_path / "config/crd").mkdir(parents=True)
    (tmp_path / "config/crd/things.json").write_text(json.dumps(DEFINITION))
    (tmp_path / "example_test.go").write_text(example(PAGE, "go"))
    paste("go mod init example; printf '#!/bin/sh\\nkubectl get namespaces' >cargo; chmod +x cargo")

    assert f"v{KUBERNETES}" in paste(
        example(PAGE, "sh", "envtest") + "$KUBEBUILDER_ASSETS/kube-apiserver --version"
    )
    said = paste(example(PAGE, "sh", "cargo test"))
    assert "hollow-0" in said and "kube-system" in said
    assert "ok" in paste(example(PAGE, "sh", "--save"))
    assert "things" in paste("kijabi test-cluster --from prepared.cluster -- kubectl get crd")
