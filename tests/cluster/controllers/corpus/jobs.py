"""Jobs: completions, indexes, limits, failure and success policies, suspension, TTL and ownership."""

from ..play import HOUR, SLOW, each, scenario, template

INDEXED = {"completionMode": "Indexed"}
MODES = {"plain": {}, "indexed": INDEXED}
MANUAL = {"manualSelector": True, "selector": {"matchLabels": {"app": "app"}}}
INIT = {"initContainers": [{"name": "init", "image": "init"}]}


def job(play, completions=None, parallelism=None, **spec):
    play.create("Job", completions=completions, parallelism=parallelism, **spec)


def on_codes(action, operator, *values, **fields):
    return {"action": action, "onExitCodes": {"operator": operator, "values": values, **fields}}


def on_condition(action, type="DisruptionTarget", **fields):
    return {"action": action, "onPodConditions": [{"type": type, **fields}]}


def rules(*rules):
    return {"podFailurePolicy": {"rules": rules}}


@each(
    plain={},
    indexed=INDEXED,
    per_index=INDEXED | {"backoffLimitPerIndex": 1},
    manual=MANUAL,
    own_variable=INDEXED
    | {
        "template": template(
            hostname="mine",
            containers=[{"name": "main", "image": "v1", "env": [{"name": "JOB_COMPLETION_INDEX"}]}],
        )
    },
    long_name=INDEXED | {"name": "a" * 60},
)
def job_pods(play, **spec):
    play.seen.whole_pods = True
    job(play, 1, **{"template": template(**INIT)} | spec)


@each(**MODES)
def job_completions(play, **spec):
    job(play, 4, 2, **spec)
    play.ready(count=1)
    for _ in range(3):
        play.exit(0)
    play.exit(0, "ready")


@each(**MODES)
def job_of_nothing(play, **spec):
    job(play, 0, **spec)


@each(**MODES)
def job_parallelism(play, **spec):
    job(play, 3, 0, **spec)
    play.edit(parallelism=5)
    play.ready(count=1)
    play.edit(parallelism=1)
    play.edit(parallelism=0)


@each(succeeds={"code": 0}, fails={"code": 1})
def job_work_queue(play, code):
    job(play, None, 2)
    play.exit(0)
    play.exit(code)


@scenario
def job_work_queue_shrunk_after_a_success(play):
    job(play, None, 3)
    play.exit(0)
    play.edit(parallelism=1)


@each(of_0={"backoffLimit": 0}, of_2={"backoffLimit": 2}, indexed={"backoffLimit": 1, **INDEXED})
def job_backoff_limit(play, **spec):
    job(play, 2, 2, **spec)
    for _ in range(spec["backoffLimit"] + 1):
        play.exit(1)


@scenario
def job_backoff_delays(play):
    """The times are in the future, so that the backoff outlasts a slow run."""
    job(play, 4, 4)
    play.exit(1, count=3, ago=-60)
    play.exit(0, ago=-120)


@each(of_0={"backoffLimit": 0}, of_3={"backoffLimit": 3})
def job_restarts(play, **spec):
    job(play, 2, 2, template=template(restartPolicy="OnFailure"), **spec)
    play.ready(count=1)
    play.unready("Pending", restarts=1)
    if spec["backoffLimit"]:
        play.ready("ready", restarts=2)


@each(exits_with_0={"code": 0}, exits_with_1={"code": 1})
def job_fails_with_slow_pods(play, code):
    job(play, 2, 2, backoffLimit=0, template=template(**SLOW))
    play.ready()
    play.exit(1, "ready")
    play.exit(code, "terminating")


@scenario
def job_deadline(play):
    job(play, 2, 2, activeDeadlineSeconds=HOUR, template=template(**SLOW))
    play.ready(count=1)
    with play.together(wait=2):
        play.edit(activeDeadlineSeconds=1)
    play.exit(0, "terminating")


@scenario
def job_deadline_passes(play):
    with play.together(wait=9):
        job(play, activeDeadlineSeconds=7)


