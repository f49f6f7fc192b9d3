"""An upgrade from a release of the previous Kubernetes version, which KIJABI_OLDER_BINARY names."""

import os

import pytest

from apiserver.test_level import BUNDLES, SOURCES, level, projected
from harness import eventually
from harness.version import MINOR
from life import checks, long
from life.model import OLDER
from life.test_rollback import releases  # noqa: F401
from life.test_upgrade import refused, runs

pytestmark = [
    long,
    pytest.mark.timeout(2400),
    pytest.mark.skipif(not os.environ.get(OLDER), reason=f"{OLDER} names no older program"),
]


def check_nothing_is_new(cluster):
    for api in map(cluster.client, cluster.masters):
        assert level(api) == "36" and projected(api)[0] == [{}]
        assert api.request("GET", BUNDLES, False).status_code == 404


def check_all_objects_decode_strictly(api):
    for (
        plural
    ) in "nodes csinodes pods deployments clusterroles clusterrolebindings apiservices leases".split():
        for item in api.within(None).resource(plural).list():
            resource = api.within(item["metadata"].get("namespace")).resource(plural)
            path, query = (
                resource.path(item["metadata"]["name"]),
                {"dryRun": "All", "fieldValidation": "Strict"},
            )
            response = api.request("PUT", path, False, json=item, params=query)
            assert response.status_code in (200, 404, 409), response.text


def test_the_level_rises_only_when_the_way_back_is_given_up(cluster, releases):  # noqa: F811
    (old, new), cluster.write_every = releases, 0.5
    cluster.found()
    if level(cluster.client()) != "36":
        pytest.skip(f"{OLDER} is not of Kubernetes 1.36")
    for as_master in (True, True, False):
        cluster.join(cluster.new_machine(), as_master)
    first, _, third, worker = cluster.machines
    upgrade = f"{new} upgrade {new} --canary 20s"

    cluster.say("masters of both versions")
    first.run(f"{upgrade} --skip {third},{worker}")
    assert runs(first, new) and runs(third, old)
    check_nothing_is_new(cluster)
    assert "nothing was changed" in refused(first, "--finish")

    cluster.say("all are new, and go back")
    first.run(upgrade)
    assert all(runs(it, new) for it in cluster.machines)
    check_nothing_is_new(cluster)
    first.run("kijabi upgrade --rollback")
    assert all(runs(it, old) for it in cluster.machines)
    check_all_objects_decode_strictly(cluster.client())
    checks.check(cluster)

    cluster.say("again, and for good")
    first.run(upgrade)
    pids = [it.pid() for it in cluster.machines]
    first.run("kijabi upgrade --finish")
    for api in map(cluster.client, cluster.masters):
        assert projected(api) == (SOURCES, None) and level(api) == MINOR
    eventually(lambda: cluster.client().get(BUNDLES)["items"], "the API servers' trust bundle", pause=1)
    assert pids == [it.pid() for it in cluster.machines]
    checks.check(cluster)


def test_a_restored_cluster_has_the_level_of_its_backup(cluster, releases):  # noqa: F811
    (_, new), master, backups = releases, cluster.found(), cluster.lan.directory
    cluster.load.stop()
    before = level(cluster.client())
    master.run(f"kijabi backup cluster {backups}/before")
    master.run(f"kijabi upgrade {new} && kijabi upgrade --finish && kijabi backup cluster {backups}/after")
    for name, wanted in [("before", before), ("after", MINOR)]:
        master.run(f"kijabi recover --force --from-backup {backups}/{name}")
        assert eventually(lambda: level(cluster.client())) == wanted
