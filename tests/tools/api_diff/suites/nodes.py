"""The Node authorizer and NodeRestriction."""

import itertools
import time

from ..client import MERGE, Answer, Json, Side
from ..run import Run
from .access import API, NS

NODE = {"user": "system:node:n1", "groups": ["system:nodes"]}


def pod(name: str, node: str, **spec: Json) -> Json:
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name},
        "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}], **spec},
    }


def uid(s: Side, path: str) -> str:
    return s("GET", path).body["metadata"]["uid"]


def mirror(
    s: Side,
    on: str = "n1",
    owner: str | None = "n1",
    annotated: bool = True,
    reference: Json = None,
    labels: Json = None,
    **spec: Json,
) -> Json:
    p = pod("mirror", on, **spec)
    p["metadata"]["labels"] = labels
    if annotated:
        p["metadata"]["annotations"] = {"kubernetes.io/config.mirror": "x"}
    if owner:
        p["metadata"]["ownerReferences"] = [
            {
                "apiVersion": "v1",
                "kind": "Node",
                "name": owner,
                "uid": uid(s, "/api/v1/nodes/" + owner),
                "controller": True,
                **(reference or {}),
            }
        ]
    return p


def bound(s: Side, kind: str, name: str) -> Json:
    return {
        "apiVersion": "v1",
        "kind": kind,
        "name": name,
        "uid": uid(s, f"/api/v1/nodes/{name}" if kind == "Node" else f"{API}/{kind.lower()}s/{name}"),
    }


def objects_of_nodes(run: Run) -> None:
    for n in ("n1", "n2"):
        run.both(
            "POST",
            "/api/v1/nodes",
            {
                "metadata": {"name": n, "labels": {"node-restriction.kubernetes.io/a": "b"}},
                "spec": {"taints": [{"key": "k", "effect": "NoSchedule"}]},
            },
        )
        run.both("POST", API + "/serviceaccounts", {"metadata": {"name": n}})
        run.both(
            "POST",
            API + "/pods",
            pod(
                n,
                n,
                serviceAccountName=n,
                resourceClaims=[{"name": "r", "resourceClaimName": n}],
                volumes=[
                    {"name": "s", "secret": {"secretName": n}},
                    {"name": "m", "configMap": {"name": n}},
                    {"name": "p", "persistentVolumeClaim": {"claimName": n}},
                    {
                        "name": "t",
                        "projected": {
                            "sources": [{"serviceAccountToken": {"path": "t", "audience": "mine"}}]
                        },
                    },
                ],
            ),
        )
        storage_of(run, n)
    time.sleep(1)


def storage_of(run: Run, n: str) -> None:
    run.both(
        "POST",
        API + "/persistentvolumeclaims",
        {
            "metadata": {"name": n},
            "spec": {
                "storageClassName": "x",
                "volumeName": n,
                "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "1"}},
            },
        },
    )
    run.both(
        "POST",
        "/api/v1/persistentvolumes",
        {
            "metadata": {"name": n},
            "spec": {
                "claimRef": {"namespace": NS, "name": n},
                "accessModes": ["ReadWriteOnce"],
                "capacity": {"storage": "1"},
                "csi": {
                    "driver": "d",
                    "volumeHandle": "h",
                    **{
                        k + "SecretRef": {"name": f"{n}-{k.lower()}", "namespace": NS}
                        for k in ("nodeStage", "controllerPublish", "nodeExpand", "controllerExpand")
                    },
                },
            },
        },
    )
    run.both(
        "POST",
        "/apis/storage.k8s.io/v1/volumeattachments",
        {
            "metadata": {"name": n},
            "spec": {"attacher": "a", "nodeName": n, "source": {"persistentVolumeName": n}},
        },
    )
    run.both(
        "POST",
        "/apis/resource.k8s.io/v1/resourceslices",
        {
            "metadata": {"name": n},
            "spec": {
                "driver": "d.example.com",
                "nodeName": n,
                "pool": {"name": "p", "resourceSliceCount": 1},
            },
        },
    )


def review(run: Run, title: str, user: str, groups: list[str], **a: Json) -> tuple[Answer, Answer]:
    return run.case(
        title,
        "POST",
        "/apis/authorization.k8s.io/v1/subjectaccessreviews",
        {"spec": {"user": user, "groups": groups + ["system:authenticated"], "resourceAttributes": a}},
        view=lambda r: r["status"]["allowed"],
    )


