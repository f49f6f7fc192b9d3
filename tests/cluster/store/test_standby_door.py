"""A standby of an etcd that demands certificates. store/standby/tests has the sources with logins."""

import shutil

import pytest
import requests

from harness import eventually
from harness.lab import run
from harness.members import ETCD, KIJABI, Member, attempt, kill
from harness.pages import example

GUARDED = "admits only some clients"


def serving(servers, prefix=""):
    """The flags of a listener that demands certificates."""
    files = {"cert-file": servers.cert, "key-file": servers.key, "trusted-ca-file": servers.ca}
    return [*(f"--{prefix}{name}={path}" for name, path in files.items()), f"--{prefix}client-cert-auth"]


def secure(member):
    member.url = member.url.replace("http:", "https:")
    member.extra += serving(member.servers)
    return member


def identity(servers, name, prefix=""):
    cert, key = servers.directory / f"{name}.crt", servers.directory / f"{name}.key"
    if not cert.exists():
        servers.certificate(name)
    return [f"--{prefix}cacert={servers.ca}", f"--{prefix}cert={cert}", f"--{prefix}key={key}"]


def etcdctl(member, *arguments, name="root"):
    flags = identity(member.servers, name) if name else []
    return attempt("etcdctl", f"--endpoints={member.url}", *flags, *arguments)


def reads(member, name="root"):
    return "sesame" in etcdctl(member, "get", "secret", "--consistency=s", name=name)[1]


def gateway(member):
    body = {"key": "c2VjcmV0", "serializable": True}
    try:
        return member.http.post(f"{member.url}/v3/kv/range", json=body, timeout=10).text
    except requests.ConnectionError:
        return ""


def start_source(source):
    source.start(ETCD)
    eventually(lambda: etcdctl(source, "put", "secret", "sesame")[0] == 0)
    return source


def following(source):
    return [f"--standby-of={source.url}", *identity(source.servers, "root", "standby-")]


@pytest.fixture
def source(servers):
    return start_source(secure(Member(servers, "etcd")))


def test_no_start_gives_the_copy_to_a_client_without_a_certificate(servers, source):
    standby = Member(servers, "standby")
    plain = standby.url
    code, said = attempt(*KIJABI, *standby.flags(), *following(source))
    assert code != 0 and f"{plain} would serve anybody" in said and not standby.directory.exists()

    secure(standby).start(KIJABI, *following(source))
    eventually(lambda: reads(standby))
    kill(standby, source)
    standby.url = plain
    standby.extra = []
    for flags in (following(source), []):
        standby.start(KIJABI, *flags)
        eventually(lambda: GUARDED in gateway(standby))
        assert GUARDED in etcdctl(standby, "get", "secret", "--consistency=s", name=None)[1]
        code, said = attempt("kijabi", "standby", "promote", "--force", f"--endpoints={plain}")
        assert code == 1 and GUARDED in said
        kill(standby)


def test_peers_are_as_guarded_as_those_of_the_source(servers):
    source = secure(Member(servers, "etcd"))
    source.peer = source.peer.replace("http:", "https:")
    source.cluster = f"etcd={source.peer}"
    source.extra += serving(servers, "peer-")
    standby = secure(Member(servers, "standby"))
    code, said = attempt(*KIJABI, *standby.flags(), *following(start_source(source)))
    assert code != 0 and f"{standby.peer} would give its data to anybody" in said


def test_it_closes_when_its_source_begins_to_demand_certificates(servers):
    source = secure(Member(servers, "etcd"))
    demanding = source.extra
    source.extra = demanding[:2]
    standby = Member(servers, "standby")
    standby.start(KIJABI, f"--standby-of={start_source(source).url}", f"--standby-cacert={servers.ca}")
    eventually(lambda: reads(standby, name=None))
    kill(source)
    source.extra = demanding
    source.start(ETCD)
    eventually(lambda: GUARDED in gateway(standby))


def test_later_keys_wait_for_the_users_although_the_certificate_logs_in(servers, source):
    standby = secure(Member(servers, "standby"))
    standby.start(KIJABI, *following(source))
    eventually(lambda: reads(standby, name="stranger"))
    for command in ("user add root:pw", "user grant-role root root", "auth enable", "put later sesame"):
        assert etcdctl(source, *command.split())[0] == 0

    def later(name):
        return "sesame" in etcdctl(standby, "get", "later", "--consistency=s", name=name)[1]

    seen = []
    eventually(lambda: seen.append(later("stranger")) or later("root"))
    assert not any(seen) and not reads(standby, name="stranger")
    promote = ["kijabi", "standby", "promote", f"--endpoints={standby.url}", "--stop-command=true"]
    assert attempt(*promote, *identity(servers, "stranger"))[0] == 1
    assert etcdctl(source, "put", "still", "writable")[0] == 0


def test_the_guide_follows_and_promotes_with_certificates(servers):
    for path, name in ((servers.ca, "ca.crt"), (servers.cert, "member.crt"), (servers.key, "member.key")):
        shutil.copy(path, servers.directory / name)
    urls = "--listen-client-urls {0}:2379 --advertise-client-urls {0}:2379 --listen-peer-urls {0}:2380"
    script = f"""cd {servers.directory}; ip link set lo up; export no_proxy='*' NO_PROXY='*'
        {ETCD[0]} {urls.format("https://127.0.0.1")} {" ".join(serving(servers) + serving(servers, "peer-"))} \\
            --initial-advertise-peer-urls https://127.0.0.1:2380 --initial-cluster default=https://127.0.0.1:2380 &
        printf '#!/bin/sh\\nkill -9 %s\\n' $! >stop-etcd.sh; chmod +x stop-etcd.sh
        until etcdctl --endpoints https://127.0.0.1:2379 {" ".join(identity(servers, "root"))} put secret sesame
        do sleep 1; done
        {example("standby.md", "sh", "--standby-cert")}
        {example("standby.md", "sh", "--stop-command")}
        etcdctl get secret"""
    private = "unshare --net --pid --fork --kill-child --mount-proc timeout 120 bash -ec".split()
    said = run(*private, script)
    assert "promoted at revision 2" in said and said.strip().endswith("secret\nsesame")
