"""Collections are encoded while they are sent: in bounded memory, and never to a false end."""

import contextlib
import json
import re
import subprocess
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import requests

from harness import Api, crds, eventually
from harness.objects import named, rejected
from harness.servers import Servers

META = "g=meta.k8s.io;v=v1"
PROTOBUF = "application/vnd.kubernetes.protobuf"
# Many small fields: as a tree, this is over 50 times its text.
FINDINGS = [{"id": {"n": number}} for number in range(1_000)]


def peak_growth_mib(api, work):
    def mib(field):
        return int(re.search(rf"{field}:\s+(\d+)", (process / "status").read_text())[1]) >> 10

    process = Path(f"/proc/{api.process.pid}")
    (process / "clear_refs").write_text("5")
    before = mib("VmRSS")
    work()
    return mib("VmHWM") - before


def fill(api, count, size):
    for number in range(count):
        api.configmaps.create(named(f"m{number:02}", data={"a": "x" * size}))


def test_no_form_of_a_collection_is_built_whole(bare):
    (boats,) = crds.install(bare, crds.definition(bare))
    names = [f"b{number:03}" for number in range(100)]
    for name in names:
        boats.create(named(name, findings=FINDINGS))
    for method, accept, params in [
        ("GET", "application/json", {}),
        ("GET", "application/json", {"pretty": "true"}),
        ("GET", "application/yaml", {}),
        ("GET", f"application/json;as=Table;{META}", {"includeObject": "Object"}),
        ("GET", f"{PROTOBUF};as=PartialObjectMetadataList;{META}", {}),
        ("DELETE", "application/json", {}),
    ]:

        def ask(method=method, accept=accept, params=params):
            body = bare.request(method, boats.path(), headers={"Accept": accept}, params=params).content
            assert all(name.encode() in body for name in names)

        assert peak_growth_mib(bare, ask) < 50, (method, accept, params)
    assert boats.list() == []


