"""Events through both of their APIs."""

from harness import conformance
from harness.lifecycle import check_lifecycle
from harness.objects import named

TIME = "2020-01-02T03:04:05.000006Z"


def series(count):
    return {"series": {"count": count, "lastObservedTime": TIME}}


def content(event):
    return event | {"metadata": event["metadata"]["uid"]}


@conformance("Events should manage the lifecycle of an event", "Events should delete a collection of events")
def test_core_events(api):
    events = api.resource("events", "v1")
    body = {"involvedObject": {"namespace": api.namespace}, "message": "first", "type": "Normal", "count": 1}
    check_lifecycle(events, body)
    events.create(named("e", **body))
    events.patch("e", {"message": "second"}, "strategic")
    changed = events.get("e") | series(100)
    assert changed["message"] == "second"
    del changed["metadata"]["resourceVersion"]
    events.replace("e", changed)
    assert content(events.get("e")) == content(changed)


@conformance(
    "Events API should ensure that an event can be fetched, patched, deleted, and listed",
    "Events API should delete a collection of events",
)
def test_events_api(api):
    events = api.resource("events", "events.k8s.io/v1")
    body = {"regarding": {"namespace": api.namespace}, "eventTime": TIME, "note": "first", "type": "Normal"}
    body |= {"action": "Do", "reason": "Test", "reportingController": "tester", "reportingInstance": "one"}
    check_lifecycle(events, body)
    made = events.create(named("e", **body))
    for resource, field in [(events, "reportingController"), (api.resource("events", "v1"), "source")]:
        assert resource.names(fieldSelector=f"{field}=tester") == ["e"]
        assert resource.names(fieldSelector=f"{field}=other") == []
    events.patch("e", series(2), "strategic")
    assert content(events.get("e")) == content(made | series(2))
    del made["metadata"]["resourceVersion"]
    events.replace("e", made | series(100))
    assert content(events.get("e")) == content(made | series(100))
