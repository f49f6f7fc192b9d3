"""`kijabi undo` with a history whose budget is used up."""

import os

from harness.commands import has
from harness.objects import named

from .test_undo_actions import listed, typed

NODES = 1
FLAGS = ["--history-budget=1Mi"]


def fill(api, count):
    """ConfigMaps of 20 kB each."""
    for index in range(count):
        api.configmaps.create(named(f"c{index}", data={"a": os.urandom(10_000).hex()}))
    return api


def delete(api):
    api.namespaces.delete(api.namespace)
    api.namespaces.wait_gone(api.namespace)


def test_the_newest_deletion_outlasts_dead_namespaces(hollow, sh):
    fill(hollow, 10)
    runs = [fill(hollow.new_namespace(), 4) for _ in range(14)]
    sh("kubectl delete namespaces " + " ".join(it.namespace for it in runs))
    delete(hollow)
    assert hollow.get("/history/changes")["trimmed"]
    sh(f"kijabi undo ns/{hollow.namespace} -y")
    assert len(hollow.configmaps.names()) >= 10


def test_a_namespace_that_the_history_has_dropped_is_incomplete(hollow, sh):
    delete(fill(hollow, 60))
    has(sh.incomplete(f"kijabi undo ns/{hollow.namespace} -y"), "the history has dropped the objects")


def test_an_action_that_the_history_has_dropped_in_part_is_incomplete(hollow, sh):
    fill(hollow, 60)
    sh("kubectl delete -f -", listed([typed("v1", "ConfigMap", named(f"c{it}")) for it in range(60)]))
    has(sh.incomplete("kijabi undo -y"), "may have dropped a part of this action")
