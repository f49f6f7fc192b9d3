"""The first member of a cluster that grew loses its directory, and keeps its flags."""

import re
import shutil

import pytest

from harness import eventually
from harness.lab import run
from harness.members import ETCD, KIJABI, Member, attempt, kill, start
from harness.pages import inline
from harness.takeover import refusal
from harness.wait import TIMEOUT

CLAIMED = inline("store-maintenance.md", "belongs to a cluster")
EXISTING = "--initial-cluster-state=existing"
JOINING = (*KIJABI, EXISTING)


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


def test_it_founds_no_second_cluster_and_joins_as_told(servers):
    first, second, third = grown(servers)
    kill(first)
    second.put("meanwhile")
    shutil.rmtree(first.directory)
    first.start(KIJABI)
    first.says(CLAIMED)
    assert not first.http.get(f"{first.url}/health", timeout=TIMEOUT).ok
    kill(first)
    run("sh", "-ec", re.search("`(mv .*)`", first.log.read_text())[1])
    first.cluster = third.cluster
    start(JOINING, first)
    assert first.keys().keys() == {"old", "meanwhile"}


def test_unauthenticated_peers_hold_up_a_new_store_only_while_they_call(servers):
    first, *others = grown(servers)
    kill(first)
    others[0].put("meanwhile")
    shutil.rmtree(first.directory)
    first.start(KIJABI)
    first.says("not serving while")
    kill(*others)
    first.put("alone")
    kill(first)
    start(KIJABI, first)
    assert first.keys().keys() == {"alone"}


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
def test_it_waits_also_if_the_cluster_has_other_ids_or_another_history(servers, past):
    first, second, _ = past(servers)
    kill(first)
    second.put("meanwhile")
    shutil.rmtree(first.directory)
    first.start(KIJABI)
    first.says("not serving while")
    kill(first)
    said = attempt("kijabi", "export", servers.directory / "empty", f"--data-dir={first.directory}")[1]
    assert "may lack acknowledged writes" in said


def test_an_authenticated_leader_stops_it_later_and_its_data_stays(servers):
    first, second, third = grown(servers, tls=True)
    writes_apart(first, second, third)
    second.start(KIJABI)
    first.says("if the sender is right")
    first.put("beside a minority")
    third.start(KIJABI)
    assert first.process.wait(TIMEOUT) == 1 and CLAIMED in refusal(first)
    start((*KIJABI, "--force-new-cluster"), first)
    first.says("different histories")
    assert first.keys().keys() == {"apart", "beside a minority"}
    assert second.keys().keys() == {"old"}


def test_unauthenticated_peers_cannot_stop_a_store_in_use(servers):
    first, *others = grown(servers)
    writes_apart(first, *others)
    start(KIJABI, *others)
    first.says("if the sender is right")
    assert first.keys().keys() == {"apart"} and others[0].keys().keys() == {"old"}


@pytest.mark.long
def test_a_disk_from_before_the_growth_is_stopped(servers):
    def copy(first):
        kill(first)
        shutil.copytree(first.directory, servers.directory / "early")
        start(KIJABI, first)

    first, *_ = grown(servers, tls=True, after_founding=copy)
    kill(first)
    first.directory = servers.directory / "early"
    first.start(KIJABI)
    assert first.process.wait(TIMEOUT) == 1 and CLAIMED in refusal(first)
