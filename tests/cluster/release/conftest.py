"""Tests of the files of `make dist`, which `make release-check` runs."""

import os
from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def dist():
    if "KIJABI_DIST" not in os.environ:
        pytest.skip("KIJABI_DIST does not name the files")
    return Path(os.environ["KIJABI_DIST"])
