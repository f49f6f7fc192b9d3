"""The garbage collector, and the deletion of namespaces."""

from typing import Any

from ..objects import User, scenarios
from ..play import SLOW

HELD, FREE = {"finalizers": ["example.com/hold"]}, {"finalizers": None}
POLICIES = {it.lower(): {"policy": it} for it in ("Background", "Foreground", "Orphan")}
# kube-controller-manager begins to empty a namespace after five seconds, and then backs off.
NAMESPACE_WAIT = 12


def owned(user: User, name: str, *owners: str, blocks: bool = True, **metadata: Any) -> None:
    references = [user.reference(f"ConfigMap/{it}", blockOwnerDeletion=blocks) for it in owners]
    user.create(f"ConfigMap/{name}", {"ownerReferences": references, **metadata})


@scenarios(**POLICIES, not_blocked={"policy": "Foreground", "blocks": False})
def collector_chain(user: User, policy: str, blocks: bool = True) -> None:
    with user.together():
        owned(user, "a")
        owned(user, "b", "a")
        owned(user, "c", "b", blocks=blocks, **HELD)
    user.delete("ConfigMap/a", policy)
    user.patch("ConfigMap/c", metadata=FREE)


@scenarios(**POLICIES)
def collector_two_owners(user: User, policy: str) -> None:
    with user.together():
        owned(user, "a")
        owned(user, "b")
        owned(user, "c", "a", "b")
    user.delete("ConfigMap/a", policy)
    user.delete("ConfigMap/b", policy)


@scenarios(**POLICIES)
def collector_cycle(user: User, policy: str) -> None:
    with user.together():
        owned(user, "a")
        owned(user, "b", "a")
        back = user.reference("ConfigMap/b", blockOwnerDeletion=True)
        user.patch("ConfigMap/a", metadata={"ownerReferences": [back]})
    user.delete("ConfigMap/a", policy)


@scenarios(
    uid={"uid": "other"},
    name={"name": "other"},
    kind={"kind": "Secret"},
    group={"apiVersion": "example.com/v1"},
)
def collector_wrong(user: User, **fields: str) -> None:
    owned(user, "a")
    user.create("ConfigMap/b", {"ownerReferences": [user.reference("ConfigMap/a", **fields)]})


@scenarios(**POLICIES)
def collector_cluster_owner(user: User, policy: str) -> None:
    user.create("ClusterRole/NS")
    user.create("ConfigMap/a", {"ownerReferences": [user.reference("ClusterRole/NS")]})
    user.delete("ClusterRole/NS", policy)


@scenarios()
def namespace_defaults(user: User) -> None:
    user.look("begin")
    user.delete("ServiceAccount/default")
    user.delete("ConfigMap/kube-root-ca.crt")


@scenarios(plain={}, held_content={"finalizers": HELD["finalizers"]})
def namespace_deleted(user: User, **metadata: Any) -> None:
    owned(user, "a", **metadata)
    user.patch("Namespace/NS", metadata=HELD)
    with user.together(NAMESPACE_WAIT):
        user.delete("Namespace/NS")
    user.create("ConfigMap/b")
    user.patch("Namespace/NS", metadata=FREE)


@scenarios()
def namespace_pods_first(user: User) -> None:
    owned(user, "a")
    user.pod("a", **SLOW)
    with user.together(NAMESPACE_WAIT):
        user.delete("Namespace/NS")
