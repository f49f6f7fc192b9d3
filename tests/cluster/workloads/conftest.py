"""Here `api` is a private cluster of three hollow nodes; `real` is the lab, with real containers."""

import pytest

from harness.lab import hollow_cluster


@pytest.fixture(scope="module")
def hollow():
    with hollow_cluster(3, "--ingress-ports=none") as admin:
        yield admin


@pytest.fixture
def api(hollow):
    yield hollow.new_namespace()
    hollow.clean_up()


@pytest.fixture
def real(module_api):
    return module_api
