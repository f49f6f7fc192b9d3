"""The search for the planted bugs is part of `make prove`."""

from tools.plant_bugs import BUGS, planted


def test_each_bug_still_fits_the_source():
    source = "".join(planted().values())
    assert len(BUGS) >= 12 and all(f'it == "{name}"' in source for name in BUGS)