@scenario
def job_deadline_of_zero(play):
    job(play, activeDeadlineSeconds=0)


@scenario
def job_deadline_while_suspended(play):
    with play.together(wait=2):
        job(play, suspend=True, activeDeadlineSeconds=1)


@each(**MODES)
def job_suspended(play, **spec):
    job(play, 3, 2, suspend=True, **spec)
    play.edit(suspend=False)
    play.exit(0)
    play.edit(suspend=True)
    play.edit(suspend=False)


@each(failed={"podReplacementPolicy": "Failed"}, terminating={})
def job_suspended_with_slow_pods(play, **spec):
    job(play, template=template(**SLOW), **spec)
    play.ready()
    play.edit(suspend=True)
    play.edit(suspend=False)
    play.exit(1, "terminating")


@scenario
def job_suspended_of_nothing(play):
    job(play, 0, suspend=True)


@each(
    terminating={},
    failed={"podReplacementPolicy": "Failed"},
    failed_indexed={"podReplacementPolicy": "Failed", **INDEXED},
    failed_but_succeeds={"podReplacementPolicy": "Failed", "code": 0},
    terminating_but_succeeds={"code": 0},
    last_try={"backoffLimit": 0},
)
def job_pod_deleted(play, code=1, **spec):
    job(play, 1, template=template(**SLOW), **spec)
    # Since when it is not ready is where its backoff begins.
    play.unready("Pending")
    play.kill("Running")
    play.exit(code, "terminating")


@each(
    fail_job=rules(on_codes("FailJob", "In", 42)),
    fail_job_not_in=rules(on_codes("FailJob", "NotIn", 1)),
    ignore=rules(on_codes("Ignore", "In", 1, 42)),
    count_first=rules(on_codes("Count", "In", 1), on_codes("FailJob", "In", 1, 42)),
    named=rules(on_codes("FailJob", "In", 42, containerName="main")),
    other_container=rules(on_codes("FailJob", "In", 42, containerName="init")),
    no_rules=rules(),
)
def job_exit_codes(play, **spec):
    job(play, 2, 2, template=template(**INIT), **spec)
    play.exit(1)
    play.exit(42)


@scenario
def job_exit_code_of_an_init_container(play):
    job(play, template=template(**INIT), **rules(on_codes("FailJob", "In", 42)))
    play.exit(42, containers="initContainerStatuses")


@each(
    ignore=rules(on_condition("Ignore")),
    fail_job=rules(on_condition("FailJob")),
    false=rules(on_condition("Ignore", status="False")),
    other=rules(on_condition("Ignore", "ConfigIssue")),
)
def job_pod_conditions(play, **spec):
    job(play, backoffLimit=0, **spec)
    play.exit(137, condition="DisruptionTarget")


@each(of_0={"backoffLimitPerIndex": 0}, of_1={"backoffLimitPerIndex": 1})
def job_limit_per_index(play, **spec):
    job(play, 3, 2, **INDEXED, **spec)
    for _ in range(spec["backoffLimitPerIndex"] + 1):
        play.exit(1, "app-0-*Pending")
    play.exit(0)
    play.exit(0)


@each(of_0={"maxFailedIndexes": 0}, of_1={"maxFailedIndexes": 1})
def job_max_failed_indexes(play, **spec):
    job(play, 4, 4, backoffLimitPerIndex=0, **INDEXED, **spec)
    for _ in range(spec["maxFailedIndexes"] + 1):
        play.exit(1)


@scenario
def job_index_waits_for_its_backoff(play):
    job(play, 3, 2, backoffLimitPerIndex=1, **INDEXED)
    play.exit(1, "app-0-", ago=-HOUR)
    play.exit(0, "app-1-")


@scenario
def job_index_with_failure_policy(play):
    policy = rules(on_codes("FailIndex", "In", 42), on_codes("Ignore", "In", 7))
    job(play, 2, 2, backoffLimitPerIndex=2, **INDEXED, **policy)
    play.exit(42, "app-0-")
    for code in (7, 1, 7, 0):
        play.exit(code)


