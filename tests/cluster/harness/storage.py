"""Builders of claims, volumes and the pods that use them."""

import contextlib

from . import lab
from .pods import IDLE, container, pod
from .wait import eventually


def mounting(name, volumes, script=IDLE, **spec):
    """A pod that has each volume at /NAME. A volume given as a string is the claim of that name."""
    sources = [
        {"name": key, **({"persistentVolumeClaim": {"claimName": it}} if isinstance(it, str) else it)}
        for key, it in volumes.items()
    ]
    mounts = [{"name": key, "mountPath": f"/{key}"} for key in volumes]
    return pod(name, container(script, volumeMounts=mounts), volumes=sources, **spec)


def with_device(name, claim_name, script, **spec):
    """A pod that has a raw block claim at /dev/disk."""
    main = container(script, volumeDevices=[{"name": "disk", "devicePath": "/dev/disk"}])
    return pod(
        name, main, volumes=[{"name": "disk", "persistentVolumeClaim": {"claimName": claim_name}}], **spec
    )


def claim(name, size="8Mi", **spec):
    return {
        "metadata": {"name": name},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}, **spec},
    }


def sized_class(api):
    """The name of a class whose volumes are file systems of the claim's size: that of the namespace."""
    if api.namespace not in api.storageclasses.names():
        changes = {"metadata": {"name": api.namespace}, "parameters": {"enforceSize": "true"}}
        api.storageclasses.create(api.storageclasses.wait("local-path") | changes)
    return api.namespace


def sized_claim(api, name, size):
    api.persistentvolumeclaims.create(claim(name, size, storageClassName=sized_class(api)))


def persistent_volume(name, size="8Mi", **spec):
    return {
        "metadata": {"name": name},
        "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": size}, **spec},
    }


def resync(api, pod):
    """Any change of a pod makes its node look at its volumes before the minute is over."""
    api.pods.update(
        pod, lambda it: it["metadata"].update(annotations={"seen": it["metadata"]["resourceVersion"]})
    )


def wait_event(api, text):
    eventually(
        lambda: any(text in event.get("message", "") for event in api.events.list()), f"the event {text!r}"
    )


@contextlib.contextmanager
def loop_device(file):
    """A block device of 8 MiB that is backed by a new file."""
    file.write_bytes(bytes(8 << 20))
    device = lab.run("losetup", "--find", "--show", file).strip()
    try:
        yield device
    finally:
        lab.run("losetup", "--detach", device)
