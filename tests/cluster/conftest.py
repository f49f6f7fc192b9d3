"""Fixtures that all cluster tests share."""

import contextlib
import json
import os

import pytest

pytest.register_assert_rewrite("harness")

from harness import Api, Kubectl  # noqa: E402
from harness.servers import Servers  # noqa: E402

pytest_plugins = ["harness.selection"]


@pytest.fixture(scope="session")
def admin():
    return Api(os.environ["KUBECONFIG"])


@contextlib.contextmanager
def _scope(admin):
    api = admin.within(None)
    api.created = []
    try:
        yield api.new_namespace()
    finally:
        api.clean_up()


@pytest.fixture
def api(admin):
    """The administrator in a new namespace. What it creates is deleted after the test."""
    with _scope(admin) as api:
        yield api


@pytest.fixture(scope="module")
def module_api(admin):
    """Like `api`, for objects that the tests of one file share."""
    with _scope(admin) as api:
        yield api


@pytest.fixture
def servers():
    with Servers() as servers:
        yield servers


@pytest.fixture
def kubectl(api):
    return Kubectl(api)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    """Adds the namespace's events to a failure, and records results for `harness.report`."""
    report = yield
    if report.failed and (api := item.funcargs.get("api") or item.funcargs.get("module_api")):
        with contextlib.suppress(AssertionError, OSError):
            lines = [
                f"{event['involvedObject'].get('name')}: {event.get('reason')}: {event.get('message')}"
                for event in api.events.list()
            ]
            report.sections.append(("events", "\n".join(lines[-25:])))
    if (call.when == "call" or not report.passed) and (path := os.environ.get("KIJABI_RESULTS")):
        names = [(name, mark.kwargs) for mark in item.iter_markers("conformance") for name in mark.args]
        with open(path, "a") as results:
            results.write(json.dumps({"names": names, "passed": report.passed}) + "\n")
    return report


def pytest_runtest_logreport(report):
    """Adds to the counts of scripts/test.sh and of the stages: passed, failed, left out."""
    path = os.environ.get("KIJABI_COUNTS")
    if path and "PYTEST_XDIST_WORKER" not in os.environ and (report.when == "call" or not report.passed):
        with open(path, "a") as counts:
            counts.write(f"{report.passed:d} {report.failed:d} {report.skipped:d}\n")
