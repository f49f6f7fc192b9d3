"""The references of flags and metrics agree with the program."""

from harness.lab import run
from tools import flag_reference, metric_reference


def test_the_flag_reference_is_current():
    assert flag_reference.PAGE.read_text() == flag_reference.render(), flag_reference.__doc__


def test_the_metric_reference_is_current():
    assert metric_reference.PAGE.read_text() == metric_reference.render(), metric_reference.__doc__


def test_help_is_wrapped():
    for command in flag_reference.commands():
        lines = flag_reference.help_of(command).splitlines()
        assert not [it for it in lines if len(it) > 100 and not it.startswith("Usage:")], command


def test_version_is_a_command():
    assert run("kijabi", "version") == run("kijabi", "--version") != ""


def test_help_reaches_the_stores_parsers():
    assert "--listen-client-urls" in run("kijabi", "help", "store")
    assert "promote" in run("kijabi", "help", "store", "member")
