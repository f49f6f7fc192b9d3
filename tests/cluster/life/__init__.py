"""A cluster's life: the seeded model, power cuts and damaged files."""

import os

import pytest

long = pytest.mark.skipif(not os.environ.get("KIJABI_LONG"), reason="KIJABI_LONG=1 runs it")
