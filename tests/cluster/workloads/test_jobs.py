"""Jobs. Those whose exit codes matter run in real containers, side by side."""

import pytest

from harness import condition, conformance, container, eventually
from harness.lifecycle import check_lifecycle
from harness.workloads import (
    NOWHERE,
    evict,
    job,
    name_of,
    owners,
    wait_pods,
)

INDEX = "batch.kubernetes.io/job-completion-index"
FIRST_ENDS = "[ $JOB_COMPLETION_INDEX = 0 ] || sleep 600"
SUCCEEDS = container(command=["true"])


def indexed(name, script, **spec):
    return job(
        name, container(script), **{"completionMode": "Indexed", "completions": 2, "parallelism": 2, **spec}
    )


def on_exit(code, action):
    return {"rules": [{"action": action, "onExitCodes": {"operator": "In", "values": [code]}}]}


@pytest.fixture(scope="module")
def ended(module_api):
    """Starts all Jobs; the returned function waits for the end of one and returns its status."""
    flaky = container(
        "[ -e /state/ran ] || { touch /state/ran; exit 1; }",
        volumeMounts=[{"name": "state", "mountPath": "/state"}],
    )
    hung = container(livenessProbe={"exec": {"command": ["false"]}, "periodSeconds": 1, "timeoutSeconds": 20})
    by_index = "exit $JOB_COMPLETION_INDEX"
    for manifest in [
        job("flaky", flaky, {"restartPolicy": "OnFailure", "volumes": [{"name": "state", "emptyDir": {}}]}),
        job(
            "hung", hung, {"restartPolicy": "OnFailure", "terminationGracePeriodSeconds": 30}, backoffLimit=1
        ),
        indexed("per-index", by_index, backoffLimitPerIndex=1),
        indexed(
            "all", "echo $JOB_COMPLETION_INDEX $(hostname)", successPolicy={"rules": [{"succeededCount": 2}]}
        ),
        indexed("by-count", FIRST_ENDS, successPolicy={"rules": [{"succeededCount": 1}]}),
        indexed("by-index", FIRST_ENDS, successPolicy={"rules": [{"succeededIndexes": "0"}]}),
        indexed("fail-index", by_index, backoffLimitPerIndex=3, podFailurePolicy=on_exit(1, "FailIndex")),
        indexed("max-failed", "false", parallelism=1, backoffLimitPerIndex=0, maxFailedIndexes=0),
        job("fail-job", container("exit 42"), completions=3, podFailurePolicy=on_exit(42, "FailJob")),
    ]:
        module_api.jobs.create(manifest)

    def wait(name, type, reason):
        found = module_api.jobs.wait_condition(name, type)
        interim = {"Complete": "SuccessCriteriaMet", "Failed": "FailureTarget"}[type]
        assert condition(found, type)["reason"] == condition(found, interim)["reason"] == reason
        status = found["status"]
        assert (status.get("active", 0), status["ready"], status["terminating"]) == (0, 0, 0)
        return status

    return wait


@conformance(
    "Indexed job with completion indexes and specified hostname", "succeeded when all indexes succeeded"
)
def test_indexed_pods_know_their_index(real, ended):
    assert ended("all", "Complete", "SuccessPolicy")["completedIndexes"] == "0,1"
    for index, one in enumerate(wait_pods(real, "all", 2, bool)):
        assert one["metadata"]["annotations"][INDEX] == one["metadata"]["labels"][INDEX] == str(index)
        assert real.logs(name_of(one)) == f"{index} all-{index}\n"


def test_a_container_that_exits_with_0_when_its_probe_kills_it_is_no_success(ended):
    assert "succeeded" not in ended("hung", "Failed", "BackoffLimitExceeded")


@conformance("ignore failure matching on DisruptionTarget condition")
def test_an_eviction_can_be_ignored(real):
    policy = {"rules": [{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}]}
    script = "until [ -e /done ]; do sleep 1; done; sleep 1"
    real.jobs.create(indexed("evicted", script, completions=1, backoffLimit=0, podFailurePolicy=policy))
    evict(real, name_of(wait_pods(real, "evicted", 1)[0]))
    real.exec(name_of(wait_pods(real, "evicted", 1)[0]), "touch /done", check=False)
    assert "failed" not in real.jobs.wait_condition("evicted", "Complete")["status"]


@conformance("successPolicy succeededCount rule", "successPolicy succeededIndexes rule")
def test_a_success_policy_ends_the_other_indexes(ended):
    for name in ("by-count", "by-index"):
        status = ended(name, "Complete", "SuccessPolicy")
        assert (status["completedIndexes"], status.get("failed", 0)) == ("0", 0)


@conformance("pod failure policy on exit code to fail the job early")
def test_an_exit_code_fails_the_job(ended):
    assert ended("fail-job", "Failed", "PodFailurePolicy")["failed"] == 1


@conformance("number of failed indexes exceeds maxFailedIndexes")
def test_max_failed_indexes(ended):
    status = ended("max-failed", "Failed", "MaxFailedIndexesExceeded")
    assert (status["failedIndexes"], status["failed"]) == ("0", 1)


