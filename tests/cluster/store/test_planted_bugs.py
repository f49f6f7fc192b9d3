"""The search for the planted bugs is part of `make prove`."""

import pytest

from tools.plant_bugs import BUGS, CONTROL_BUGS, planted, ranges_for


@pytest.mark.parametrize("bugs, least", [(BUGS, 12), (CONTROL_BUGS, 17)], ids=["store", "control"])
def test_each_bug_still_fits_the_source(bugs, least):
    source = "".join(planted(bugs).values())
    assert len(bugs) >= least and all(f'it == "{name}"' in source for name in bugs)
    assert all(ranges_for(name, "0..100") for name in bugs)
