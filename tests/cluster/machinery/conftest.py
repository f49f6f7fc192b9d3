import pytest

from harness.webhook import review_server


@pytest.fixture(scope="module")
def route(module_api):
    with review_server(module_api) as route:
        yield route
