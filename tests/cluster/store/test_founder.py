"""The first member of a cluster that grew returns with an empty or old directory, and keeps its flags."""

import os
import re
import shutil

import pytest
import requests

from harness import eventually
from harness.lab import run
from harness.members import ETCD, KIJABI, Member, attempt, kill, start
from harness.pages import inline
from harness.takeover import leads
from harness.wait import TIMEOUT

CLAIMED = inline("store-maintenance.md", "belongs to a cluster")
EXISTING = "--initial-cluster-state=existing"
JOINING = (*KIJABI, EXISTING)
OLDER = (os.environ.get("KIJABI_OLDER_BINARY", ""), "store")


def grown(servers, tls=False, after_founding=lambda first: None, program=KIJABI):
    first, *others = members = [Member(servers, f"m{it}") for it in range(3)]
    for number, member in enumerate(members):
        if tls:
            member.peer = member.peer.replace("http", "https")
            member.extra = [f"--peer-cert-file={servers.cert}", f"--peer-key-file={servers.key}"]
            member.extra.append(f"--peer-trusted-ca-file={servers.ca}")
        member.cluster = ",".join(f"{it.name}={it.peer}" for it in members[: number + 1])
    start(program, first)
    first.put("old")
    after_founding(first)
    for member in others:
        eventually(lambda: first.call("cluster/member/add", peerURLs=[member.peer]))
        start((*program, EXISTING), member)
    return members


def writes_apart(first, *others):
    """Founds a second cluster while the others are down."""
    kill(first, *others)
    shutil.rmtree(first.directory)
    start(KIJABI, first)
    first.put("apart")


def assert_suspended(member):
    member.says(CLAIMED)

    def status(path):
        return member.http.get(member.url + path, timeout=TIMEOUT).status_code

    paths = ["/health", "/health?serializable=true", "/readyz", "/livez"]
    assert [status(it) for it in paths] == [503, 503, 503, 200]
    with pytest.raises((AssertionError, requests.RequestException)):
        member.call("kv/put", timeout=1, key="bG9zdA==")


def test_it_founds_no_second_cluster_and_joins_as_told(servers):
    first, second, third = grown(servers)
    kill(first)
    second.put("meanwhile")
    shutil.rmtree(first.directory)
    first.start(KIJABI)
    assert_suspended(first)
    kill(first)
    run("sh", "-ec", re.search("`(mv .*)`", first.log.read_text())[1])
    first.cluster = third.cluster
    start(JOINING, first)
    assert first.keys().keys() == {"old", "meanwhile"}


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "certificates"])
def test_a_store_in_use_is_suspended_while_a_leader_calls_and_keeps_its_data(servers, tls):
    first, *others = grown(servers, tls)
    # One that has led would call as a leader even without a quorum.
    second, third = sorted(others, key=leads)
    writes_apart(first, second, third)
    second.start(KIJABI)
    first.says("different histories")
    first.put("beside a minority")
    lease = first.call("lease/grant", TTL=600)["ID"]
    third.start(KIJABI)
    assert_suspended(first)
    eventually(lambda: "leader" not in first.call("maintenance/status"))
    with pytest.raises((AssertionError, requests.RequestException)):
        first.call("lease/keepalive", timeout=1, ID=lease)
    assert second.keys().keys() == {"old"}
    kill(second, third)
    # A write that timed out may still take effect.
    assert first.keys().keys() - {"lost"} == {"apart", "beside a minority"}
    assert int(first.call("lease/keepalive", ID=lease)["result"]["TTL"]) == 600
    kill(first)
    start(KIJABI, first)
    assert "suspended" not in first.log.read_text()


