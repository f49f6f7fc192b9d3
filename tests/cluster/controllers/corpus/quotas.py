"""What a ResourceQuota counts, and when it is given back."""

from typing import Any

from ..objects import User, scenarios
from ..view import Json
from .volumes import REQUEST

RESOURCES = {"requests": {"cpu": "300m", "memory": "1Gi"}, "limits": {"cpu": "1", "memory": "1536Mi"}}
SIZED = [{"name": "main", "image": "v1", "resources": RESOURCES}]


@scenarios()
def quota_of_pods(user: User) -> None:
    user.pod("a", containers=SIZED)
    hard = {"pods": "2", "count/pods": "9", "cpu": "1", "requests.memory": "9Gi", "limits.memory": "9Gi"}
    user.create("ResourceQuota/q", spec={"hard": hard})
    for name in "bc":
        user.pod(name, containers=SIZED)
    user.run("a", phase="Succeeded")
    user.delete("Pod/b")
    user.patch("ResourceQuota/q", spec={"hard": {"cpu": None, "limits.cpu": "0"}})


@scenarios(
    **{
        it.lower(): {"scopes": [it]}
        for it in ("BestEffort", "NotBestEffort", "Terminating", "NotTerminating")
    }
)
def quota_scope(user: User, **spec: Any) -> None:
    with user.together():
        user.pod("a")
        user.pod("b", containers=SIZED)
        user.pod("c", activeDeadlineSeconds=3600)
    user.create("ResourceQuota/q", spec={"hard": {"pods": "9"}} | spec)
    user.delete("Pod/a")


@scenarios(
    secrets={"kind": "Secret", "hard": {"secrets": "2", "count/secrets": "3"}},
    roles={
        "kind": "Role",
        "hard": {"count/roles.rbac.authorization.k8s.io": "2", "count/boats.example.com": "1"},
    },
    services={
        "kind": "Service",
        "hard": {"services": "9", "services.nodeports": "2", "services.loadbalancers": "1"},
        "spec": {"type": "NodePort", "ports": [{"port": 80}]},
    },
    claims={
        "kind": "PersistentVolumeClaim",
        "hard": {"requests.storage": "5Gi", "NS.storageclass.storage.k8s.io/persistentvolumeclaims": "9"},
        "spec": REQUEST,
    },
)
def quota_of(user: User, kind: str, hard: Json, **fields: Any) -> None:
    user.create(f"{kind}/a", **fields)
    user.create("ResourceQuota/q", spec={"hard": hard})
    for name in "bc":
        user.create(f"{kind}/{name}", **fields)
    user.delete(f"{kind}/a")
