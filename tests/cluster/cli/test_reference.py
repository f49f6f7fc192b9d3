"""The reference of flags is the program's help."""

from tools import flag_reference


def test_the_flag_reference_is_current():
    assert flag_reference.PAGE.read_text() == flag_reference.render(), flag_reference.__doc__
