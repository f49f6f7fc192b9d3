"""Most tests here start API servers of their own."""

import pytest

from harness.servers import Servers


@pytest.fixture(scope="module")
def bare():
    """An API server without controllers, shared by the tests of a file."""
    with Servers() as servers:
        api = servers.apiserver()
        api.serviceaccounts.create({"metadata": {"name": "default"}})
        yield api
