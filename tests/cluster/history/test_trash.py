"""The trash: Secrets on API servers of the tests' own, volumes on a node with a small disk."""

import base64
import os
from pathlib import Path

import pytest

from harness import IMAGE, eventually, images, lab
from harness.commands import Shell, editor, has
from harness.objects import named
from harness.pods import condition
from harness.private_node import NAME, empty_machine
from harness.servers import stop
from harness.storage import claim, mounting, persistent_volume, sized_claim
from harness.workloads import wait_pods

from .test_api import TOKENS, grant, refused, rule
from .test_undo_volumes import CLAIM, database, volume_of

VALUE = base64.b64encode(b"swordfish").decode()


def kept(api, **params):
    return api.get("/history/trash", namespace=api.namespace, **params)["items"]


def discard(api, name, value=VALUE, **fields):
    api.secrets.create(named(name, data={"a": value}, **fields))
    api.secrets.delete(name)


def test_a_kept_secret_is_encrypted_and_only_for_its_own_tenant(servers, tmp_path):
    rules = [{"level": "Metadata", "resources": [{"resources": ["secrets"]}]}, {"level": "RequestResponse"}]
    policy = servers.file("policy", {"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": rules})
    store, log = servers.store(), servers.directory / "audit.log"
    flags = [
        f"--history-dir={servers.directory}/history",
        "--token-auth-file=" + servers.file("tokens", TOKENS),
    ]
    api = servers.apiserver(
        *flags, f"--audit-policy-file={policy}", f"--audit-log-path={log}", store=store
    ).within("shop")
    api.namespaces.create(named("shop"))
    grant(api, "bob", rule("get list", "secrets"))
    grant(api, "alice", rule("get list create", "secrets"))
    alice, bob, sh = api.as_user("alice"), api.as_user("bob"), Shell(api.kubeconfig, tmp_path, "shop")
    # Among the writes of a server's start, the namespace may be dated as late as it is recorded.
    eventually(lambda: has(sh("kijabi history namespace/shop"), "namespace/shop created"))
    discard(api, "token", type="bootstrap.kubernetes.io/token")
    discard(api, "db")
    (item,) = eventually(lambda: kept(alice))
    it = {"namespace": "shop", "id": item["id"]}
    assert alice.get("/history/trash", **it)["data"] == {"a": VALUE}
    assert refused(bob.get, "/history/trash", **it).code == 403
    for method, params in [
        ("DELETE", {"namespace": "shop"}),
        ("PUT", {"retentionSeconds": 0}),
        ("GET", {"node": "a"}),
    ]:
        assert refused(alice.request, method, "/history/trash", params=params).code == 403
    assert refused(api.get, "/history/trash", namespace="..", id="x").code == 400

    stored = Shell(api.kubeconfig, tmp_path / "store")(
        f"etcdctl --endpoints={next(iter(store))} get --prefix /registry/kijabi-trash/ -w fields"
    )
    shown = [
        sh(f"kijabi {it}")
        for it in (
            "history -o json",
            "trash -o json",
            "undo secret/db --dry-run -o json",
            "undo secret/db --dry-run",
        )
    ]
    logged = eventually(lambda: has(log.read_text(), item["id"], "dryRun"))
    assert not any(VALUE in text for text in [has(stored, item["id"]), logged, *shown])

    # No controller runs, so her role outlasts the namespace, as if the next tenant had been given it.
    api.namespaces.delete("shop")
    api.namespaces.replace("shop/finalize", api.namespaces.get("shop") | {"spec": {}})
    api.namespaces.create(named("shop"))
    assert kept(alice) == [] and refused(alice.get, "/history/trash", **it).code == 404
    has(eventually(lambda: sh("kijabi undo secret/db -y")), "namespace/shop was created again since")
    assert api.secrets.get("db")["data"] == {"a": VALUE}


def test_an_existing_cluster_keeps_nothing_until_it_is_told_to(servers, tmp_path):
    store = servers.store()
    stop(servers.apiserver(store=store).process)
    api = servers.apiserver(f"--history-dir={servers.directory}/history", store=store).within("default")
    sh = Shell(api.kubeconfig, tmp_path)
    api.get("/history")
    discard(api, "early")
    has(sh.fails("kijabi undo secret/early -y"), "the trash is off")
    has(sh.fails("kijabi trash --keep 9999h"), "between 0 and 30 days")
    sh("kijabi trash --keep 1s")
    discard(api, "brief")
    eventually(lambda: kept(api) == [])
    has(sh.fails("kijabi undo secret/brief -y"), "expired")
    sh("kijabi trash --keep 24h")
    discard(api, "one")
    discard(api, "two")
    has(sh.fails("kijabi trash --empty", "n\n"), "secret/one deleted", "kept until", "nothing was changed")
    sh("kijabi trash secret/one --empty -y")
    assert [it["name"] for it in kept(api)] == ["two"]
    sh("kijabi trash --keep 0 -y")
    assert kept(api) == []