@conformance("despite some failing when using backoffLimitPerIndex", "when the FailIndex action is matched")
def test_indexes_fail_on_their_own(ended):
    for name, failed in (("fail-index", 1), ("per-index", 2)):
        status = ended(name, "Failed", "FailedIndexes")
        assert (status["completedIndexes"], status["failedIndexes"]) == ("0", "1")
        assert (status["succeeded"], status["failed"]) == (1, failed)


@conformance("tasks sometimes fail and are locally restarted")
def test_a_container_is_restarted_in_place(real, ended):
    assert ended("flaky", "Complete", "CompletionsReached")["succeeded"] == 1
    assert wait_pods(real, "flaky", 1, bool)[0]["status"]["containerStatuses"][0]["restartCount"] == 1


@conformance("Job should adopt matching orphans", "Job should delete a job")
def test_adoption_release_and_deletion(api):
    api.jobs.create(job("work", parallelism=2, completions=4))
    name = name_of(wait_pods(api, "work", 2)[0])
    api.pods.patch(name, {"metadata": {"ownerReferences": None}})
    api.pods.wait(name, lambda one: owners(one) == ["work"])
    api.pods.patch(name, {"metadata": {"labels": None}})
    api.pods.wait(name, lambda one: not owners(one) and not one["metadata"].get("finalizers"))
    wait_pods(api, "work", 2)
    api.jobs.delete("work", {"propagationPolicy": "Background"})
    api.jobs.wait_gone("work")
    eventually(lambda: api.pods.names() == [name])


@conformance("should apply changes to a job status", "should manage the lifecycle of a job")
def test_verbs_status_and_suspension(api):
    api.jobs.create(job("work", suspend=True))
    api.jobs.wait_condition("work", "Suspended")
    assert not api.pods.list()
    resumed = api.jobs.patch("work", {"metadata": {"labels": {"a": "b"}}, "spec": {"suspend": False}})
    assert resumed["metadata"]["labels"]["a"] == "b"
    api.jobs.wait("work", lambda one: one["status"]["ready"] == 1)
    custom = {"type": "Custom", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}
    patch = {"metadata": {"annotations": {"by": "patch"}}, "status": {"conditions": [custom]}}
    assert api.jobs.patch("work/status", patch)["metadata"]["annotations"]["by"] == "patch"
    api.jobs.update("work/status", lambda body: condition(body, "Custom").update(reason="Updated"))
    assert condition(api.jobs.get("work/status"), "Custom")["reason"] == "Updated"
    check_lifecycle(api.jobs, job("a", suspend=True), job("b", suspend=True))


def test_a_deadline_ends_a_job_whose_pod_was_never_scheduled(api):
    api.jobs.create(job("late", pod=NOWHERE, activeDeadlineSeconds=2, podReplacementPolicy="Failed"))
    assert condition(api.jobs.wait_condition("late", "Failed"), "Failed")["reason"] == "DeadlineExceeded"
    wait_pods(api, "late", 0)


def test_ttl_after_finished_and_managed_by(api):
    api.jobs.create(job("foreign", managedBy="example.com/queue"))
    api.jobs.create(job("short", SUCCEEDS, completions=30, parallelism=10))
    assert api.jobs.wait_condition("short", "Complete")["status"]["succeeded"] == len(api.pods.list()) == 30
    api.jobs.patch("short", {"spec": {"ttlSecondsAfterFinished": 0}})
    api.jobs.wait_gone("short")
    assert not api.pods.list() and not api.jobs.get("foreign")["status"]


def test_pods_whose_finalizer_cannot_be_removed_do_not_hold_up_the_others(api):
    # More pods are refused than the controller patches at once.
    count, free = 80, 8
    api.jobs.create(
        job("wide", container(), NOWHERE, completionMode="Indexed", completions=count, parallelism=count)
    )
    eventually(lambda: len(api.pods.list()) == count)
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["UPDATE"], "resources": ["pods"]}
    policy = {
        "matchConstraints": {
            "resourceRules": [rule],
            "objectSelector": {"matchLabels": {"job-name": "wide"}},
        },
        "validations": [{"expression": f"object.metadata.labels['{INDEX}'].endsWith('5')"}],
    }
    binding = {"policyName": "frozen", "validationActions": ["Deny"]}
    api.validatingadmissionpolicies.create({"metadata": {"name": "frozen"}, "spec": policy})
    api.validatingadmissionpolicybindings.create({"metadata": {"name": "frozen"}, "spec": binding})
    api.jobs.patch("wide", {"spec": {"suspend": True}})
    eventually(lambda: sum("finalizers" in pod["metadata"] for pod in api.pods.list()) == count - free)


@pytest.mark.parametrize("verb", ["create", "apply"])
def test_only_a_job_without_labels_gets_the_generated_ones(api, verb):
    def labels(name, **metadata):
        sent = job(name) | {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name, **metadata}}
        if verb == "create":
            return api.jobs.create(sent, dryRun="All")["metadata"]["labels"]
        return api.jobs.patch(name, sent, "apply", fieldManager="test", dryRun="All")["metadata"]["labels"]

    assert labels("own", labels={"app": "own"}) == {"app": "own"}
    assert labels("none")["job-name"] == "none"
