"""CronJobs. A `lastScheduleTime` in the past makes a start due without waiting for it."""

from datetime import UTC, datetime, timedelta

from harness import conformance
from harness.lifecycle import check_lifecycle
from harness.workloads import (
    job,
    owners,
    wait_event,
    wait_pods,
)


def hours_ago(hours):
    return datetime.now(UTC) - timedelta(hours=hours)


def daily(at):
    return f"{at.minute} {at.hour} * * *"


def cron_job(name, **spec):
    spec = {
        "schedule": daily(hours_ago(3)),
        "timeZone": "UTC",
        "jobTemplate": {"spec": job(name)["spec"]},
        **spec,
    }
    return {"metadata": {"name": name}, "spec": spec}


def make_due(api, name, hours):
    api.cronjobs.patch(name, {"spec": {"schedule": daily(hours_ago(hours))}})
    last = hours_ago(hours + 0.5).strftime("%FT%TZ")
    api.cronjobs.patch(f"{name}/status", {"status": {"lastScheduleTime": last}})


def due_twice(api, policy):
    """Makes a second start due while the first Job runs, and returns that Job's name."""
    api.cronjobs.create(cron_job("tick", concurrencyPolicy=policy))
    make_due(api, "tick", 2)
    (first,) = api.cronjobs.wait("tick", lambda one: one["status"]["active"])["status"]["active"]
    api.jobs.wait(first["name"], lambda one: one["status"]["ready"])
    make_due(api, "tick", 1)
    return first["name"]


@conformance("CronJob should schedule multiple jobs concurrently")
def test_allow(api):
    due_twice(api, "Allow")
    api.cronjobs.wait("tick", lambda one: len(one["status"]["active"]) == 2)
    wait_pods(api, "tick", 2)


@conformance("should not schedule new jobs when ForbidConcurrent")
def test_forbid(api):
    first = due_twice(api, "Forbid")
    wait_event(api, "tick", "JobAlreadyActive")
    assert api.jobs.names() == [first]


@conformance("should replace jobs when ReplaceConcurrent")
def test_replace(api):
    first = due_twice(api, "Replace")
    (second,) = api.cronjobs.wait("tick", lambda one: one["status"]["active"][0]["name"] != first)["status"][
        "active"
    ]
    assert api.jobs.names() == [second["name"]]


@conformance("should not schedule jobs when suspended")
def test_suspend(api):
    for name in ("suspended", "control"):
        api.cronjobs.create(cron_job(name, suspend=name == "suspended"))
        make_due(api, name, 1)
    wait_pods(api, "control", 1)
    assert [owners(one) for one in api.jobs.list()] == [["control"]]
    api.cronjobs.patch("suspended", {"spec": {"suspend": False}})
    wait_pods(api, "suspended", 1)


@conformance("should support CronJob API operations")
def test_verbs(api):
    bodies = [cron_job(name, schedule="*/1 * * * ?", suspend=True) for name in "ab"]
    check_lifecycle(api.cronjobs, *bodies, status={"lastScheduleTime": "2026-01-01T00:00:00Z"})


def test_the_timer_starts_a_job(api):
    api.cronjobs.create(cron_job("tick", schedule="@every 2s", concurrencyPolicy="Forbid"))
    wait_pods(api, "tick", 1)


def test_a_clock_that_jumped_years_ahead_starts_one_job(api):
    api.cronjobs.create(cron_job("tick"))
    api.cronjobs.patch("tick/status", {"status": {"lastScheduleTime": "1971-01-01T00:00:00Z"}})
    wait_event(api, "tick", "TooManyMissedTimes")
    wait_pods(api, "tick", 1)
    assert len(api.jobs.list()) == 1