def node_authorizer(run: Run) -> None:

    for (gv, kind), r in sorted(run.known.items()):
        group = gv.rpartition("/")[0]
        space = "" if not r["namespaced"] else "kube-node-lease" if kind == "Lease" else NS
        for verb, name in (
            [
                ("get", "n1"),
                ("get", "n2"),
                ("list", ""),
                ("watch", "n1"),
                ("create", ""),
                ("update", "n2"),
                ("patch", "n1"),
                ("delete", "n2"),
                ("deletecollection", ""),
            ]
            if "example" not in gv
            else []
        ):
            review(
                run,
                f"node may {verb} {r['name']}.{group} {name}",
                NODE["user"],
                NODE["groups"],
                verb=verb,
                group=group,
                resource=r["name"],
                name=name,
                namespace=space,
            )


def subresources(run: Run) -> None:
    for what, verb, name in itertools.product(
        [
            "pods/status",
            "pods/exec",
            "pods/log",
            "pods/eviction",
            "pods/binding",
            "pods/ephemeralcontainers",
            "pods/resize",
            "nodes/status",
            "nodes/proxy",
            "serviceaccounts/token",
            "persistentvolumeclaims/status",
            "secrets/x",
        ],
        ["get", "create", "patch"],
        ["n1", "n2"],
    ):
        review(
            run,
            f"node may {verb} {what} {name}",
            NODE["user"],
            NODE["groups"],
            verb=verb,
            resource=what.split("/")[0],
            subresource=what.split("/")[1],
            name=name,
            namespace=NS * (not what.startswith("nodes")),
        )
    for name in ("nodestage", "controllerpublish", "nodeexpand", "controllerexpand"):
        review(
            run,
            "node reads the secret for " + name,
            NODE["user"],
            NODE["groups"],
            verb="get",
            resource="secrets",
            name="n1-" + name,
            namespace=NS,
        )
    for user, groups in [
        ("system:node:n1", []),
        ("n1", ["system:nodes"]),
        ("system:node:", ["system:nodes"]),
    ]:
        for resource in ("secrets", "pods", "nodes", "services"):
            review(
                run,
                f"half a node {user} {groups} {resource}",
                user,
                groups,
                verb="get",
                resource=resource,
                name="n1",
                namespace=NS * (resource != "nodes"),
            )


