"""Markers and variables choose the tests that run."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

SUITE = """
from pytest import mark
def test_plain(): pass
@mark.serial
def test_alone(): pass
@mark.long
def test_slow(): pass
@mark.long("OWN")
@mark.serial
def test_both(): pass
"""


@pytest.mark.parametrize(
    "variable, arguments, expected",
    [
        ("NONE", "--serial=no", "plain"),
        ("NONE", "--serial=only", "alone"),
        ("NONE", "--serial=no -m long", "slow"),
        ("OWN", "", "plain alone both"),
        ("KIJABI_LONG", "", "plain alone slow both"),
    ],
)
def test_selection(tmp_path, variable, arguments, expected):
    (tmp_path / "test_suite.py").write_text(SUITE)
    options = ["-v", "-p", "harness.selection", "-o", f"pythonpath={Path(__file__).parents[1]}"]
    output = subprocess.check_output(
        [sys.executable, "-m", "pytest", *options, *arguments.split()],
        cwd=tmp_path,
        env=os.environ | {"KIJABI_LONG": ""} | {variable: "1"},
        text=True,
    )
    assert re.findall(r"::test_(\w+) PASSED", output) == expected.split()
