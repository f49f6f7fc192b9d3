"""Each test here has a lab or servers of its own; see README.md."""

import pytest

from harness import debian


@pytest.fixture(scope="session", autouse=True)
def packages():
    debian.unpack()
