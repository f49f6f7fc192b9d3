"""`kijabi undo` leaves what running programs wrote for themselves, and starts no Job a second time."""

import os

import pytest

from harness import container, eventually, pod
from harness.commands import Shell, editor, follow, has, moment
from harness.objects import named
from harness.workloads import job, workload

from .scene import Scene
from .test_undo_contract import owned, uid
from .test_undo_incidents import rewind


def account(api, sh, name="db", home=None, has_pod=True, agent="Patroni/4.0"):
    """A client that may edit the namespace, as a service account of `home` or of the namespace itself."""
    home = home or api
    home.serviceaccounts.create(named(name))
    if has_pod:
        home.pods.create(pod(name, serviceAccountName=name))
    subject = f"--serviceaccount={home.namespace}:{name}"
    sh(f"kubectl create rolebinding {name} --clusterrole=cluster-admin {subject}")
    client = api.as_user(sh(f"kubectl create token {name} -n {home.namespace}").strip())
    client.session.headers["User-Agent"] = agent
    eventually(lambda: client.configmaps.list() is not None)
    return client


def lock(leader):
    return {"metadata": {"name": "lock", "annotations": {"leader": leader}}}


def leader(api):
    return api.configmaps.get("lock")["metadata"]["annotations"]["leader"]


def test_a_programs_state_stays_and_is_named_unless_it_is_asked_for(hollow, sh):
    db, alice = account(hollow, sh), editor(hollow, sh, "alice")
    scene = Scene(hollow, sh).deploy(replicas=0)
    db.configmaps.create(lock("db-0"))
    db.secrets.create(owned(named("done"), db.pods.create(pod("done", schedulerName="none"))))
    undo = rewind(hollow)
    scene.kubectl("set image deploy/web main=web:broken")
    db.configmaps.patch("lock", lock("db-1"))
    db.pods.delete("done")
    hollow.secrets.wait_gone("done")
    db.pods.create(pod("worker", schedulerName="none"))
    db.session.headers["User-Agent"] = "kubectl/v1.34.3"
    db.pods.patch("db", {"metadata": {"labels": {"role": "primary"}}})

    has(alice(undo), "--include-state: configmap/lock, pod/db, pod/done, pod/worker", "web restored")
    assert (leader(hollow), hollow.pods.names(), hollow.secrets.names()) == ("db-1", ["db", "worker"], [])
    assert hollow.pods.get("db")["metadata"]["labels"]["role"] == "primary"
    assert sh.json(undo)["items"] == []
    sh(f"{undo} --include-state --wait 0")
    assert (leader(hollow), hollow.secrets.names()) == ("db-0", ["done"])
    eventually(lambda: hollow.pods.names() == ["db", "done"])


def test_the_failover_of_an_operator_in_another_namespace_stays(hollow, sh):
    operator = account(hollow, sh, home=hollow.new_namespace(), agent="db-operator/1.0")
    scene = Scene(hollow, sh).deploy(replicas=0)
    scene.make("services", "writers", spec={"selector": {"pod": "db-0"}, "ports": [{"port": 5432}]})
    operator.configmaps.create(lock("db-0"))
    undo = rewind(hollow)
    scene.kubectl("set image deploy/web main=web:broken")
    operator.services.patch("writers", {"spec": {"selector": {"pod": "db-1"}}})
    operator.configmaps.patch("lock", lock("db-1"))
    has(sh(undo), "--include-state: configmap/lock, service/writers", "web restored")
    assert (leader(hollow), hollow.services.get("writers")["spec"]["selector"]) == ("db-1", {"pod": "db-1"})


def test_a_lock_stays_although_its_account_last_wrote_without_a_pod(hollow, sh):
    db = account(hollow, sh)
    db.configmaps.create(lock("db-0"))
    undo = rewind(hollow)
    db.configmaps.patch("lock", lock("db-1"))
    hollow.pods.delete("db")
    hollow.pods.wait_gone("db")
    db.configmaps.create(named("hook"))
    sh(f"{undo} --wait 0")
    assert leader(hollow) == "db-1"


