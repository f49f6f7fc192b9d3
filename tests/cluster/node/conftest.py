"""Fixtures for the tests that need a node of their own."""

import pytest

from harness.private_node import private_node


@pytest.fixture(scope="module")
def node(request):
    """A private one-node cluster, configured with the module's SETTINGS."""
    with private_node(**getattr(request.module, "SETTINGS", {})) as node:
        yield node


@pytest.fixture
def solo(node):
    """Its administrator in a new namespace."""
    api = node.api.new_namespace()
    yield api
    api.pods.delete_collection(gracePeriodSeconds=0)
