"""The search for the planted bugs is part of `make prove`."""

import pytest

from tools.plant_bugs import BUGS, CONTROL_BUGS, ROOT, copy_with_bugs, planted, ranges_for


@pytest.mark.parametrize("bugs, least", [(BUGS, 12), (CONTROL_BUGS, 17)], ids=["store", "control"])
def test_each_bug_still_fits_the_source(bugs, least):
    source = "".join(planted(bugs).values())
    assert len(bugs) >= least and all(f'it == "{name}"' in source for name in bugs)
    assert all(ranges_for(name, "0..100") for name in bugs)


def test_one_copy_has_all_bugs_and_is_updated_in_place(tmp_path):
    assert not BUGS.keys() & CONTROL_BUGS.keys()
    copy_with_bugs(tmp_path)
    for name, bug in (BUGS | CONTROL_BUGS).items():
        assert f'it == "{name}"' in (tmp_path / bug["file"]).read_text()
    written = (tmp_path / "Cargo.toml").stat().st_mtime_ns
    (tmp_path / "Cargo.lock").write_text("outdated")
    (tmp_path / "proto/src/deleted.rs").touch()
    copy_with_bugs(tmp_path)
    assert (tmp_path / "Cargo.toml").stat().st_mtime_ns == written
    assert (tmp_path / "Cargo.lock").read_text() == (ROOT / "Cargo.lock").read_text()
    assert not (tmp_path / "proto/src/deleted.rs").exists()
