"""The manual relies on nothing that it has not told its reader to prepare."""

import re

import pytest

from harness.lab import ROOT
from harness.pages import blocks

SHELL_VARIABLES = {"HOME", "PATH", "PWD"}


def unset_variables(script):
    """Those that are read before they are set or checked with `${NAME:?}` or `${NAME:-}`."""
    known, unset = set(SHELL_VARIABLES), set()
    script = re.sub(r"'[^'\n]*'|(?<!\S)#.*", "", script)
    for found in re.finditer(r"\b(\w+)=|\bfor (\w+)|\$\{(\w+):[?-]|\$\{?(?P<read>[A-Za-z_]\w*)", script):
        if found["read"]:
            unset |= {found["read"]} - known
        else:
            known.add(found[found.lastindex])
    return unset


@pytest.mark.parametrize(
    "script, unset",
    [('add "root:$SECRET"', {"SECRET"}), ("echo ${A}; A=1", {"A"}), ("A=1; echo $A ${B:?} '$C'", set())],
)
def test_an_unset_variable_is_noticed(script, unset):
    assert unset_variables(script) == unset


def test_no_page_reads_a_variable_that_it_has_not_set():
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
    found = {str(page): unset_variables("".join(blocks(page))) for page in pages}
    assert {page: unset for page, unset in found.items() if unset} == {}
