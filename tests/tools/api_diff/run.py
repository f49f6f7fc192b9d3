"""What the suites use: requests to both servers, and the tally of their answers."""

import argparse
import json
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any, TextIO
from urllib.parse import quote

import yaml

from harness import eventually

from .cache import Cache
from .client import NO_ANSWER, Answer, Json, Side, ok
from .compare import Difference, compare
from .known import reason


def root(api_version: str) -> str:
    return "/api/v1" if api_version == "v1" else f"/apis/{api_version}"


def api_versions(side: Side) -> list[str]:
    groups = side("GET", "/apis").body["groups"]
    return ["v1", *(version["groupVersion"] for group in groups for version in group["versions"])]


def resources(side: Side) -> dict[tuple[str, str], Json]:
    """The discovery's entries by API version and kind, without subresources."""
    return {
        (api_version, resource["kind"]): resource
        for api_version in api_versions(side)
        if ok(answer := side("GET", root(api_version)))
        for resource in answer.body["resources"]
        if "/" not in resource["name"]
    }


def path_of(
    known: dict[tuple[str, str], Json], item: Json, namespace: str | None, named: bool = False
) -> str:
    resource, metadata = known[item["apiVersion"], item["kind"]], item["metadata"]
    inside = f"/namespaces/{metadata.get('namespace') or namespace}" if resource["namespaced"] else ""
    name = f"/{quote(metadata['name'])}" if named else ""
    return f"{root(item['apiVersion'])}{inside}/{resource['name']}{name}"


def make_namespace(side: Side, name: str, labels: dict[str, str] | None = None) -> None:
    side("POST", "/api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})
    side("POST", f"/api/v1/namespaces/{name}/serviceaccounts", {"metadata": {"name": "default"}})


class Run:
    def __init__(
        self, real: Side, ours: Side, options: argparse.Namespace, log: TextIO | None, cache: Cache
    ) -> None:
        self.cache = cache
        self.real, self.ours, self.sides = real, ours, (real, ours)
        self.options, self.log, self.suite = options, log, ""
        self.known = resources(real)
        self.counts: dict[str, Counter[str]] = defaultdict(Counter)
        self.differences: list[tuple[str, Difference]] = []
        self.explained: Counter[str] = Counter()
        self.verdicts: list[Json] = []

    def judge(self, name: str, real: Answer, ours: Answer, request: Json = None) -> tuple[Answer, Answer]:
        if real.code == NO_ANSWER:
            self.counts[self.suite]["not judged"] += 1
            return real, ours
        found = compare(real, ours)
        why = found and found.kind != "WORDING" and not self.options.is_kijabi and reason(name, found)
        self.counts[self.suite]["EXPLAINED" if why else found.kind if found else "SAME"] += 1
        if why:
            self.explained[why] += 1
        elif found:
            self.differences.append((name, found))
        if found and self.log:
            entry = {"suite": self.suite, "name": name, **found._asdict(), "why": why, "request": request}
            print(json.dumps(entry, default=repr), file=self.log)
        return real, ours

    def case(
        self,
        name: str,
        method: str,
        path: str,
        body: Json = None,
        view: Callable[[Json], Json] | None = None,
        **options: Any,
    ) -> tuple[Answer, Answer]:
        """`body` may be a function of the side. `view` picks the part of an object that is compared."""
        answers = []
        for side in self.sides:
            sent = body(side) if callable(body) else body
            answer = side(method, path, sent, **options)
            answers.append(answer._replace(body=view(answer.body)) if view and ok(answer) else answer)
        return self.judge(name, *answers, request={"method": method, "path": path, "body": sent, **options})

    def verdict(self, *request: Any, **options: Any) -> tuple[Answer, Answer]:
        """A case whose object is not compared."""
        return self.case(*request, view=lambda _: "", **options)

    def values(self, name: str, function: Callable[[Side], Json]) -> None:
        """Compares what `function` makes of each side."""
        self.judge(name, *(Answer(200, function(side)) for side in self.sides))

    def both(self, method: str, path: str, body: Json = None, **options: Any) -> list[Answer]:
        """A request that is not compared."""
        return [side(method, path, body, **options) for side in self.sides]

    def path(self, item: Json, namespace: str | None = None, named: bool = False) -> str:
        return path_of(self.known, item, namespace, named)

    def namespace(self, name: str, labels: dict[str, str] | None = None) -> str:
        for side in self.sides:
            make_namespace(side, name, labels)
        return name

    def served(self, path: str) -> None:
        """Waits until both sides serve a new custom resource."""
        eventually(lambda: all(map(ok, self.both("GET", path))), path)

    def create(self, text: str, namespace: str | None = None) -> None:
        for item in yaml.safe_load_all(text):
            self.case(
                f"set-up {item['kind']} {item['metadata']['name']}", "POST", self.path(item, namespace), item
            )
