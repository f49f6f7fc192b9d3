"""`view=network`, the shared and reduced watches of a node's network, and watches by label."""

import subprocess

import pytest

from harness import container, pod
from harness.objects import named
from harness.servers import Servers

WITH_ADDRESS = "status.podIP!=,status.phase!=Succeeded,status.phase!=Failed"


@pytest.fixture(scope="module")
def api():
    with Servers() as servers:
        yield servers.apiserver("--disable-admission-plugins=ServiceAccount")


def version(it):
    return it["metadata"]["resourceVersion"]


def test_a_pod_is_sent_only_when_and_as_far_as_a_policy_can_tell(api):
    everywhere, view = api.within(None).pods, {"view": "network", "fieldSelector": WITH_ADDRESS}
    ports = [{"name": "http", "containerPort": 80, "protocol": "TCP"}]
    created = api.pods.create(pod("web", container("true", ports=ports), nodeName="one"))
    events = everywhere.watch(resourceVersion=version(created), **view)
    api.pods.patch("web/status", {"status": {"podIP": "10.0.0.7"}})
    kind, sent = next(events)
    main = {key: created["spec"]["containers"][0][key] for key in ("name", "image", "ports")}
    assert (kind, sent["spec"]) == ("ADDED", {"nodeName": "one", "containers": [main]})
    assert sent["status"] == {"podIP": "10.0.0.7", "podIPs": [{"ip": "10.0.0.7"}]}
    assert api.get(everywhere.path(), **view)["items"] == [sent]

    running = api.pods.patch("web/status", {"status": {"phase": "Running"}})
    # Any other selection gets whole objects.
    for path, options in [(api.pods.path(), view), (everywhere.path(), {"view": "network"})]:
        assert api.get(path, **options)["items"][0]["status"] == running["status"]
    api.pods.patch("web", {"metadata": {"labels": {"role": "db"}}})
    assert next(events)[1]["metadata"]["labels"]["role"] == "db"
    api.pods.patch("web/status", {"status": {"phase": "Failed"}})
    assert next(events)[0] == "DELETED"


@pytest.mark.parametrize("order", [sorted, reversed])
def test_watches_from_any_version_reach_the_same_state(api, order):
    """In reverse order each watch needs a log of its own, until there are too many."""
    prefix, state, states = order.__name__, {}, []
    for step in range(30):
        name, labels = f"{prefix}-{step % 4}", {"step": str(step)}
        if name in state and step % 7 == 0:
            api.nodes.delete(name)
            del state[name]
            continue
        if name not in state:
            api.nodes.create(named(name))
        written = api.nodes.patch(name, {"metadata": {"labels": labels}})
        api.nodes.patch(f"{name}/status", {"status": {"capacity": {"pods": str(step)}}})
        state[name] = labels
        states.append((int(version(written)), dict(state)))
    watches = [
        (at, known, api.nodes.watch(resourceVersion=at, view="network")) for at, known in order(states)
    ]
    end = int(version(api.nodes.create(named(f"{prefix}-end"))))
    for at, known, events in watches:
        for kind, node in events:
            assert int(version(node)) > at
            at, name = int(version(node)), node["metadata"]["name"]
            if at == end:
                break
            known[name] = node["metadata"].get("labels")
            if kind == "DELETED":
                del known[name]
        assert known == state


def test_a_quiet_view_gets_bookmarks_past_the_changes_that_it_skips(api):
    since = version(api.nodes.create(named("quiet")))
    last = version(api.nodes.patch("quiet/status", {"status": {"capacity": {"pods": "1"}}}))
    options = {"allowWatchBookmarks": "true", "timeoutSeconds": 4}
    kind, mark = next(api.nodes.watch(resourceVersion=since, view="network", **options))
    assert kind == "BOOKMARK" and int(version(mark)) >= int(last)


@pytest.mark.parametrize("selector", ["tier", "tier=", "!other,tier="])
def test_a_watch_by_label_sees_an_object_enter_and_leave(api, selector):
    node = api.nodes.create({"metadata": {"generateName": "labelled-", "labels": {"zone": ""}}})
    events = api.nodes.watch(resourceVersion=version(node), labelSelector=selector)
    for value, kind in [("", "ADDED"), (None, "DELETED")]:
        api.nodes.patch(node["metadata"]["name"], {"metadata": {"labels": {"tier": value}}})
        assert next(events)[0] == kind


@pytest.mark.long
def test_a_starting_server_cuts_a_replay_short_that_overflows_its_window():
    with Servers() as servers:
        store = servers.store()
        first = servers.apiserver(store=store)
        first.nodes.create({"metadata": {"name": "large", "annotations": {"text": "x" * 250_000}}})
        for step in range(200):
            early = version(first.nodes.patch("large", {"metadata": {"labels": {"step": str(step)}}}))
        puts = ["kijabi", "bench", "put", f"--endpoints={','.join(store)}", "--conns=1", "--duration=1s"]
        while int(late := version(first.get(first.nodes.path()))) < int(early) + 5000:
            subprocess.run(puts, check=True, capture_output=True)
        last = first.nodes.patch("large", {"metadata": {"labels": {"step": "last"}}})
        second = servers.apiserver(store=store)
        assert next(second.nodes.watch(resourceVersion=late)) == ("MODIFIED", last)
        expired = {"watch": 1, "resourceVersion": early, "timeoutSeconds": 1}
        assert second.get(second.nodes.path(), **expired)["object"]["code"] == 410
