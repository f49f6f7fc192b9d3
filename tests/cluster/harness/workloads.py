"""Builders of workload manifests, and waits for their pods."""

from .pods import condition, container
from .wait import eventually

GATE = "example.com/healthy"
# Pods with this spec are Ready only while `set_healthy` says so.
GATED = {"readinessGates": [{"conditionType": GATE}]}
# Pods with this spec stay Pending.
NOWHERE = {"nodeSelector": {"example.com/missing": "label"}}


def template(app, **spec):
    spec = {"containers": [container()], "terminationGracePeriodSeconds": 1, **spec}
    return {"metadata": {"labels": {"app": app}}, "spec": spec}


def workload(name, pod=None, **spec):
    """A Deployment, ReplicaSet, StatefulSet or DaemonSet; `pod` holds fields of the pod spec."""
    spec = {"selector": {"matchLabels": {"app": name}}, "template": template(name, **(pod or {})), **spec}
    return {"metadata": {"name": name, "labels": {"app": name}}, "spec": spec}


def job(name, main=None, pod=None, **spec):
    """Without `main` its pods keep running, on simulated nodes, too."""
    pod = {"containers": [main or container()], "restartPolicy": "Never", **(pod or {})}
    spec = {"template": template(name, **pod), **spec}
    if not main:
        spec["template"]["metadata"]["annotations"] = {"hollow.kijabi.io/outcome": "run"}
    return {"metadata": {"name": name}, "spec": spec}


def name_of(item):
    return item["metadata"]["name"]


def uids(items):
    return {item["metadata"]["uid"] for item in items}


def owners(item):
    return [owner["name"] for owner in item["metadata"].get("ownerReferences", [])]


def images(pods):
    return [pod["spec"]["containers"][0]["image"] for pod in pods]


def nodes_of(pods):
    return sorted(pod["spec"]["nodeName"] for pod in pods)


def is_ready(pod):
    return "deletionTimestamp" not in pod["metadata"] and condition(pod, "Ready")["status"] == "True"


def wait_pods(api, app, count, holds=is_ready):
    """Returns the pods of `app`, by name, once there are `count` and `holds` is true of each."""

    def check():
        pods = api.pods.list(labelSelector=f"app={app}")
        assert len(pods) == count and all(map(holds, pods)), [
            (name_of(p), p["status"]["phase"]) for p in pods
        ]
        return [pods]

    return eventually(check, f"{count} pods of {app}")[0]


def wait_status(resource, name, **fields):
    """Waits until the controller has seen the current spec and reports these fields; absent means 0."""

    def holds(found):
        wanted = {"observedGeneration": found["metadata"]["generation"], **fields}
        return all(found["status"].get(key, 0) == value for key, value in wanted.items())

    return resource.wait(name, holds)


def wait_event(api, name, reason):
    selector = f"involvedObject.name={name},reason={reason}"
    return eventually(lambda: api.events.list(fieldSelector=selector), f"the event {reason} of {name}")[0]


def set_template(resource, name, image=None, **spec):
    if image:
        spec["containers"] = [{"name": "main", "image": image}]
    return resource.patch(name, {"spec": {"template": {"spec": spec}}}, "strategic")


def scale(resource, name, replicas):
    return resource.patch(f"{name}/scale", {"spec": {"replicas": replicas}})


def set_healthy(api, name, healthy=True):
    api.pods.wait(name, lambda pod: pod["status"]["phase"] == "Running")
    status = {"conditions": [{"type": GATE, "status": str(healthy)}]}
    api.pods.patch(f"{name}/status", {"status": status}, "strategic")
    api.pods.wait_condition(name, "Ready", str(healthy))


def evict(api, name):
    api.pods.create(
        {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}, f"{name}/eviction"
    )


def label_node(api, node, **labels):
    api.nodes.patch(node, {"metadata": {"labels": labels}})


def unschedulable(api, name):
    """Waits until the scheduler has refused the pod, and returns its message."""
    found = api.pods.wait(name, lambda pod: condition(pod, "PodScheduled")["reason"] == "Unschedulable")
    assert "nodeName" not in found["spec"]
    return condition(found, "PodScheduled")["message"]
