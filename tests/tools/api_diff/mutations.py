"""Changes of one field of a valid object, generated from the OpenAPI schema."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import yaml

from .client import Json, Side
from .compare import ABSENT

# fmt: off
STRINGS = ["", "other", "UPPER", "é", "a b", "a.b", "a/b", "../x", "/abs", "*", "1", "a" * 64, "a" * 254]
BY_NAME = {
    r"(?i)ips?$|cidrs?$|ranges$|except$|nameservers$|address(es)?$": [
        "010.1.1.1", "::1", "fd00::1", "FD00:0::1", "::ffff:1.2.3.4", "127.0.0.1", "0.0.0.0", "169.254.1.1",
        "224.0.0.1", "1.2.3.4/8", "fd00::/64", "None"],
    r"(?i)path$": ["..", "a/../b", "..a", "/", "a:b", "//a", "/a/./b", "/a%2fb"],
    r"(?i)host(name)?s?$|externalName|searches$": ["1.2.3.4", "*.a.b", "a.*.b", "a.b.", "a_b", "."],
    r"^image$": [" x", "x "],
    r"^fieldPath$": [
        "metadata.labels", "metadata.labels['A b']", "metadata.annotations['A/b']", "status.podIPs",
        "status.hostIPs", "spec.host", "status.phase", "metadata.uid"],
    r"^resource$": ["limits.hugepages-2Mi", "requests.ephemeral-storage", "limits.example.com/x"],
    r"^schedule$": [
        "@every 1h", "@daily", "TZ=UTC * * * * *", "* * * * * *", "60 * * * *", "*/0 * * * *",
        "0 0 * JAN-MAR sun", "0 0 ? * 7", "5-1 * * * *", "0 0 31 2 *"],
    r"^timeZone$": ["Local", "utc", "Europe/Berlin", "europe/berlin", "EST", "+02:00"],
    r"^url$": [
        "http://127.0.0.1", "https://u@127.0.0.1", "https://127.0.0.1?x=1", "https://127.0.0.1#f", "https://"],
}
# Of each type, a valid value first.
SPECIAL = {
    "Quantity": ["1", "", "0", "-1", "1e3", "1.5m", "0.1n", "100Ei", "1K", 1, 0.5, "1024Mi", "1.5", " 1"],
    "IntOrString": [1, 0, -1, 65536, "0%", "50%", "101%", "abc", "1", "", "A", "a--b"],
    "Time": [
        "2020-01-01T00:00:00Z", "", "bad", "2020-01-01T00:00:00+02:00", "2020-01-01T00:00:00.123Z", "2020-01-01"],
    "MicroTime": [
        "2020-01-01T00:00:00.000000Z", "", "2020-01-01T00:00:00Z", "2020-01-01T00:00:00.123456+02:00"],
    "RawExtension": [{}, "x", 1, [], {"a": None}],
}
# fmt: on
KEYS = ["", "UPPER", "a b", "a/b/c", "kubernetes.io/x", "example.com/x", "a" * 64, "..", "hugepages-2Mi"]
SKIPPED = {"managedFields", "resourceVersion", "selfLink", "openAPIV3Schema"}

FieldPath = list[str | int]


class Seed(NamedTuple):
    item: Json
    focus: str
    status: Json


def seeds() -> dict[str, Seed]:
    found = {}
    for item in yaml.safe_load_all(Path(__file__).with_name("seeds.yaml").read_text()):
        found[item["metadata"]["name"]] = Seed(item, item.pop("focus", ""), item.pop("status", None))
    return found


def changed(item: Json, path: FieldPath, value: Json) -> Json:
    """A copy with the value at the path; `ABSENT` removes the field."""
    item = at = json.loads(json.dumps(item))
    try:
        for step in path[:-1]:
            at = at[step] if isinstance(step, int) else at.setdefault(step, {})
        if value == ABSENT:
            del at[path[-1]]
        else:
            at[path[-1]] = value
    except LookupError:
        pass
    return item


def value_at(item: Json, path: FieldPath) -> Json:
    try:
        for step in path:
            item = item[step]
    except LookupError, TypeError:
        return ABSENT
    return item


class Schemas:
    def __init__(self, side: Side) -> None:
        self.definitions = side("GET", "/openapi/v2").body["definitions"]
        self.kinds = {
            (f"{kind['group']}/{kind['version']}".lstrip("/"), kind["kind"]): definition
            for definition in self.definitions.values()
            for kind in definition.get("x-kubernetes-group-version-kind", [])
        }

    def resolve(self, schema: Json) -> tuple[Json, str]:
        name = schema.get("$ref", "").split("/")[-1]
        return (self.definitions[name], name.split(".")[-1]) if name else (schema, "")

    def least(self, schema: Json, depth: int = 0) -> Json:
        """A value of a type with required fields only."""
        schema, name = self.resolve(schema)
        if name in SPECIAL or "enum" in schema:
            return (SPECIAL.get(name) or schema["enum"])[0]
        if "additionalProperties" in schema:
            return {"x": self.least(schema["additionalProperties"], depth + 1)}
        match schema.get("type", "object"):
            case "array":
                return [self.least(schema["items"], depth + 1)]
            case "object":
                required = schema.get("required", []) if depth < 6 else []
                return {key: self.least(schema["properties"][key], depth + 1) for key in required}
            case "string":
                return "eA==" if schema.get("format") == "byte" else "x"
            case kind:
                return True if kind == "boolean" else 1

    def values(self, value: Json, reference: Json, key: str, few: bool) -> list[Json]:
        """What to put in place of `value`."""
        (schema, name), there = self.resolve(reference), value != ABSENT
        many = there and not few
        if name in SPECIAL:
            return SPECIAL[name] if many else SPECIAL[name][:4]
        if "additionalProperties" in schema:
            item, old = self.least(schema["additionalProperties"]), value if there else {}
            return [{}, *({**old, new: item} for new in (KEYS if many else ["x", "a b"]))]
        match schema.get("type"):
            case "string":
                plain = STRINGS if many and "enum" not in schema else ["", "other", "A b"]
                by_name = [
                    one for pattern, all_ in BY_NAME.items() if re.search(pattern, key) for one in all_
                ]
                return schema.get("enum", []) + plain + ([] if few else by_name)
            case "integer":
                return [0, -1, 7] if few else [0, -1, 1, 101, 65536, 2**31 - 1, 2**31] + ["1", 1.5] * there
            case "boolean":
                return [True, False]
            case "array":
                item = self.least(schema["items"])
                if not there:
                    return [[], [item], [item, item], [type(item)()]]
                long = [[f"v{index}" for index in range(130)]] if many and isinstance(item, str) else []
                return [[], value + value[:1], [*value, item], value[::-1], [None], *long]
            case _:
                return [{}] if there else [{}, self.least(reference)]

    def parts(self, value: Json, reference: Json, path: FieldPath) -> Iterator[tuple[str | int, Json, Json]]:
        """The step, value and schema of each part that is changed too."""
        schema, name = self.resolve(reference)
        if value == ABSENT or name in SPECIAL:
            return
        if "items" in schema:
            for index, item in enumerate(value):
                if index == 0 or isinstance(item, dict):
                    yield index, item, schema["items"]
        elif "additionalProperties" in schema:
            for key in list(value)[:2]:
                yield key, value[key], schema["additionalProperties"]
        properties = schema.get("properties", {})
        # A large union, such as that of volume sources, is filled in at a list's first item only.
        only_given = len(properties) > 20 and bool(path) and isinstance(path[-1], int) and path[-1] > 0
        for key, inner in properties.items():
            is_skipped = key in SKIPPED or (not path and key in ("apiVersion", "kind"))
            if not is_skipped and (key in value or not only_given):
                yield key, value.get(key, ABSENT), inner

    def changes(
        self, value: Json, schema: Json, path: FieldPath, few: bool
    ) -> Iterator[tuple[FieldPath, Json]]:
        if path:
            key = next(step for step in reversed(path) if isinstance(step, str))
            removals = [ABSENT] if few or value == ABSENT else [ABSENT, None]
            new = {json.dumps(one): one for one in removals + self.values(value, schema, key, few)}
            new.pop(json.dumps(value), None)
            yield from ((path, one) for one in new.values())
        for step, part, inner in self.parts(value, schema, path):
            yield from self.changes(part, inner, [*path, step], few)
