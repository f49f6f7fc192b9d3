"""One field of a valid object changed at a time: created, updated, written as status. All dry runs."""

import json
import random
import re
import time

from harness import eventually

from .. import recording
from ..client import APPLY, MERGE, Answer, Json, Side, ok
from ..mutations import Schemas, Seed, changed, seeds
from ..run import Run

# Metadata and pod templates are the same in all kinds: only the seeds that focus on them change all of it.
SHARED = (
    r"status|metadata\.(?!name$|generateName$|finalizers$)|.*template\.(metadata\.(?!labels|annotations$|name$)"
    r"|spec\.(?!restartPolicy|activeDeadline|ephemeralC|volumes$|nodeName|hostname|containers$))"
)
OF_STATUS = r"status|metadata.(labels|annotations|finalizers|ownerReferences)$"


def table(body: Json) -> Json:
    columns = [
        [one["name"], one["type"], one["format"], one["priority"]] for one in body["columnDefinitions"]
    ]
    cells = [cell for row in body["rows"] for cell in row["cells"]]
    return [columns, [re.sub(r"^\d+s$", "AGE", cell) if isinstance(cell, str) else cell for cell in cells]]


def mutate(run: Run, schemas: Schemas, seed: Seed, verb: str, url: str, starts: dict) -> None:
    """Sends each change of each side's object in `starts`."""
    name = seed.item["metadata"]["name"]
    item = {**seed.item, "status": seed.status} if verb == "status" else seed.item
    focus = OF_STATUS if verb == "status" else seed.focus or f"(?!{SHARED})"
    sample = random.Random(f"{run.options.seed} {name} {verb}")
    method = "POST" if verb == "create" else "PUT"
    schema = schemas.kinds[item["apiVersion"], item["kind"]]
    for path, value in schemas.changes(item, schema, [], verb != "create"):
        dotted = ".".join(map(str, path))
        if re.match(focus, dotted) and sample.random() < run.options.sample:
            shown = re.sub(
                "a{60,}", lambda found: f"a*{len(found[0])}", json.dumps(value, ensure_ascii=False)
            )
            title = f"{name} {verb} {dotted}={shown[:110]}"
            if run.options.again is not None and title not in run.options.again:
                continue

            def send(side: Side) -> Answer:
                return side(method, f"{url}?dryRun=All", changed(starts[side], path, value))

            real = run.cache.answer([item, verb, path, value], lambda: send(run.real))
            explained = run.explained.total()
            run.judge(title, real, send(run.ours), request=[verb, path, value])
            if run.explained.total() == explained:
                run.verdicts.append([name, verb, path, value, recording.outcome(real, path)])


def life_cycle(run: Run, item: Json, url: str) -> None:
    name = item["metadata"]["name"]
    run.case(f"{name} table", "GET", url, accept="application/json;as=Table;v=v1;g=meta.k8s.io", view=table)
    for manager in "ab":
        run.case(
            f"{name} apply by {manager}",
            "PATCH",
            f"{url}?fieldManager={manager}&force=true",
            item,
            type=APPLY,
        )
    bare = {"apiVersion": item["apiVersion"], "kind": item["kind"], "metadata": {"name": name}}
    run.case(f"{name} apply nothing", "PATCH", f"{url}?fieldManager=a", bare, type=APPLY)
    run.both("PATCH", url, {"metadata": {"finalizers": None}}, type=MERGE)
    run.case(f"{name} delete", "DELETE", f"{url}?gracePeriodSeconds=0")


def settle(run: Run, url: str) -> None:
    """Waits until Kijabi has written the status, and then until neither side writes any more."""
    eventually(lambda: any(run.ours("GET", url).body["status"].values()), f"the status of {url}")
    before = None
    while before != (before := run.both("GET", url)):
        time.sleep(1)


def main(run: Run) -> None:
    schemas, namespace = Schemas(run.real), run.namespace(recording.NAMESPACE)
    for name, seed in seeds().items():
        if not re.search(run.options.only, name):
            continue
        item = seed.item
        collection, url = run.path(item, namespace), run.path(item, namespace, named=True)
        mutate(run, schemas, seed, "create", collection, dict.fromkeys(run.sides, item))
        if not all(map(ok, run.case(f"{name} stored", "POST", collection, item))):
            continue
        if item["kind"] in recording.SETTLED_BY_SERVER:
            settle(run, url)
        stored = {side: side("GET", url).body for side in run.sides}
        mutate(run, schemas, seed, "update", url, stored)
        if seed.status:
            full = {side: {**stored[side], "status": seed.status} for side in run.sides}
            mutate(run, schemas, seed, "status", f"{url}/status", full)
            run.case(f"{name} status stored", "PUT", f"{url}/status", full.get)
        life_cycle(run, item, url)
