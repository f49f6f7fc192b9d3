"""Paginated lists, and the order and filtering of watch events."""

import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import conformance, lab, pod
from harness.objects import named, rejected

NAMES = [f"template-{index:03}" for index in range(60)]
LIMIT = 7


def fill(api):
    for name in NAMES:
        api.podtemplates.create(named(name, template={"spec": pod(name)["spec"]}))


def assert_pages(api, expected, token=""):
    """Reads all pages from `token` on while other objects change, and returns their one version."""
    versions = set()
    while expected:
        page = api.podtemplates.get("", limit=LIMIT, **{"continue": token})
        assert [item["metadata"]["name"] for item in page["items"]] == expected[:LIMIT]
        expected, token = expected[LIMIT:], page["metadata"].get("continue")
        assert page["metadata"].get("remainingItemCount") == (len(expected) or None)
        assert bool(token) == bool(expected)
        versions.add(page["metadata"]["resourceVersion"])
        api.configmaps.create({"metadata": {"generateName": "noise-"}})
    [version] = versions
    return version


@conformance("should return chunks of results for list calls")
def test_pages(api):
    fill(api)
    assert_pages(api, NAMES)
    assert api.podtemplates.names() == api.podtemplates.names(limit=len(NAMES) + 1) == NAMES


@conformance("should support continue listing from the last key if the original version has been compacted")
def test_pages_after_compaction():
    with lab.hollow_cluster(1) as api:
        fill(api)
        first = api.podtemplates.get("", limit=LIMIT)["metadata"]
        later = api.configmaps.create(named("later"))["metadata"]["resourceVersion"]
        compact = ["etcdctl", "--endpoints=unix://store.sock", "compact", later]
        subprocess.run(compact, cwd=Path(api.kubeconfig).parent, check=True)
        with rejected(410) as error:
            api.podtemplates.get("", limit=LIMIT, **{"continue": first["continue"]})
        assert error.value.reason == "Expired"
        version = assert_pages(api, NAMES[LIMIT:], error.value.status["metadata"]["continue"])
        assert version != first["resourceVersion"]


def version_of(item):
    return item["metadata"]["resourceVersion"]


def live(maps, name):
    """Creates, changes twice and deletes a ConfigMap. Returns its three versions."""
    versions = [maps.create(named(name, {"team": name}))]
    versions += [maps.patch(name, {"data": {"step": step}}) for step in "12"]
    maps.delete(name)
    return versions


def assert_events(watch, versions, first="ADDED"):
    types = [first] + ["MODIFIED"] * (len(versions) - 1)
    assert [next(watch) for _ in versions] == list(zip(types, versions))
    type, last = next(watch)
    assert (type, last["metadata"]["uid"]) == ("DELETED", versions[-1]["metadata"]["uid"])
    assert last["data"] == versions[-1]["data"]


@conformance("should observe add, update, and delete watch notifications on configmaps")
def test_each_watch_sees_its_selection(api):
    watches = {teams: api.configmaps.watch(labelSelector=f"team in ({teams})") for teams in ("a", "b", "a,b")}
    for name in "aba":
        versions = live(api.configmaps, name)
        assert_events(watches[name], versions)
        assert_events(watches["a,b"], versions)


@conformance(
    "should be able to start watching from a specific resource version",
    "should be able to restart watching from the last resource version observed by the previous watch",
)
def test_watch_resumes(api):
    watch = api.configmaps.watch(labelSelector="team")
    versions = live(api.configmaps, "a")
    _, (_, seen) = next(watch), next(watch)
    watch.close()
    assert_events(api.configmaps.watch(resourceVersion=version_of(seen)), versions[2:], "MODIFIED")


@conformance("should observe an object deletion if it stops meeting the requirements of the selector")
def test_leaving_the_selection_is_a_deletion(api):
    maps = api.configmaps
    watch = maps.watch(labelSelector="team=a")
    inside = maps.create(named("x", {"team": "a"}, data={"step": "1"}))
    maps.patch("x", named("x", {"team": "b"}))
    maps.patch("x", {"data": {"step": "2"}})
    back = maps.patch("x", named("x", {"team": "a"}))
    maps.delete("x")
    assert_events(watch, [inside])
    assert_events(watch, [back])


@conformance("should receive events on concurrent watches in same order")
def test_watches_agree_on_the_order(api):
    version, watches = version_of(api.configmaps.get("")), []
    with ThreadPoolExecutor(3) as pool:
        writes = [pool.submit(live, api.configmaps, name) for name in "abcdef"]
        for _ in range(4 * len(writes)):
            watches.append(api.configmaps.watch(resourceVersion=version))
            [following] = {version_of(next(watch)[1]) for watch in watches}
            assert int(following) > int(version)
            version = following
    assert all(write.result() for write in writes)
