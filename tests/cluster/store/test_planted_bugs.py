"""The search for the planted bugs is part of `make prove`."""

import pytest

from tools.plant_bugs import BUGS, CONTROL_BUGS, planted


@pytest.mark.parametrize("bugs, least", [(BUGS, 12), (CONTROL_BUGS, 6)], ids=["store", "control"])
def test_each_bug_still_fits_the_source(bugs, least):
    source = "".join(planted(bugs).values())
    assert len(bugs) >= least and all(f'it == "{name}"' in source for name in bugs)