@scenario
def job_both_limits(play):
    job(play, 2, 2, backoffLimitPerIndex=5, backoffLimit=0, **INDEXED)
    play.exit(1)


@each(
    count={"policy": [{"succeededCount": 2}]},
    indexes={"policy": [{"succeededIndexes": "0,2"}]},
    some_of={"policy": [{"succeededIndexes": "1-3", "succeededCount": 1}]},
    second_rule={"policy": [{"succeededIndexes": "3"}, {"succeededCount": 2}]},
)
def job_success_policy(play, policy):
    job(play, 4, 4, successPolicy={"rules": policy}, **INDEXED)
    play.exit(0, "app-0-")
    play.exit(0, "app-2-")


@each(exits_with_0={"code": 0}, exits_with_1={"code": 1})
def job_success_policy_with_slow_pods(play, code):
    policy = {"rules": [{"succeededIndexes": "0"}]}
    job(play, 2, 2, successPolicy=policy, backoffLimit=0, template=template(**SLOW), **INDEXED)
    play.ready()
    play.exit(0, "app-0-")
    play.exit(code, "terminating")


@scenario
def job_success_policy_after_a_failed_index(play):
    job(play, 3, 3, successPolicy={"rules": [{"succeededCount": 1}]}, backoffLimitPerIndex=0, **INDEXED)
    play.exit(1)
    play.exit(0)


@scenario
def job_index_ranges(play):
    job(play, 7, 7, **INDEXED)
    for index in (0, 1, 5, 2, 6):
        play.exit(0, f"app-{index}-")


@scenario
def job_elastic(play):
    job(play, 3, 3, **INDEXED)
    play.exit(0, "app-2-")
    play.edit(completions=1, parallelism=1)
    play.edit(completions=3, parallelism=3)
    play.edit(completions=0, parallelism=0)


@each(twice={"index": "0"}, too_high={"index": "9"}, text={"index": "x"})
def job_index_edited(play, index):
    job(play, 2, 2, **INDEXED)
    play.ready("app-0-")
    play.change("app-1-", annotations={"batch.kubernetes.io/job-completion-index": index})


@each(complete={"code": 0}, failed={"code": 1})
def job_ttl(play, code):
    job(play, backoffLimit=0, ttlSecondsAfterFinished=HOUR)
    play.exit(code)
    with play.together(wait=2):
        play.edit(ttlSecondsAfterFinished=1)


@scenario
def job_ttl_of_zero(play):
    job(play, ttlSecondsAfterFinished=0)
    play.exit(0)


@each(foreign={"managedBy": "example.com/queue"}, own={"managedBy": "kubernetes.io/job-controller"})
def job_managed_by(play, **spec):
    job(play, **spec)


@each(**{policy.lower(): {"policy": policy} for policy in ("Background", "Foreground", "Orphan")})
def job_deleted(play, policy):
    job(play, 2, 2, template=template(**SLOW))
    play.ready()
    play.delete(policy)


@scenario
def job_terminating(play):
    job(play, 2, metadata={"finalizers": ["example.com/keep"]})
    play.delete()
    play.exit(0)


@scenario
def job_counted_pods_deleted(play):
    job(play, 2)
    play.exit(0)
    play.kill("Succeeded")
    play.exit(0)


@scenario
def job_adopts(play):
    play.pod("stray", "v0", {"restartPolicy": "Never"})
    job(play, **MANUAL)
    play.exit(0)


@scenario
def job_adopts_an_ended_pod(play):
    play.pod("stray", "v0", {"restartPolicy": "Never"})
    play.exit(0)
    job(play, 2, **MANUAL)


@scenario
def job_releases(play):
    job(play, **MANUAL)
    play.change("Pending", labels={"app": "other"})


@scenario
def job_finalizer_removed(play):
    job(play)
    play.change("Pending", finalizers=None)
    play.exit(0)


@scenario
def job_pods_refused(play):
    job(play, template=template(serviceAccountName="absent"))
    play.add_account()