def test_an_older_password_never_stands_in_for_an_expired_one(servers, tmp_path):
    api = servers.apiserver(f"--history-dir={servers.directory}/history").within("default")
    sh = Shell(api.kubeconfig, tmp_path)
    api.get("/history")
    api.secrets.create(named("db", stringData={"a": "revoked"}))
    api.secrets.patch("db", {"data": {"a": VALUE}})
    sh("kijabi trash --keep 1s")
    sh("kubectl delete secret/db")
    eventually(lambda: len(kept(api)) == 1)
    has(sh.incomplete("kijabi undo -y"), "secret/db cannot be restored")
    has(sh.fails("kijabi undo secret/db -y"), "expired")
    assert api.secrets.names() == []


@pytest.mark.parametrize("resource", ["secrets", pytest.param("*.*", marks=pytest.mark.long)])
def test_kept_secrets_need_the_key_that_encrypted_them_at_rest(servers, tmp_path, resource):
    store = servers.store()

    def start(*names):
        keys = [{"name": it, "secret": base64.b64encode(it.encode() * 8).decode()} for it in names]
        config = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration"}
        config["resources"] = [{"resources": [resource], "providers": [{"aesgcm": {"keys": keys}}]}]
        flag = "--encryption-provider-config=" + servers.file("keys", config)
        api = servers.apiserver(flag, f"--history-dir={servers.directory}/history", store=store)
        api.get("/history")
        return api.within("default"), Shell(api.kubeconfig, tmp_path / "-".join(names))

    api, sh = start("old")
    discard(api, "one")
    discard(api, "two")
    api.secrets.create(named("db", stringData={"a": "revoked"}))
    api.secrets.patch("db", {"data": {"a": VALUE}})
    api.get("/history")
    stop(api.process)
    api, sh = start("new", "old")
    sh("kijabi undo secret/one -y")
    # Taking back a rewrite under the new key must not take back the edit before it.
    sh("kubectl replace -f -", sh("kubectl get secret/db -o json"))
    sh.incomplete("kijabi undo -y")
    assert [it["data"] for it in api.secrets.list()] == [{"a": VALUE}] * 2
    if resource == "secrets":
        stop(api.process)
        has(start("new")[1].fails("kijabi undo secret/two -y"), "the key that encrypted two is gone")


def test_superseded_records_give_way_to_the_budget_before_a_password(servers, tmp_path):
    api = servers.apiserver(f"--history-dir={servers.directory}/history").within("default")
    sh = Shell(api.kubeconfig, tmp_path)
    api.get("/history")
    discard(api, "db")
    for index, status in enumerate(["deployed"] + ["superseded"] * 3):
        record = {"type": "helm.sh/release.v1", "stringData": {"release": "x" * 900_000}}
        api.secrets.create({"metadata": {"name": f"r{index}", "labels": {"status": status}}, **record})
        api.secrets.delete(f"r{index}")
    has(sh.fails("kijabi trash --budget much"), "such as 64Mi")
    has(sh.fails("kijabi trash --budget 1Ti"), "between 4Mi and 256Mi")
    has(sh.fails("kijabi trash --budget 4Mi", "n\n"), "nothing was changed")
    has(sh("kijabi trash --budget 4Mi -y"), "4.0 MiB")
    assert [it["name"] for it in kept(api)] == ["db", "r0", "r2", "r3"]


def test_older_secrets_give_way_to_those_of_a_larger_namespace(servers):
    api = servers.apiserver(f"--history-dir={servers.directory}/history")
    large = base64.b64encode(b"x" * 500_000).decode()
    for name, count in [*((f"ci-{run}", 1) for run in range(5)), ("shop", 2)]:
        api.namespaces.create(named(name))
        for index in range(count):
            discard(api.within(name), f"s{index}", large)
    api.request("PUT", "/history/trash", params={"budgetBytes": 4 << 20})
    left = [it["namespace"] for it in api.get("/history/trash")["items"]]
    assert left == ["ci-1", "ci-2", "ci-3", "ci-4", "shop", "shop"]


@pytest.mark.long
def test_a_namespace_that_floods_the_trash_loses_only_its_own(servers):
    quiet = servers.apiserver(f"--history-dir={servers.directory}/history").within("default")
    loud = quiet.within("kube-public")
    discard(quiet, "db")
    for index in range(32):
        discard(loud, f"s{index}", base64.b64encode(os.urandom(1_000_000)).decode())
    eventually(lambda: sum(it["bytes"] for it in kept(loud)) < 38 << 20)
    assert kept(loud)[-1]["name"] == "s31" and len(kept(quiet)) == 1


