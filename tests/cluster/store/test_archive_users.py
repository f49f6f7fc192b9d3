"""A restore gives no right that had been taken away by its moment."""

# ruff: noqa: F811

import pytest

from harness import eventually
from harness.lab import run
from harness.members import ETCD, KIJABI, Member, attempt, kill
from store.archives import (
    Archiver,
    both,
    place,  # noqa: F401
    refusal,
    snapshots,
)

pytestmark = pytest.mark.timeout(900)

SETUP = [
    "user add root:pw",
    "user grant-role root root",
    "role add app",
    "role grant-permission app readwrite a",
    "role grant-permission app readwrite b",
    *(f"user add {name}:pw" for name in ("ann", "bob", "cat", "dan")),
    *(f"user grant-role {name} app" for name in ("ann", "bob", "cat", "dan")),
]
# Each is a user with a password, and a key to write.
BEFORE = {"ann:pw a", "ann:pw b", "bob:pw a", "cat:pw a", "dan:pw a"}
AFTER = {"ann:pw a", "dan:new a"}


@pytest.fixture
def source(servers, request):
    member = Member(servers, "source")
    member.start(getattr(request, "param", KIJABI), "--bcrypt-cost=4")
    member.keys()
    for words in SETUP:
        etcdctl(member, words)
    return member


def etcdctl(member, words):
    return run("etcdctl", f"--endpoints={member.url}", "--user=root:pw", *words.split())


def write(member):
    return int(etcdctl(member, "put secret 1 -wfields").split('"Revision" : ')[1].split()[0])


def change_password(member):
    command = (
        f"echo new | etcdctl --endpoints={member.url} --user=root:pw user passwd dan --interactive=false"
    )
    run("sh", "-c", command)


def take_away(member):
    for words in ("user delete bob", "user revoke-role cat app", "role revoke-permission app b"):
        etcdctl(member, words)
    change_password(member)


def rights(servers, place, *flags):
    """What the restored store allows, and what the restore said."""
    heir = Member(servers, f"heir{len(list(servers.directory.iterdir()))}")
    code, said = attempt("kijabi", "backup", "restore", place, *heir.identity(), *flags)
    assert code == 0, said
    heir.start(KIJABI)
    eventually(lambda: etcdctl(heir, "get a") is not None)
    put = ("etcdctl", f"--endpoints={heir.url}", "put")
    found = {it for it in BEFORE | AFTER if attempt(*put, "--user", *it.split(), "1")[0] == 0}
    found |= {"anybody"} if attempt(*put, "a", "1")[0] == 0 else set()
    kill(heir)
    return found, said


@both
def test_a_moment_between_two_snapshots(servers, source, place):
    etcdctl(source, "auth enable")
    archiver = Archiver(source, place, "--user=root:pw")
    archiver.reaches(early := write(source))
    archiver.stop()
    take_away(source)
    moment = write(source)
    last = write(source)
    archiver.start()
    archiver.reaches(last)
    eventually(lambda: len(snapshots(place)) == 2)
    archiver.stop()
    found, said = rights(servers, place, f"--to-revision={moment}")
    assert found == AFTER and "only the rights of both" in said
    if source.program == KIJABI:
        assert rights(servers, place, f"--to-revision={early}")[0] == BEFORE

    snapshots(place)[-1].unlink()
    assert "--accept-old-users" in refusal(servers, place)
    found, said = rights(servers, place, "--accept-old-users")
    assert found == BEFORE and "WARNING: users and roles are those of" in said


@both
def test_auth_that_was_enabled_meanwhile_stays_on(servers, source, place):
    archiver = Archiver(source, place, "--user=root:pw")
    archiver.reaches(1)
    archiver.stop()
    etcdctl(source, "auth enable")
    moment = write(source)
    last = write(source)
    archiver.start()
    archiver.reaches(last)
    archiver.stop()
    assert rights(servers, place, f"--to-revision={moment}")[0] == BEFORE


@both
def test_a_password_that_changed_just_before_a_stop(servers, source, place):
    etcdctl(source, "auth enable")
    archiver = Archiver(source, place, "--user=root:pw", "--max-lag=1h")
    archiver.reaches(1)
    change_password(source)
    write(source)
    archiver.stop()
    assert rights(servers, place)[0] == BEFORE - {"dan:pw a"} | {"dan:new a"}


def test_a_snapshot_follows_a_change_at_once(servers, source, place):
    etcdctl(source, "auth enable")
    archiver = Archiver(source, place, "--user=root:pw", "--max-lag=1h")
    archiver.reaches(1)
    etcdctl(source, "user delete bob")
    eventually(lambda: len(snapshots(place)) == 2)
    kill(source)
    archiver.kill()
    assert rights(servers, place)[0] == BEFORE - {"bob:pw a"}


@pytest.mark.parametrize("source", [("etcd",)], indirect=True, ids=["etcd"])
def test_etcd_3_4_gives_a_snapshot_only_when_its_users_change(servers, source, place):
    def downloads():
        lines = source.http.get(f"{source.url}/metrics", timeout=30).text.splitlines()
        series = 'grpc_server_started_total{grpc_method="Snapshot"'
        return sum(int(it.split()[-1]) for it in lines if it.startswith(series))

    def is_confirmed(moment):
        file = servers.directory / "moment.db"
        file.unlink(missing_ok=True)
        code, said = attempt(
            "kijabi", "backup", "restore", place, f"--to-revision={moment}", "--snapshot", file
        )
        return code == 0 and "WARNING" not in said

    etcdctl(source, "auth enable")
    archiver = Archiver(source, place, "--user=root:pw")
    archiver.reaches(1)
    archiver.reaches(moment := write(source))
    eventually(lambda: is_confirmed(moment), pause=1)
    assert downloads() == 1
    for count, change in enumerate(
        ("user revoke-role cat app", "role revoke-permission app b", "role grant-permission app read a"), 2
    ):
        etcdctl(source, change)
        eventually(lambda count=count: len(snapshots(place)) == count)
    archiver.stop()
    assert downloads() == 4


@pytest.mark.parametrize("source", [ETCD], indirect=True, ids=["etcd"])
def test_a_change_that_etcd_3_4_does_not_tell_is_found(servers, source, place):
    etcdctl(source, "auth enable")
    archiver = Archiver(source, place, "--user=root:pw")
    archiver.reaches(1)
    change_password(source)
    archiver.reaches(moment := write(source))
    write(source)
    eventually(lambda: len(snapshots(place)) == 2, timeout=120)
    archiver.kill()
    assert "dan:pw a" not in rights(servers, place, f"--to-revision={moment}")[0]