def test_neither_the_loss_of_the_leader_nor_a_restart_ends_a_suspension_but_force_does(servers):
    first, *others = grown(servers)
    writes_apart(first, *others)
    start(KIJABI, *others)
    first.says(CLAIMED)
    leader = eventually(lambda: next(filter(leads, others), None))
    kill(leader, first)
    first.start(KIJABI)
    assert_suspended(first)
    kill(first)
    said = attempt("kijabi", "export", servers.directory / "apart", f"--data-dir={first.directory}")[1]
    assert "ran apart from its cluster" in said
    start(KIJABI, leader)
    start((*KIJABI, "--force-new-cluster"), first)
    kill(first)
    start(KIJABI, first)
    first.says("different histories")
    assert first.keys().keys() == {"apart"} and leader.keys().keys() == {"old"}
    assert CLAIMED not in first.log.read_text()


def test_a_disk_from_before_the_growth_is_suspended(servers):
    def copy(first):
        kill(first)
        shutil.copytree(first.directory, servers.directory / "early")
        start(KIJABI, first)

    first, *_ = grown(servers, after_founding=copy)
    kill(first)
    first.directory = servers.directory / "early"
    first.start(KIJABI)
    assert_suspended(first)


@pytest.mark.skipif(not OLDER[0], reason="KIJABI_OLDER_BINARY is not set")
def test_a_leader_of_the_older_version_suspends_it(servers):
    first, *others = grown(servers, program=OLDER)
    writes_apart(first, *others)
    start(OLDER, *others)
    assert_suspended(first)


def restored(servers):
    def restore(first):
        saved = servers.directory / "saved"
        run("kijabi", "backup", "save", saved, "--endpoints", first.url)
        kill(first)
        shutil.rmtree(first.directory)
        run("kijabi", "backup", "restore", saved, *first.identity())
        start(KIJABI, first)

    return grown(servers, after_founding=restore)


def forced(servers):
    def force(first):
        kill(first)
        shutil.rmtree(first.directory)
        alone, lost = first.cluster, Member(servers, "lost")
        first.cluster = lost.cluster = f"{alone},lost={lost.peer}"
        start(KIJABI, first, lost)
        kill(first, lost)
        first.cluster = alone
        start((*KIJABI, "--force-new-cluster"), first)

    return grown(servers, after_founding=force)


def taken_over(servers):
    members = grown(servers, program=(*ETCD, "--strict-reconfig-check=false"))
    kill(*members)
    start(KIJABI, *members)
    return members


def replaced(servers):
    first, second, _ = members = grown(servers, program=(*KIJABI, "--strict-reconfig-check=false"))
    old = first.put("k")["member_id"]
    kill(first)
    second.put("k")
    eventually(lambda: second.call("cluster/member/remove", ID=old))
    eventually(lambda: second.call("cluster/member/add", peerURLs=[first.peer]))
    return members


@pytest.mark.parametrize(
    "past", [restored, forced, taken_over, pytest.param(replaced, marks=pytest.mark.long)]
)
def test_it_is_suspended_also_if_the_cluster_has_other_ids_or_another_history(servers, past):
    first, *others = past(servers)
    writes_apart(first, *others)
    start(KIJABI, *others)
    assert_suspended(first)


@pytest.mark.parametrize("past", [restored, taken_over])
def test_a_machine_that_was_not_removed_serves_under_a_name_and_token_of_its_own(servers, past):
    first, _, spare = past(servers)
    kill(spare)
    first.put("meanwhile")
    shutil.rmtree(spare.directory)
    spare.name, spare.cluster = "own", f"own={spare.peer}"
    start((*KIJABI, "--initial-cluster-token=own"), spare)
    spare.says("cluster ID mismatch")
    spare.put("mine")
    assert CLAIMED not in spare.log.read_text() and "mine" not in first.keys()


def test_a_restored_member_serves_beside_the_cluster_that_it_has_left(servers):
    first, second, _ = grown(servers)
    saved = servers.directory / "saved"
    run("kijabi", "backup", "save", saved, "--endpoints", first.url)
    kill(first)
    second.put("abandoned")
    shutil.rmtree(first.directory)
    run("kijabi", "backup", "restore", saved, *first.identity())
    start(KIJABI, first)
    first.says("cluster ID mismatch")
    first.put("new")
    assert first.keys().keys() == {"old", "new"} and CLAIMED not in first.log.read_text()
