"""What differs between two answers to one request."""

import functools
import json
import re
from collections.abc import Iterator
from typing import NamedTuple

from .client import Answer, Json, ok

# The worst first. A case that differs only in WORDING agrees.
CLASSES = {
    "LAX": "only Kijabi accepts the request",
    "STRICT": "only Kijabi refuses it",
    "CODE": "another status code or reason",
    "OBJECT": "another object",
    "FIELDS": "errors about other fields",
    "MANAGED": "other managed fields",
    "WARNING": "other warnings",
    "WORDING": "another message",
}
# The inputs have only earlier years.
NOW = re.compile(r"20(2[5-9]|[3-8]\d)-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z")
UID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
GENERATED = re.compile(r"(kube-api-access-|gen-)[a-z0-9]{5}\b")
SERVICE_IP = re.compile(r"\b10\.96\.\d+\.\d+\b|\bfd00:96::[0-9a-f]*")
ABSENT = "<absent>"


class Difference(NamedTuple):
    kind: str
    real: str
    ours: str


@functools.lru_cache(maxsize=65536)
def mask(text: str) -> str:
    return SERVICE_IP.sub("SERVICE-IP", GENERATED.sub(r"\1X", UID.sub("UID", NOW.sub("NOW", text))))


def normal(value: Json, key: str = "") -> Json:
    """Without what two clusters never share: times, UIDs, versions, allocated addresses and ports."""
    if isinstance(value, dict):
        return {mask(name): normal(inner, name) for name, inner in value.items()}
    if isinstance(value, list):
        items = [normal(item) for item in value]
        if key == "managedFields":
            items.sort(key=lambda entry: json.dumps(entry, sort_keys=True))
        return items
    if key in ("resourceVersion", "continue") and value:
        return "RV"
    if key in ("nodePort", "healthCheckNodePort") and isinstance(value, int) and 30000 <= value <= 32800:
        return "PORT"
    # Go writes a large float without an exponent.
    if isinstance(value, int) and abs(value) >= 2**63:
        return float(value)
    return mask(value) if isinstance(value, str) else value


def unequal(a: Json, b: Json, path: str = "") -> Iterator[tuple[str, Json, Json]]:
    if isinstance(a, dict) and isinstance(b, dict):
        for key in sorted(a.keys() | b.keys()):
            yield from unequal(a.get(key, ABSENT), b.get(key, ABSENT), f"{path}.{key}")
    elif isinstance(a, list) and isinstance(b, list) and len(a) == len(b):
        for index, pair in enumerate(zip(a, b)):
            yield from unequal(*pair, f"{path}[{index}]")
    elif a != b or isinstance(a, bool) != isinstance(b, bool):
        yield path, a, b


def short(value: Json, length: int = 700) -> str:
    return (value if isinstance(value, str) else json.dumps(value, ensure_ascii=False))[:length]


def status(answer: Answer) -> dict[str, Json]:
    if ok(answer):
        return {}
    return answer.body if isinstance(answer.body, dict) else {"message": answer.body}


def message(answer: Answer) -> str:
    return mask(str(status(answer).get("message", "")))


def causes(answer: Answer) -> set[tuple[str, str]]:
    found = (status(answer).get("details") or {}).get("causes") or []
    return {(mask(cause.get("field", "")), cause.get("reason", "")) for cause in found}


def compare_objects(real: Json, ours: Json) -> Difference | None:
    real, ours = normal(real), normal(ours)
    if json.dumps(real, sort_keys=True) == json.dumps(ours, sort_keys=True):
        return None
    found = list(unequal(real, ours))
    if not found:
        return None
    plain = [one for one in found if "managedFields" not in one[0]]
    shown = ("; ".join(f"{one[0]}={short(one[side])}" for one in (plain or found)[:4]) for side in (1, 2))
    return Difference("OBJECT" if plain else "MANAGED", *shown)


def compare(real: Answer, ours: Answer) -> Difference | None:
    shown = [f"{answer.code} {short(message(answer))}".strip() for answer in (real, ours)]
    if ok(real) != ok(ours):
        return Difference("LAX" if ok(ours) else "STRICT", *shown)
    if real.code != ours.code or status(real).get("reason") != status(ours).get("reason"):
        return Difference("CODE", *shown)
    if ok(real) and (found := compare_objects(real.body, ours.body)):
        return found
    a, b = causes(real), causes(ours)
    if a != b:
        return Difference("FIELDS", f"{sorted(a - b)[:4]} {shown[0]}", f"{sorted(b - a)[:4]} {shown[1]}")
    a, b = ({mask(warning) for warning in answer.warnings} for answer in (real, ours))
    if a != b:
        return Difference("WARNING", short(sorted(a - b)), short(sorted(b - a)))
    return Difference("WORDING", *shown) if message(real) != message(ours) else None