def test_edits_of_pipelines_and_gitops_tools_go_back(hollow, sh):
    tools = {
        "script": account(hollow, sh, "script", has_pod=False, agent="OpenAPI-Generator/31.0.0/python"),
        "argo": account(hollow, sh, "argo", agent="argocd-application-controller/v0.0.0"),
        "runner": account(hollow, sh, "runner", agent="kubectl/v1.34.3"),
        "remote": account(hollow, sh, "remote", hollow.new_namespace(), has_pod=False, agent="sync/1"),
        "flux": account(hollow, sh, "flux", hollow.new_namespace(), agent="kustomize-controller/v1"),
    }
    # This is another account, whose pod says nothing of the remote one.
    hollow.serviceaccounts.create(named("remote"))
    hollow.pods.create(pod("namesake", serviceAccountName="remote"))
    updater = account(hollow, sh, "updater", agent="keel/v0.0.0")
    scene = Scene(hollow, sh).deploy(replicas=0).make("configmaps", "pruned")
    for name in tools:
        scene.make("configmaps", name, data={"a": "good"})
    undo = rewind(hollow)
    for name, tool in tools.items():
        tool.configmaps.patch(name, {"data": {"a": "bad"}})
    updater.deployments.patch("web", {"spec": {"paused": True}})
    updater.configmaps.delete("pruned")
    assert "--include-state" not in sh(undo)
    assert [hollow.configmaps.get(name)["data"] for name in tools] == [{"a": "good"}] * len(tools)
    assert hollow.configmaps.get("pruned") and "paused" not in hollow.deployments.get("web")["spec"]


def test_pods_that_keep_no_state_do_not_make_a_pipeline_a_program(hollow, sh):
    tools = {it: account(hollow, sh, it, has_pod=False, agent="python/3") for it in ("ended", "step", "own")}
    hollow.pods.create(pod("ended", serviceAccountName="ended", schedulerName="none"))
    hollow.pods.patch("ended/status", {"status": {"phase": "Succeeded"}})
    hollow.jobs.create(job("step", pod={"serviceAccountName": "step"}))
    tools["own"].deployments.create(
        workload("web", {"containers": [container()], "serviceAccountName": "own"})
    )
    eventually(lambda: len(hollow.pods.names()) == 3)
    hollow.configmaps.create(named("settings"))
    undo = rewind(hollow) + " --wait 0"
    for name in ("ended", "step"):
        tools[name].configmaps.patch("settings", {"data": {name: "bad"}})
    tools["own"].deployments.patch("web", {"spec": {"paused": True}})
    tools["ended"].deployments.patch("web/scale", {"spec": {"replicas": 7}})
    assert "--include-state" not in sh(undo)
    spec = hollow.deployments.get("web")["spec"]
    assert "data" not in hollow.configmaps.get("settings") and "paused" not in spec and spec["replicas"] != 7


def test_a_workload_that_is_left_as_a_programs_state_makes_the_undo_incomplete(hollow, sh):
    agent = account(hollow, sh)
    agent.deployments.create(workload("web", replicas=0))
    undo = rewind(hollow) + " --wait 0"
    agent.deployments.patch("web", {"spec": {"template": {"metadata": {"labels": {"a": "bad"}}}}})
    has(sh.incomplete(undo), "deployment/web keeps a program's change")
    agent.deployments.delete("web")
    follow(sh, sh.incomplete(undo), "kijabi undo deployment/web")
    assert "a" not in hollow.deployments.get("web")["spec"]["template"]["metadata"]["labels"]


@pytest.mark.parametrize("accident", ["edited", "deleted", "created again", "namespace"])
def test_an_accident_that_hits_a_lock_does_not_bring_the_old_leader_back(hollow, sh, accident):
    db = account(hollow, sh)
    db.configmaps.create(lock("db-0"))
    undo = rewind(hollow) + " --wait 0"
    sh("kubectl label cm/lock team=b")
    db.configmaps.patch("lock", lock("db-1"))
    if accident != "edited":
        sh(f"kubectl delete ns {hollow.namespace}" if accident == "namespace" else "kubectl delete cm/lock")
    if accident == "created again":
        db.configmaps.create(lock("db-1"))
        has(sh.incomplete(undo), "a running program has created it again")
    else:
        has(sh(undo), "configmap/lock")
        assert sh.json(undo)["items"] == []
    assert leader(hollow) == "db-1" and "labels" not in hollow.configmaps.get("lock")["metadata"]


@pytest.fixture
def small(servers, tmp_path):
    """A history in which an object's burst has 16 KiB, a shell for it, and a program's client."""
    api = servers.apiserver(f"--history-dir={servers.directory}/history", "--history-budget=1Mi")
    api = api.within("default")
    sh = Shell(api.kubeconfig, tmp_path, "default")
    api.get("/history")
    return api, sh, account(api, sh)


