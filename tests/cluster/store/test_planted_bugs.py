"""The search for the planted bugs is part of `make prove`."""

from tools.plant_bugs import BUGS, planted


def test_each_bug_still_fits_the_source():
    assert "".join(planted().values()).count("KIJABI_BUG") == len(BUGS) >= 12
