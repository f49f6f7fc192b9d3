"""Fixtures that the tests of the history's commands share."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from harness import Api
from harness.commands import Shell
from harness.lab import hollow_cluster


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest) -> Iterator[Api]:
    """The file's own cluster, with as many simulated nodes as its NODES says, and its FLAGS."""
    nodes, flags = getattr(request.module, "NODES", 2), getattr(request.module, "FLAGS", [])
    with hollow_cluster(nodes, "--ingress-ports=none", *flags) as admin:
        yield admin


@pytest.fixture
def hollow(cluster: Api) -> Api:
    """Its administrator in a new namespace."""
    return cluster.new_namespace()


@pytest.fixture
def sh(request: pytest.FixtureRequest, tmp_path: Path) -> Shell:
    """A shell in the namespace of `hollow` if the test uses that, and otherwise of `api`."""
    api = request.getfixturevalue("hollow" if "hollow" in request.fixturenames else "api")
    return Shell(api.kubeconfig, tmp_path, api.namespace)
