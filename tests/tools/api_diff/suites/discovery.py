"""What is served: resources, their verbs, plain paths, the bootstrap roles."""

from ..client import Json
from ..run import Run, api_versions, root


def rights(o: Json) -> Json:
    return sorted(
        {
            (v, g, r, n)
            for x in o.get("rules") or []
            for v in x["verbs"]
            for g in x.get("apiGroups", [""])
            for r in x.get("resources") or x["nonResourceURLs"]
            for n in x.get("resourceNames", [""])
        }
    )


def pick(o: Json) -> Json:
    return o and {
        **{" ".join(r): 1 for r in rights(o)},
        **{s["name"]: 1 for s in o.get("subjects") or []},
        "labels": o["metadata"].get("labels"),
        "aggregation": o.get("aggregationRule"),
    }


def main(run: Run) -> None:
    for gv in api_versions(run.real):
        theirs, ours = (
            {
                r["name"]: {k: v for k, v in r.items() if k != "storageVersionHash"}
                for r in a.body.get("resources", [])
            }
            for a in run.both("GET", root(gv))
        )
        for name in theirs:
            run.values(f"resource {gv} {name}", lambda s: (theirs if s is run.real else ours).get(name))
    more = [
        "/api/",
        "/apis/apps/",
        "/version/",
        "/logs",
        "/logs/",
        "/debug/pprof/",
        "/debug/flags/v",
        "/debug/api_priority_and_fairness/dump_priority_levels",
        "/readyz?verbose",
        "/readyz?exclude=etcd",
        "/readyz/nothing",
        "/",
        "/nothing",
    ]
    for path in run.real("GET", "/").body["paths"] + more:
        if "poststarthook" not in path:
            run.values(f"path {path}", lambda s: s("GET", path, accept="*/*").code)
    for resource in ("clusterroles", "roles", "clusterrolebindings", "rolebindings"):
        theirs, ours = (
            {(o["metadata"].get("namespace"), o["metadata"]["name"]): o for o in a.body["items"]}
            for a in run.both("GET", "/apis/rbac.authorization.k8s.io/v1/" + resource)
        )
        for key in theirs:
            run.values(
                f"bootstrap {resource} {key}", lambda s: pick((theirs if s is run.real else ours).get(key))
            )