def test_lists_from_the_store_and_the_history_and_audited_ones_are_not_held_whole():
    with Servers() as servers:
        rule = {"level": "RequestResponse", "verbs": ["list"], "resources": [{"resources": ["secrets"]}]}
        policy = servers.file("policy", {"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [rule]})
        audit = [f"--audit-policy-file={policy}", f"--audit-log-path={servers.directory}/audit.log"]
        api = servers.apiserver(*audit, f"--history-dir={servers.directory}/history")
        names, pad = [f"m{number:03}" for number in range(200)], "x" * 100_000
        for name in names:
            api.configmaps.create(named(name, data={"a": pad}))
            api.secrets.create(named(name, data={"a": pad}))
            api.events.create(named(name, message=pad, involvedObject={"namespace": api.namespace}))
        first, path = api.configmaps.get("", limit=1), api.configmaps.path()
        old = {"resourceVersion": first["metadata"]["resourceVersion"], "resourceVersionMatch": "Exact"}
        past = f"/history/at/{api.get('/history')['now']}"
        for name in names:
            api.configmaps.patch(name, {"data": {"a": "changed"}})
        for method, at, params, wanted in [
            ("GET", path, old, names),
            ("GET", path, old | {"limit": 190}, names[:190]),
            ("GET", path, {"continue": first["metadata"]["continue"]}, names[1:]),
            ("GET", path, old | {"fieldSelector": "metadata.name!=m150"}, names[:150] + names[151:]),
            ("GET", past + path, {}, names),
            ("GET", past + path, {"limit": 190}, names[:190]),
            ("GET", api.secrets.path(), {}, names),
            ("GET", api.events.path(), {}, names),
            ("DELETE", api.events.path(), {}, names),
        ]:

            def ask(_, method=method, at=at, params=params, wanted=wanted):
                response = api.request(method, at, params=params, headers={"Accept-Encoding": None})
                listed = response.json()
                assert [it["metadata"]["name"] for it in listed["items"]] == wanted
                assert len(response.content) > len(wanted) * len(pad)
                assert ("continue" in listed["metadata"]) == ("limit" in params)

            def ask_at_once(count=8 if method == "GET" else 1, ask=ask):
                with ThreadPoolExecutor(count) as pool:
                    list(pool.map(ask, range(count)))

            assert peak_growth_mib(api, ask_at_once) < 64, (method, at, params)
        assert api.events.list() == []


@pytest.mark.parametrize("protocol", ["--http1.1", "--http2"])
def test_a_stalled_reader_is_cut_off(protocol, capfd):
    with Servers() as servers:
        api = servers.apiserver("--request-timeout=5s")
        # More than the sockets' buffers take.
        fill(api, 24, 1_000_000)
        cert, key = api.session.cert
        curl = ["curl", "-sS", "--noproxy", "*", protocol, "--cacert", api.ca, "--cert", cert, "--key", key]
        url = f"{api.server}{api.configmaps.path()}?pretty=false"
        readers = [servers.spawn(*curl, it, stdout=subprocess.PIPE) for it in (url, f"{url}&watch=1")]
        log = []

        def both_are_cut_off():
            log.append(capfd.readouterr().err)
            return "".join(log).count("its client stopped reading") == 2

        eventually(both_are_cut_off)
        for reader in readers:
            assert b"m23" not in reader.communicate()[0] and reader.returncode != 0
        assert len(api.configmaps.list()) == 24


def test_a_failed_conversion_gets_a_status_or_else_breaks_the_list():
    # Together the results exceed the server's cache, so it asks again while it sends them.
    pad, failing, failing_later = "x" * 2_500_000, set(), set()

    def convert(_, review):
        asked = review.pop("request")
        objects = [it | {"apiVersion": asked["desiredAPIVersion"], "pad": pad} for it in asked["objects"]]
        names = {it["metadata"]["name"] for it in objects}
        result = {"status": "Failure", "message": "no way"} if names & failing else {"status": "Success"}
        if "b13" in names:
            failing.update(failing_later)
        return review | {"response": {"uid": asked["uid"], "result": result, "convertedObjects": objects}}

    with Servers() as servers:
        api = servers.apiserver()
        crd = crds.definition(api, v1=crds.ANYTHING, v2=crds.ANYTHING)
        config = {"url": f"https://127.0.0.1:{servers.https(convert)}/", "caBundle": servers.ca_bundle}
        webhook = {"clientConfig": config, "conversionReviewVersions": ["v1"]}
        crd["spec"]["conversion"] = {"strategy": "Webhook", "webhook": webhook}
        v1, v2 = crds.install(api, crd)
        for number in range(14):
            v1.create(named(f"b{number:02}", pad="x" * 270_000))
        failing.add("b03")
        for ask in (v2.list, v2.delete_collection):
            with rejected(500, "failed: no way"):
                ask()
        assert len(v1.list()) == 14
        failing.clear()
        failing_later.add("b03")
        with pytest.raises(requests.exceptions.ChunkedEncodingError):
            v2.list()


def test_the_audit_log_has_a_long_list():
    with Servers() as servers:
        rule = {"level": "RequestResponse", "verbs": ["list"], "resources": [{"resources": ["configmaps"]}]}
        policy = servers.file("policy", {"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [rule]})
        log = servers.directory / "audit.log"
        api = servers.apiserver(f"--audit-policy-file={policy}", f"--audit-log-path={log}")
        fill(api, 4, 100_000)
        listed = api.get(api.configmaps.path())
        eventually(lambda: json.loads(log.read_text().splitlines()[-1]).get("responseObject") == listed)
        api.request("GET", api.configmaps.path(), headers={"Accept": PROTOBUF})
        *_, as_json, _, as_protobuf = map(json.loads, log.read_text().splitlines())
        assert as_json["responseObject"]["items"] == as_protobuf["responseObject"]["items"]


def test_the_store_of_a_master_has_threads_of_its_own():
    with Servers() as servers:
        command = ["kijabi", "test-cluster", "--controllers=none", "--in-memory"]
        process = servers.spawn(*command, stdout=subprocess.PIPE, text=True)
        # A graceful stop removes its directory.
        servers.callback(process.wait)
        servers.callback(process.terminate)
        api = Api(servers.file("kubeconfig", process.stdout.readline()))

        def wakeups():
            counts = {}
            for thread in Path(f"/proc/{process.pid}/task").iterdir():
                with contextlib.suppress(OSError):
                    if "\tstore-runtime\n" in (status := (thread / "status").read_text()):
                        counts[thread] = int(re.search(r"\nvoluntary\S+\s+(\d+)", status)[1])
            return Counter(counts)

        before = wakeups()
        fill(api, 50, 1)
        assert (wakeups() - before).total() >= 50
