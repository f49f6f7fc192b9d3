import pytest

from harness.servers import Servers


@pytest.fixture
def servers():
    with Servers() as servers:
        yield servers
