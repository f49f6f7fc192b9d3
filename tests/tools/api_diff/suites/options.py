"""The options of list, get, watch and delete, alone and in pairs."""

import copy
import itertools
import json
from concurrent.futures import ThreadPoolExecutor

from ..client import Answer, Json, Side
from ..run import Run

# NOW stands for the version of the newest object, FIRST for that of the oldest, TOKEN for a continue token.
OF_LISTS = """limit=1 limit=0 limit=-1 limit=x limit= continue=TOKEN continue=x resourceVersion=0
    resourceVersion=NOW resourceVersion=FIRST resourceVersion=x resourceVersion=-1 resourceVersionMatch=Exact
    resourceVersionMatch=NotOlderThan resourceVersionMatch=x sendInitialEvents=true allowWatchBookmarks=true
    labelSelector=a%3D1 fieldSelector=metadata.name%3Db""".split()
ALONE = """watch=false watch=0 timeoutSeconds=x timeoutSeconds=-1 timeout=x timeout=1s pretty=true unknown=1
    limit=1&limit=2 limit=99999999999999999999 labelSelector= labelSelector=a labelSelector=!a labelSelector=a!%3D1
    labelSelector=a+in+(1,2) labelSelector=a+notin+() labelSelector=a%3E1 labelSelector=a%3Ex labelSelector=a,
    labelSelector=a%3D labelSelector=%3D1 labelSelector=a%3D%3D1 labelSelector=a/b/c fieldSelector=x fieldSelector=,
    fieldSelector=data.a%3D1 fieldSelector=metadata.name!%3Db fieldSelector=metadata.name%3D
    fieldSelector=metadata.name%3Da%5C,b fieldSelector=metadata.name%3Da/b fieldSelector=metadata.namespace%3Dx
    fieldSelector=metadata.name%3Da,metadata.name%3Db includeObject=x""".split()
OF_WATCHES = """resourceVersion=0 resourceVersion=FIRST resourceVersion=x sendInitialEvents=true
    sendInitialEvents=false resourceVersionMatch=NotOlderThan resourceVersionMatch=Exact continue=TOKEN limit=1
    sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true
    labelSelector=a%3D1 fieldSelector=metadata.name%3Db""".split()
OF_DELETES = [
    *({"propagationPolicy": one} for one in ("Orphan", "Background", "Foreground", "x", "")),
    *({"orphanDependents": one} for one in (True, False)),
    *({"gracePeriodSeconds": one} for one in (0, 5, 100, -1, "x")),
    *({"preconditions": one} for one in ({}, {"uid": "x"}, {"uid": ""}, {"resourceVersion": "1"})),
    *({"dryRun": one} for one in (["All"], ["x"], [])),
    {"orphanDependents": True, "propagationPolicy": "Orphan"},
    {"ignoreStoreReadErrorWithClusterBreakingPotential": True},
    {"kind": "Pod", "apiVersion": "v1"},
    {"kind": "DeleteOptions", "apiVersion": "meta.k8s.io/v1"},
    {"kind": "DeleteOptions", "apiVersion": "example.com/v9"},
    {"unknown": 1},
    {},
]
POD = {"nodeName": "n1", "automountServiceAccountToken": False, "containers": [{"name": "c", "image": "i"}]}
DELETED = {
    "plain": ("configmaps", {}, {}),
    "finalized": ("configmaps", {"finalizers": ["a.io/a", "orphan"]}, {}),
    "pod": ("pods", {}, {"spec": POD}),
}


def pairs(options: list[str]) -> list[str]:
    both = (one for one in itertools.combinations(options, 2) if one[0].split("=")[0] != one[1].split("=")[0])
    return ["", *options, *map("&".join, both)]


def events(side: Side, path: str) -> Answer:
    code, _, text = copy.copy(side).raw("GET", path)
    lines = [json.loads(line) for line in text.splitlines()]
    if code != 200:
        return Answer(code, lines[0])
    # Periodic bookmarks come when a server likes.
    found = [(one["type"], one["object"]["metadata"]) for one in lines]
    return Answer(code, [[type, meta] for type, meta in found if type != "BOOKMARK" or "annotations" in meta])


def reads(run: Run, url: str) -> None:
    words = {}
    for side in run.sides:
        made = [
            side("POST", url, {"metadata": {"name": name, "labels": {"a": a}}})
            for name, a in zip("abc", "121")
        ]
        first, _, now = (one.body["metadata"]["resourceVersion"] for one in made)
        words[side] = {
            "FIRST": first,
            "NOW": now,
            "TOKEN": side("GET", f"{url}?limit=1").body["metadata"]["continue"],
        }

    def filled(side: Side, path: str) -> str:
        for word, value in words[side].items():
            path = path.replace(word, value)
        return path

    for target, queries in {"": pairs(OF_LISTS) + ALONE, "/a": OF_LISTS}.items():
        for query in queries:
            answers = (side("GET", filled(side, f"{url}{target}?{query}")) for side in run.sides)
            run.judge(f"get {target}?{query}", *answers)
    with ThreadPoolExecutor(16) as pool:
        watch = f"{url}?watch=1&timeoutSeconds=2&"
        started = {
            query: [pool.submit(events, side, filled(side, watch + query)) for side in run.sides]
            for query in pairs(OF_WATCHES)
        }
        for query, answers in started.items():
            run.judge(f"watch ?{query}", *(one.result() for one in answers))


def as_query(options: Json) -> str:
    flat = options.get("preconditions", options)
    return "&".join(f"{key}={json.dumps(value).strip('[]').strip(chr(34))}" for key, value in flat.items())


def deletes(run: Run, inside: str) -> None:
    ways = itertools.product(DELETED.items(), OF_DELETES, ["body", "query", "collection"])
    for index, ((what, (plural, metadata, rest)), options, way) in enumerate(ways):
        name, url = f"d{index}", f"{inside}/{plural}"
        run.both("POST", url, {"metadata": {"name": name, "labels": {"n": name}, **metadata}, **rest})
        targets = {"body": f"/{name}", "query": f"/{name}?{as_query(options)}"}
        title, target = f"delete {what} {way} {options}", targets.get(way, f"?labelSelector=n%3D{name}")
        run.case(title, "DELETE", url + target, None if way == "query" else options)
        run.case(f"{title}, then get", "GET", f"{url}/{name}")


def main(run: Run) -> None:
    inside = f"/api/v1/namespaces/{run.namespace('options')}"
    reads(run, f"{inside}/configmaps")
    deletes(run, inside)
