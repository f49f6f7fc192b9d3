"""Builders of pod manifests."""

IMAGE = "busybox:1"
IDLE = "trap 'exit 0' TERM; sleep 3600 & wait"


def container(script=IDLE, name="main", **fields):
    """A container that runs a shell script; by default it idles until SIGTERM."""
    return {"name": name, "image": IMAGE, "command": ["sh", "-c", script], **fields}


def pod(name, *containers, metadata=None, **spec):
    """A pod with a grace period of one second; by default with one idle container."""
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, **(metadata or {})},
        "spec": {"containers": list(containers) or [container()], "terminationGracePeriodSeconds": 1, **spec},
    }


def condition(item, type):
    """The object's status condition of this type. Raises KeyError if there is none."""
    return {entry["type"]: entry for entry in item["status"]["conditions"]}[type]


def container_status(pod, name="main"):
    """The status of a container or init container. Raises KeyError if there is none."""
    statuses = pod["status"]["containerStatuses"] + pod["status"].get("initContainerStatuses", [])
    return {status["name"]: status for status in statuses}[name]