def node_restriction(run: Run) -> None:
    labels = [
        "a",
        "kubernetes.io/hostname",
        "kubernetes.io/x",
        "x.k8s.io/x",
        "node-role.kubernetes.io/control-plane",
        "node-restriction.kubernetes.io/x",
        "a.node-restriction.kubernetes.io/x",
        "node.kubernetes.io/x",
        "a.kubelet.kubernetes.io/x",
        "topology.kubernetes.io/zone",
        "notkubernetes.io/x",
    ]
    changes = [{"metadata": {"labels": {label: "v"}}} for label in labels] + [
        {"metadata": {"labels": None}},
        {"metadata": {"annotations": {"a": "b"}}},
        {"metadata": {"finalizers": ["a.b/c"]}},
        {"metadata": {"ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "x", "uid": "u"}]}},
        {"spec": {"taints": None}},
        {"spec": {"unschedulable": True}},
        {"spec": {"podCIDR": "10.9.0.0/24"}},
        {"spec": {"providerID": "p"}},
        {"spec": {"configSource": {"configMap": {"name": "a", "namespace": "b", "kubeletConfigKey": "k"}}}},
    ]
    for change in changes:
        for target in ("n1", "n1/status", "n2", "n2/status"):
            run.verdict(
                f"node patches node {target} {change}",
                "PATCH",
                f"/api/v1/nodes/{target}?dryRun=All",
                change,
                type=MERGE,
                **NODE,
            )
        run.verdict(
            f"node registers {change}",
            "POST",
            "/api/v1/nodes?dryRun=All",
            {**change, "metadata": {**change.get("metadata", {}), "name": "n3"}},
            user="system:node:n3",
            groups=["system:nodes"],
        )
    status_writes(run, changes)


def status_writes(run: Run, changes: list[Json]) -> None:
    for change in (
        changes[:1]
        + changes[12:15]
        + [
            {"status": {"phase": "Failed"}},
            {"status": {"resourceClaimStatuses": [{"name": "r", "resourceClaimName": "n2"}]}},
            {"status": {"nominatedNodeName": "n2"}},
            {"status": {"capacity": {"storage": "2"}}},
            {"status": {"phase": "Lost"}},
            {"status": {"accessModes": ["ReadWriteMany"]}},
        ]
    ):
        for target in (
            "pods/n1/status",
            "pods/n2/status",
            "pods/n1",
            "persistentvolumeclaims/n1/status",
            "persistentvolumeclaims/n2/status",
        ):
            run.verdict(
                f"node patches {target} {change}",
                "PATCH",
                f"{API}/{target}?dryRun=All",
                change,
                type=MERGE,
                **NODE,
            )


def node_writes(run: Run) -> None:
    for n in ("n1", "n2"):
        for path in (f"{API}/pods/{n}", f"/api/v1/nodes/{n}", f"/apis/resource.k8s.io/v1/resourceslices/{n}"):
            run.verdict("node deletes " + path, "DELETE", path + "?dryRun=All", **NODE)
        run.verdict(
            f"node evicts {n}",
            "POST",
            f"{API}/pods/{n}/eviction?dryRun=All",
            {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": n}},
            **NODE,
        )
        for path, spec in [
            ("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases", {}),
            (f"/apis/coordination.k8s.io/v1/namespaces/{NS}/leases", {}),
            ("/apis/storage.k8s.io/v1/csinodes", {"drivers": []}),
        ]:
            run.verdict(
                f"node creates {path} {n}",
                "POST",
                path + "?dryRun=All",
                {"metadata": {"name": n}, "spec": spec},
                **NODE,
            )
        run.verdict(
            f"node creates a slice of {n}",
            "POST",
            "/apis/resource.k8s.io/v1/resourceslices?dryRun=All",
            {
                "metadata": {"name": "x"},
                "spec": {
                    "driver": "d.example.com",
                    "nodeName": n,
                    "pool": {"name": "p", "resourceSliceCount": 1},
                },
            },
            **NODE,
        )
        run.verdict(
            f"node deletes the slices of {n}",
            "DELETE",
            "/apis/resource.k8s.io/v1/resourceslices?dryRun=All&fieldSelector=spec.nodeName%3D" + n,
            **NODE,
        )


def mirror_pods(run: Run) -> None:
    def box(**c: Json) -> Json:
        return [{"name": "i", "image": "i", **c}]

    ref = {"name": "n2"}
    sources = [
        {"secret": {"secretName": "n2"}},
        {"configMap": ref},
        {"persistentVolumeClaim": {"claimName": "n2"}},
        {"projected": {"sources": [{"secret": ref}]}},
        {"projected": {"sources": [{"configMap": ref}]}},
        {"projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}},
        {"csi": {"driver": "d"}},
        {"csi": {"driver": "d", "nodePublishSecretRef": ref}},
        {
            "ephemeral": {
                "volumeClaimTemplate": {
                    "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}}
                }
            }
        },
        {"cephfs": {"monitors": ["m"], "secretRef": ref}},
        {"flexVolume": {"driver": "d", "secretRef": ref}},
        {"azureFile": {"secretName": "n2", "shareName": "s"}},
        {"glusterfs": {"endpoints": "e", "path": "p"}},
        {"hostPath": {"path": "/"}},
    ]
    for o in [
        {},
        {"on": "n2"},
        {"owner": "n2"},
        {"owner": None},
        {"annotated": False},
        {"reference": {"uid": "u"}},
        {"reference": {"controller": False}},
        {"reference": {"blockOwnerDeletion": True}},
        {"reference": {"kind": "ReplicaSet"}},
        {"labels": {"a": "b"}},
        {"serviceAccountName": "n2"},
        {"serviceAccount": "n2"},
        {"imagePullSecrets": [ref]},
        {"resourceClaims": [{"name": "r", "resourceClaimName": "n2"}]},
        {"initContainers": box(envFrom=[{"secretRef": ref}])},
        {"initContainers": box(env=[{"name": "A", "valueFrom": {"configMapKeyRef": {**ref, "key": "k"}}}])},
    ] + [{"volumes": [{"name": "v", **v}]} for v in sources]:
        run.verdict(
            f"node creates a mirror pod {o}",
            "POST",
            API + "/pods?dryRun=All",
            lambda s: mirror(s, **o),
            **NODE,
        )


def node_tokens(run: Run) -> None:
    run.both("POST", API + "/secrets", {"metadata": {"name": "n1"}})
    for account, to, audiences in itertools.product(
        ["n1", "n2", "default"],
        [None, ("Pod", "n1"), ("Pod", "n2"), ("Node", "n1"), ("Secret", "n1")],
        [None, ["mine"], ["foreign"], ["mine", "foreign"], ["https://kubernetes.default.svc"]],
    ):
        run.verdict(
            f"node asks for a token of {account} bound to {to} for {audiences}",
            "POST",
            f"{API}/serviceaccounts/{account}/token",
            lambda s: {"spec": {"audiences": audiences, "boundObjectRef": to and bound(s, *to)}},
            **NODE,
        )


def main(run: Run) -> None:
    run.namespace(NS)
    for part in (
        objects_of_nodes,
        node_authorizer,
        subresources,
        node_restriction,
        node_writes,
        mirror_pods,
        node_tokens,
    ):
        part(run)
