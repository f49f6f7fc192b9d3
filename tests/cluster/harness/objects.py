"""Small manifests, and an assertion on rejected requests."""

import contextlib

import pytest

from .api import ApiError
from .pods import pod

# Pod spec fields for a pod that no scheduler picks up, where a test needs no containers.
UNSCHEDULED = {"schedulerName": "none"}


def named(name, labels=None, **fields):
    return {"metadata": {"name": name, **({"labels": labels} if labels else {})}, **fields}


def replicated(kind, name, replicas, *containers, **spec):
    """A ReplicationController, ReplicaSet or Deployment whose pods have the label `app=name`."""
    labels, is_core = {"app": name}, kind == "ReplicationController"
    template = {"metadata": {"labels": labels}, "spec": pod(name, *containers, **spec)["spec"]}
    selector = labels if is_core else {"matchLabels": labels}
    spec = {"replicas": replicas, "selector": selector, "template": template}
    return named(name, labels, apiVersion="v1" if is_core else "apps/v1", kind=kind, spec=spec)


@contextlib.contextmanager
def rejected(code, *texts):
    """Expects an API error with this code and all of the texts in its message."""
    with pytest.raises(ApiError) as raised:
        yield raised
    assert raised.value.code == code, raised.value
    for text in texts:
        assert text in raised.value.message
