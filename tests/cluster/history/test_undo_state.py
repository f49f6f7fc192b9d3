"""`kijabi undo` leaves what running programs wrote for themselves, and starts no Job a second time."""

import os

import pytest

from harness import eventually, pod
from harness.commands import Shell, editor, follow, has, moment
from harness.objects import named
from harness.workloads import job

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


def test_edits_of_pipelines_and_gitops_tools_go_back(hollow, sh):
    tools = {
        "script": account(hollow, sh, "script", has_pod=False, agent="OpenAPI-Generator/31.0.0/python"),
        "argo": account(hollow, sh, "argo", agent="argocd-application-controller/v0.0.0"),
        "runner": account(hollow, sh, "runner", agent="kubectl/v1.34.3"),
        "remote": account(hollow, sh, "remote", home=hollow.new_namespace(), agent="sync/1"),
    }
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


def test_a_lock_whose_renewals_were_merged_is_still_state(servers, tmp_path):
    api = servers.apiserver(f"--history-dir={servers.directory}/history", "--history-budget=1Mi")
    api = api.within("default")
    sh = Shell(api.kubeconfig, tmp_path)
    api.get("/history")
    db = account(api, sh)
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