@pytest.mark.parametrize("is_recorded", [True, False])
def test_a_trashed_volume_keeps_its_claim(servers, tmp_path, is_recorded):
    api = servers.apiserver(f"--history-dir={servers.directory}/history").within("default")
    sh, claims = Shell(api.kubeconfig, tmp_path), api.persistentvolumeclaims
    api.get("/history")
    wanted = claim("data", volumeName="pvc-1", storageClassName="local-path")
    wanted["metadata"]["labels"] = {"app": "db"}
    holder = {"namespace": "default", "name": "data", "uid": claims.create(wanted)["metadata"]["uid"]}
    volume = persistent_volume(
        "pvc-1", hostPath={"path": "/a"}, storageClassName="local-path", claimRef=holder
    )
    volume["metadata"]["labels"] = {"kijabi/node": "a"}
    api.persistentvolumes.create(volume)
    # The steps of the controllers and of the node.
    claims.delete("data")
    claims.patch("data", {"metadata": {"finalizers": None}})
    api.persistentvolumes.delete("pvc-1")
    if not is_recorded:
        sh("kijabi history pvc/data --erase -y")
    api.request("POST", "/history/trash", params={"node": "a", "name": "pvc-1"})
    api.persistentvolumes.patch("pvc-1", {"metadata": {"finalizers": None}})
    sh("kijabi history pvc/data --erase -y")

    has(sh("kijabi undo pvc/data -y"), "as the trash keeps it", "pvc-1 taken from the trash")
    back = claims.get("data")
    assert back["metadata"].get("labels") == ({"app": "db"} if is_recorded else None)
    assert (back["spec"]["volumeName"], back["spec"]["storageClassName"]) == ("pvc-1", "local-path")
    assert api.persistentvolumes.get("pvc-1")["spec"]["claimRef"]["uid"] == back["metadata"]["uid"]


def test_a_volume_comes_back_and_is_never_replaced_by_an_empty_one_unasked(api, sh):
    database(api, {"whenDeleted": "Delete"})
    volume = volume_of(api)
    trash = Path(api.persistentvolumes.get(volume)["spec"]["local"]["path"]).with_name(".trash")
    api.exec("db-0", "echo orders >/data/table")
    sh(f"kubectl delete namespace {api.namespace}")
    has(sh(f"kijabi undo -n {api.namespace} -y"), f"{volume} back from the trash")
    wait_pods(api, "db", 1)
    assert api.exec("db-0", "cat /data/table") == "orders\n"

    sh("kubectl delete sts/db")
    api.persistentvolumes.wait_gone(volume)
    assert any(trash.glob(f"*{volume}"))
    has(sh(f"kijabi trash pvc/{CLAIM} --empty", "y\n"), f"pvc/{CLAIM} deleted; {volume}", "removed: 1")
    has(sh.fails("kijabi undo sts/db -y"), "may have expired", "nothing was written", "--allow-empty-volumes")
    assert api.statefulsets.names() == api.persistentvolumeclaims.names() == []
    eventually(lambda: not any(trash.glob(f"*{volume}")))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_tenant_takes_a_volume_back_and_the_trash_gives_way(tmp_path):
    with empty_machine() as node:
        node.agent.mkdir(parents=True)
        disk = tmp_path / "disk"
        script = f"truncate -s 400M {disk}; mkfs.ext4 -qm0 {disk}; mount -o loop {disk} {node.agent}"
        lab.run(*node.enter, "sh", "-ec", script)
        node.restart()
        api = node.api.new_namespace()
        archive, socket = tmp_path / "busybox.tar", node.agent / "containerd/c.sock"
        archive.write_bytes(images.archive(IMAGE))
        lab.run(*node.enter, "ctr", "-a", socket, "-n", "k8s.io", "images", "import", archive)
        alice = editor(api, Shell(api.kubeconfig, tmp_path, api.namespace), "alice")

        def use_and_delete(name, size):
            sized_claim(api, name, size)
            api.run(mounting(name, {"data": name}, f"echo {name} >/data/file"))
            api.pods.delete(name)
            alice(f"kubectl delete pvc/{name}")

        def holds(*claims):
            eventually(lambda: tuple(it["claim"] for it in kept(api)) == claims, f"{claims} in the trash")

        use_and_delete("a", "16Mi")
        has(alice("kijabi undo -y"), "taken from the trash")
        api.start(mounting("reader", {"data": "a"}))
        assert api.exec("reader", "cat /data/file") == "a\n"

        # A new volume needs the room, then the budget is exceeded, then the disk fills up.
        for name, size in [("b", "180Mi"), ("c", "180Mi"), ("d", "64Mi")]:
            use_and_delete(name, size)
            holds(name)
        fill = f"fallocate -l $(($(df --output=avail {node.agent} | tail -1) - 28000))K {node.agent}/ballast"
        lab.run(*node.enter, "sh", "-ec", fill)
        holds()
        assert condition(api.nodes.get(NAME), "DiskPressure")["status"] == "False"
        assert api.exec("reader", "cat /data/file") == "a\n"
