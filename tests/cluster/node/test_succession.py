"""A pod does not start beside one that the API has lost, or that holds its ReadWriteOncePod claim."""

import pytest

from harness import eventually
from harness.private_node import NAME
from harness.storage import claim, mounting, wait_event

# It ignores SIGTERM, and holds the directory until it is killed.
WRITER = "trap '' TERM; while echo {} >>/data/log; do usleep 50000; done"


def writer(name, mark, source, **spec):
    return mounting(name, {"data": source}, WRITER.format(mark), **spec)


def check_one_after_the_other(api, name):
    api.pods.wait_condition(name, "Ready")
    # The old writer has had time for many more lines.
    eventually(lambda: int(api.exec(name, "grep -c new /data/log")) > 10)
    assert api.exec(name, "uniq /data/log").split() == ["old", "new"]


def start_old(api, source):
    api.start(writer("old", "old", source, nodeSelector={"kubernetes.io/hostname": NAME}))
    eventually(lambda: api.exec("old", "test -s /data/log") == "")


def test_a_pod_waits_for_its_deleted_namesake(solo, tmp_path):
    source = {"hostPath": {"path": str(tmp_path)}}
    start_old(solo, source)
    solo.pods.delete("old", gracePeriodSeconds=0)
    solo.pods.create(writer("old", "new", source))
    check_one_after_the_other(solo, "old")


def test_a_pod_waits_for_a_deleted_pod_with_its_claim(solo):
    solo.persistentvolumeclaims.create(claim("data"))
    start_old(solo, "data")
    solo.pods.delete("old", gracePeriodSeconds=0)
    solo.pods.create(writer("new", "new", "data"))
    check_one_after_the_other(solo, "new")


@pytest.mark.parametrize("shared", ["name", "claim"])
def test_a_pod_waits_for_one_that_a_restarted_agent_finds_only_in_the_runtime(node, solo, tmp_path, shared):
    name = "old" if shared == "name" else "new"
    source = {"hostPath": {"path": str(tmp_path)}} if shared == "name" else "data"
    solo.persistentvolumeclaims.create(claim("data"))
    start_old(solo, source)
    # The API, without this node's agent.
    node.spawn("up", f"--data-dir={node.agent.parent}", "--hollow=1")
    eventually(lambda: solo.pods.delete("old", gracePeriodSeconds=0))
    solo.pods.create(writer(name, "new", source, nodeName=NAME))
    node.restart()
    check_one_after_the_other(solo, name)
    wait_event(solo, f"Waiting for the deleted pod old_{solo.namespace}(")


def test_a_read_write_once_pod_claim_has_one_holder(node, solo):
    solo.persistentvolumeclaims.create(claim("data", accessModes=["ReadWriteOncePod"]))
    start_old(solo, "data")
    # The scheduler would hold it back.
    solo.pods.create(writer("new", "new", "data", nodeName=NAME))
    wait_event(solo, "volume uses the ReadWriteOncePod access mode and is already in use by another pod")
    node.restart()
    solo.pods.delete("old")
    check_one_after_the_other(solo, "new")


def test_pods_in_the_api_share_a_read_write_once_claim(solo):
    solo.persistentvolumeclaims.create(claim("data"))
    start_old(solo, "data")
    solo.start(writer("new", "new", "data"))
    eventually(lambda: solo.exec("new", "uniq /data/log").split()[:3] == ["old", "new", "old"])
