"""A pytest plugin: which tests run, by the markers `long` and `serial`."""

import os
import re

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--serial", choices=["no", "only"], help="select by that marker, in addition to -m")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if serial := config.getoption("serial"):
        others = {it for it in items if bool(it.get_closest_marker("serial")) != (serial == "only")}
        config.hook.pytest_deselected(items=list(others))
        items[:] = [it for it in items if it not in others]
    if os.environ.get("KIJABI_LONG") or re.search(r"\blong\b", config.getoption("markexpr")):
        return
    for item in items:
        marker = item.get_closest_marker("long")
        if marker and not any(map(os.environ.get, marker.args)):
            item.add_marker(pytest.mark.skip(reason="long: `make prove` or `-m long` runs it"))