def renew(client, leader, count):
    for _ in range(count):
        client.configmaps.patch("lock", lock(leader) | {"data": {"a": os.urandom(500).hex()}})


def test_an_edit_among_merged_renewals_keeps_its_author(small):
    api, sh, db = small
    db.configmaps.create(lock("db-0"))
    renew(db, "db-0", 60)
    undo = rewind(api)
    sh("kubectl label cm/lock team=b")
    renew(db, "db-1", 3)
    sh(undo)
    assert leader(api) == "db-1" and "labels" not in api.configmaps.get("lock")["metadata"]


def test_a_lock_whose_authors_are_lost_keeps_its_last_state_and_is_incomplete(small):
    api, sh, db = small
    db.configmaps.create(lock("db-0"))
    for _ in range(40):
        renew(db, "db-0", 1)
        renew(api, "db-0", 1)
    undo = rewind(api)
    renew(db, "db-1", 2)
    has(sh.incomplete(undo), "configmap/lock keeps a change of an unknown author")
    api.configmaps.delete("lock")
    sh.incomplete(undo)
    assert leader(api) == "db-1"


def test_a_lock_whose_renewals_were_merged_is_still_state(small):
    api, sh, db = small
    db.configmaps.create(lock("db-0"))
    for renewal in range(60):
        if renewal == 50:
            then = moment(api)
        db.configmaps.patch("lock", lock(f"db-{renewal}") | {"data": {"a": os.urandom(500).hex()}})
    (change,) = api.get("/history/changes", namespace="default", since=then, state="true")["items"]
    assert change["missingSince"] < then and change["state"]
    has(sh(f"kijabi undo -n default --to {then} -y"), "--include-state: configmap/lock")
    assert leader(api) == "db-59"


@pytest.mark.parametrize("form", ["time", "action"])
def test_a_job_that_has_run_runs_again_only_by_name(hollow, sh, form):
    for name in ("failed", "halfway"):
        hollow.jobs.create(job(name, backoffLimit=0))
        hollow.jobs.wait(name, lambda it: it["status"].get("ready"))
    undo = rewind(hollow) if form == "time" else "kijabi undo -y"
    hollow.jobs.patch("failed", {"spec": {"activeDeadlineSeconds": 1}})
    hollow.jobs.wait_condition("failed", "Failed")
    sh("kubectl delete jobs --all")
    text = has(sh.incomplete(undo), "again: job/failed", "job/halfway was deleted while it ran")
    assert hollow.jobs.names() == []
    follow(sh, text, "kijabi undo job/halfway")
    restarted = uid(hollow.jobs, "halfway")
    sh(undo)
    assert hollow.jobs.names() == ["halfway"] and uid(hollow.jobs, "halfway") == restarted


def test_work_that_was_stopped_halfway_does_not_start_again(hollow, sh):
    names, running = (
        ("suspended", "deleted", "replaced"),
        {"annotations": {"hollow.kijabi.io/outcome": "run"}},
    )
    for name in names:
        hollow.jobs.create(job(name, suspend=name == "deleted"))
    hollow.pods.create(pod("bare", metadata=running, restartPolicy="Never"))
    hollow.pods.wait("bare", lambda it: it["status"]["phase"] == "Running")
    undo = rewind(hollow) + " --wait 0"
    hollow.jobs.patch("deleted", {"spec": {"suspend": False}})
    for name in names:
        hollow.jobs.wait(name, lambda it: it["status"].get("ready"))
        hollow.jobs.patch(name, {"spec": {"suspend": True}})
        hollow.jobs.wait(name, lambda it: not it["status"].get("ready") and not it["status"].get("active"))
    sh("kubectl delete job/deleted job/replaced pod/bare")
    hollow.jobs.create(job("replaced", container("true"), suspend=True))
    text = has(
        sh.incomplete(undo),
        "job/suspended was suspended while it ran",
        "job/deleted was deleted while it ran",
        "job/replaced was replaced",
        "pod/bare was deleted while it ran",
    )
    assert hollow.jobs.names() == ["replaced", "suspended"] and "bare" not in hollow.pods.names()
    assert hollow.jobs.get("suspended")["spec"]["suspend"]
    follow(sh, text, "kijabi undo job/suspended")
    assert not hollow.jobs.get("suspended")["spec"]["suspend"]
