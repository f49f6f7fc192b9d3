"""A sample of kube-apiserver's verdicts on the suite `mutate`, which needs no kube-apiserver to replay.

A line of the file has the seed's name, the verb, the path and the value of the change, then the status code
and, if that is a success, what the object then has at the path. Cases that `known.py` explains are left out.
"""

import itertools
import json
from collections.abc import Iterator
from pathlib import Path

from harness import eventually

from .client import MERGE, Answer, Json, Side, ok
from .compare import message, normal
from .mutations import FieldPath, changed, seeds, value_at
from .run import make_namespace, path_of, resources

FILE = Path(__file__).with_name("verdicts.jsonl")
NAMESPACE = "mutate"
# The server itself writes the status of these soon after they are created.
SETTLED_BY_SERVER = {"CustomResourceDefinition", "ValidatingAdmissionPolicy", "FlowSchema", "ServiceCIDR"}


def outcome(answer: Answer, path: FieldPath) -> list[Json]:
    return [answer.code, value_at(normal(answer.body), path)] if ok(answer) else [answer.code]


def write(version: str, verdicts: list[Json]) -> None:
    lines = [{"kube-apiserver": version}, *verdicts]
    FILE.write_text(
        "".join(json.dumps(one, ensure_ascii=False, separators=(",", ":")) + "\n" for one in lines)
    )


def read() -> list[Json]:
    return [json.loads(line) for line in FILE.read_text().splitlines()[1:]]


def store(side: Side, collection: str, item: Json) -> Json:
    """Creates an object. A definition's names are fixed only once it is established, so that is awaited."""
    stored = side("POST", collection, item).body

    def established() -> Json:
        latest = side("GET", f"{collection}/{item['metadata']['name']}").body
        states = [(one["type"], one["status"]) for one in latest["status"]["conditions"] or []]
        return ("Established", "True") in states and latest

    return eventually(established) if item["kind"] == "CustomResourceDefinition" else stored


def replay(side: Side, lines: list[Json]) -> Iterator[tuple[Json, list[Json], str]]:
    """Sends each line's request to a new server, and yields the line, the outcome and the message."""
    make_namespace(side, NAMESPACE)
    known, all_seeds = resources(side), seeds()
    for name, of_seed in itertools.groupby(lines, key=lambda line: line[0]):
        item, _, status = all_seeds[name]
        collection, url = path_of(known, item, NAMESPACE), path_of(known, item, NAMESPACE, named=True)
        stored = None
        for line in of_seed:
            verb, path, value = line[1:4]
            if verb == "create":
                answer = side("POST", f"{collection}?dryRun=All", changed(item, path, value))
            else:
                stored = stored or store(side, collection, item)
                target, extra = (f"{url}/status", {"status": status}) if verb == "status" else (url, {})
                while True:
                    answer = side("PUT", f"{target}?dryRun=All", changed(stored | extra, path, value))
                    if answer.code != 409 or (latest := side("GET", url).body) == stored:
                        break
                    stored = latest
            yield line, outcome(answer, path), message(answer)
        side("PATCH", url, {"metadata": {"finalizers": None}}, type=MERGE)
        side("DELETE", f"{url}?gracePeriodSeconds=0")
