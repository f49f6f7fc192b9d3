"""A cluster's life: the seeded model, power cuts and damaged files."""

import pytest

long = pytest.mark.long
