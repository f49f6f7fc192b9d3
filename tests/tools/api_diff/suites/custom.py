"""Schemas of definitions: which are taken; then which values each of them takes, prunes and defaults."""

import json
import time

import yaml

from ..client import MERGE, STRATEGIC, Json, ok
from ..run import Run

CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"


def definition(name: str, spec: Json, **version: Json) -> Json:
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{name}.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Cluster",
            "names": {"plural": name, "kind": name.title()},
            "versions": [
                {
                    "name": "v1",
                    "served": True,
                    "storage": True,
                    "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}},
                    **version,
                }
            ],
        },
    }


def expand(text: str) -> Json:
    return yaml.safe_load(
        text.replace("X-", "x-kubernetes-").replace("STR", "{type: string}").replace("INT", "{type: integer}")
    )


SCHEMAS = r"""{}
STR
INT
{type: number}
{type: boolean}
{type: "null"}
{type: object}
{type: array}
{type: [string, integer]}
{type: string, nullable: true, default: a}
{type: string, default: a}
{type: string, default: 1}
{type: string, default: null}
{type: string, enum: [a, "1"]}
{type: string, enum: [a, null], nullable: true}
{type: string, enum: [a], nullable: true}
{type: string, enum: []}
{type: string, enum: [a], default: b}
{type: integer, enum: [1, 2]}
{type: number, enum: [1, 1.5]}
{type: string, minLength: 1, maxLength: 1}
{type: string, minLength: -1}
{type: string, minimum: 5}
{type: integer, format: int32}
{type: integer, format: int64}
{type: number, format: float}
{type: integer, minimum: 1, exclusiveMinimum: true, maximum: 2147483648}
{type: integer, minimum: 0.5}
{type: integer, multipleOf: 2}
{type: number, multipleOf: 0.1}
{type: number, multipleOf: 0}
{type: integer, default: 1.0}
{X-int-or-string: true}
{X-int-or-string: true, type: string}
{X-int-or-string: true, anyOf: [INT, STR], pattern: "^a$", minimum: 1}
{X-int-or-string: true, anyOf: [STR, INT]}
{X-preserve-unknown-fields: true}
{X-preserve-unknown-fields: false, type: object}
{type: object, X-preserve-unknown-fields: true, properties: {a: {type: object}}}
{type: object, X-embedded-resource: true, X-preserve-unknown-fields: true}
{type: object, X-embedded-resource: true}
{type: object, X-embedded-resource: true, properties: {a: STR, metadata: {type: object, properties: {labels: {type: object}}}}}
{type: object, additionalProperties: true}
{type: object, additionalProperties: false}
{type: object, additionalProperties: STR, maxProperties: 1}
{type: object, additionalProperties: {type: string, default: d}}
{type: object, additionalProperties: STR, properties: {a: STR}}
{type: object, additionalProperties: true, properties: {a: STR}}
{type: object, required: [a], properties: {a: STR}}
{type: object, required: [c]}
{type: object, default: {}, properties: {a: {type: string, default: d}}}
{type: object, default: {c: 1}, properties: {a: STR}}
{type: object, properties: {a: STR, b: INT}, oneOf: [{required: [a]}, {required: [b]}]}
{type: object, properties: {a: STR, b: INT}, anyOf: [{required: [a]}, {required: [b]}], not: {required: [a, b]}}
{type: object, properties: {a: STR}, allOf: [{properties: {a: {minLength: 2}}}]}
{type: object, allOf: [{properties: {a: {minLength: 2}}}]}
{type: string, oneOf: [{format: ipv4}, {format: ipv6}]}
{type: string, anyOf: [{description: d}]}
{type: object, patternProperties: {a: STR}}
{type: object, dependencies: {a: [b]}}
{$ref: "#/a"}
{type: string, id: a}
{type: string, const: a}
{type: string, example: 1, title: t, externalDocs: {url: u}}
{type: array, items: STR, uniqueItems: true}
{type: array, items: [STR]}
{type: array, items: STR, minItems: 1, maxItems: 1}
{type: array, items: {type: string, default: d}}
{type: array, items: STR, X-list-type: set}
{type: array, items: {type: number}, X-list-type: set}
{type: array, items: {type: object}, X-list-type: set}
{type: array, items: {type: object, X-map-type: atomic, properties: {a: STR}}, X-list-type: set}
{type: array, items: {type: object, required: [a], properties: {a: STR}}, X-list-type: map, X-list-map-keys: [a]}
{type: array, items: {type: object, properties: {a: STR}}, X-list-type: map, X-list-map-keys: [a]}
{type: array, items: STR, X-list-type: map}
{type: string, X-list-type: set}
{type: string, X-map-type: atomic}
{type: string, X-validations: [{rule: "self == 'a'", reason: FieldValueForbidden, messageExpression: "'got ' + self"}]}
{type: string, X-validations: [{rule: "self == 'a'", reason: Bad}]}
{type: string, X-validations: [{rule: "self == 'a'", message: "a\nb"}]}
{type: string, default: b, X-validations: [{rule: "self == 'a'"}]}
{type: string, X-validations: [{rule: "oldSelf.hasValue()", optionalOldSelf: true}]}
{type: string, X-validations: [{rule: "true", optionalOldSelf: true}]}
{type: object, properties: {a: STR}, X-validations: [{rule: "self.a == 'a'", fieldPath: .a}]}
{type: object, properties: {a: STR}, X-validations: [{rule: "true", fieldPath: .b}]}
{type: array, items: {type: string, X-validations: [{rule: self == oldSelf}]}}
{type: array, items: STR, X-validations: [{rule: "self.all(a, self.all(b, a == b))"}]}
{type: array, items: STR, X-validations: [{rule: "self.all(a, a.matches('^a+$'))"}]}
{type: array, items: {type: string, X-validations: [{rule: "self.contains('a')"}]}}
{type: array, maxItems: 100, items: {type: string, maxLength: 100}, X-validations: [{rule: "self.all(a, self.exists_one(b, a == b))"}]}
{X-int-or-string: true, X-validations: [{rule: "type(self) == int ? self > 0 : self == 'a'"}]}
{X-preserve-unknown-fields: true, X-validations: [{rule: "self.a == 'a'"}]}"""
VALUES = yaml.safe_load("""[null, "", a, é, "1", 0, 1, 1.0, 1.5, 0.3, -2, 2147483648, 9223372036854775807, 9223372036854775808, 1.0e+39, true, [], [a], [a, a], [null], [1, 1.0], [{a: a}, {a: a}], [{}], {}, {a: a}, {a: null}, {a: a, b: 1}, {a: {c: 1}, c: {d: null}},
  {apiVersion: v1, kind: K, metadata: {name: "A b", x: 1}}, {apiVersion: a/b/c, kind: "a b"}, {apiVersion: v1, kind: K, metadata: {labels: {a: 1}}}]""")
TEXTS = {
    "date-time datetime date": [
        "2020-01-01T00:00:00Z",
        "2020-01-01t00:00:00z",
        "2020-01-01T00:00:00",
        "2020-01-01 00:00:00Z",
        "2020-02-30T00:00:00Z",
        "2020-01-01T24:00:00Z",
        "2020-01-01T23:59:60Z",
        "2020-01-01T00:00:00.5+02:00",
        "2020-01-01T00:00:00+0200",
        "2020-01-01",
        "2020-1-1",
    ],
    "duration": ["1h", "1d", "1 day", "1w2d", "1.5h", "-1h", "1", "0", "P1D", "5 ms", "x1h"],
    "ipv4 ipv6 cidr": [
        "1.2.3.4",
        "01.2.3.4",
        "1.2.3",
        "::1",
        "::ffff:1.2.3.4",
        "fe80::1%a",
        "1.2.3.4/8",
        "01.2.3.4/8",
        "1.2.3.4/08",
        "::/0",
        "1.2.3.4/33",
    ],
    "hostname k8s-short-name k8s-long-name": [
        "a",
        "a.b",
        "a.bc",
        "A.BC",
        "a.bc.",
        "a_b",
        "1.2.3.4",
        "-a",
        "a-",
        "é.de",
        "a" * 64,
        "a-b-c",
        "*.a.bc",
        "a.b1",
    ],
    "uri": [
        "a",
        "/a",
        "http://a",
        "a:b",
        "//a",
        "http://a b",
        "http://a/b c",
        "http://a/%zz",
        "*",
        "http://a:x",
        "#a",
        "http://[::1",
    ],
    "email": ["a@b", "A <a@b.c>", "a", "a b@c", "a@b@c", "é@b.c", '"a b"@c', "a..b@c"],
    "byte": ["eA==", "eA", "eA=", "e A==", "eA==\n", "-_-_"],
    "uuid uuid4": [
        "12345678-1234-4234-8234-123456789abc",
        "12345678123442348234123456789ABC",
        "12345678-1234-1234-1234-123456789abc",
        "x",
    ],
    "mac": ["01:02:03:04:05:06", "01-02-03-04-05-06", "0102.0304.0506", "010203040506", "1:2:3:4:5:6"],
    "hexcolor rgbcolor isbn creditcard ssn bsonobjectid password unknown int32": [
        "#fff",
        "rgb(1,2,3)",
        "0306406152",
        "4111111111111111",
        "123-45-6789",
    ],
}
PATTERNS = [
    r"^\w+$",
    r"^\d$",
    r"^\s$",
    r"^a$",
    r"\bé",
    r"^.$",
    r"(?i)^A$",
    r"^\pL$",
    r"^\p{Greek}$",
    r"^[[:alpha:]]$",
    r"^[\w-.]+$",
    r"^[\d-x]$",
    r"^[a-z\-\_\/\:\@]+$",
    r"a{,2}",
    r"a{",
    r"{a}",
    r"a}",
    r"^a{1001}$",
    r"^.{0,1000}$",
    r"(a{40}){40}",
    r"(?=a)",
    r"(a)\1",
    r"\Qa.\E",
    r"[[]",
    r"[]a]",
    r"[a&&b]",
    r"[a--b]",
    r"[+--]",
    r"[a~~b]",
    r"[a[b]]",
    r"(?P<n>a)",
    r"(?<n>a)",
    r"\z",
    r"\Z",
    r"\A",
    r"a**",
    r"a++",
    r"\u0061",
    r"\x61",
    r"\141",
    r"\0",
    r"\<a",
    r"(?x) a",
    r"\C",
    r"\e",
    r"[^\x00-\x7F]",
    r"\é",
    r"^*a",
    r"(|a)",
    r"[\b]",
    r"\ ",
    r"\p{^L}",
    r"\p{Letter}",
]
SUBJECTS = ["a", "é", "٣", "\u00a0", "a\n", "-", "a.", "&", "[", "a{,2}", "<a", "b]", ","]


def schemas_and_values(run: Run) -> None:
    taken = {}
    schemas = [(t, expand(t), VALUES) for t in SCHEMAS.splitlines()]
    schemas += [
        ("format " + f, {"type": "string", "format": f}, [""] + vs)
        for fs, vs in TEXTS.items()
        for f in fs.split()
    ]
    schemas += [("pattern " + p, {"type": "string", "pattern": p}, SUBJECTS) for p in PATTERNS]

    def wrap(properties: Json) -> Json:
        return {"type": "object", "properties": properties}

    for i, (text, schema, values) in enumerate(schemas):
        if all(
            map(
                ok,
                run.case(
                    "schema " + text, "POST", CRDS + "?dryRun=All", definition("shapes", wrap({"v": schema}))
                ),
            )
        ):
            taken[i] = text, schema, values
    for i, (_, schema, _) in taken.items():
        run.both("POST", CRDS, definition(f"shape{i}s", wrap({"v": schema})))
    for i, (text, _, values) in taken.items():
        run.served(f"/apis/example.com/v1/shape{i}s")
        for v in values:
            run.case(
                f"value {json.dumps(v, ensure_ascii=False)} for {text}",
                "POST",
                f"/apis/example.com/v1/shape{i}s?dryRun=All",
                {
                    "apiVersion": "example.com/v1",
                    "kind": f"shape{i}s".title(),
                    "metadata": {"name": "x"},
                    "spec": {"v": v},
                },
            )
        run.both("DELETE", f"{CRDS}/shape{i}s.example.com")


def ratcheting(run: Run) -> None:
    """A schema gets stricter under a stored object, and gets a default."""
    run.both(
        "POST",
        CRDS,
        definition(
            "ratchets",
            {"type": "object", "x-kubernetes-preserve-unknown-fields": True},
            subresources={"status": {}},
        ),
    )
    time.sleep(2)
    base = "/apis/example.com/v1/ratchets"
    run.case(
        "loose",
        "POST",
        base,
        {
            "apiVersion": "example.com/v1",
            "kind": "Ratchets",
            "metadata": {"name": "x"},
            "spec": {
                "s": "long",
                "r": "b",
                "l": ["long", "a"],
                "set": ["a", "a"],
                "m": [{"k": "a", "v": "long"}],
                "o": {"a": "a"},
                "t": "b",
                "gone": 1,
            },
        },
    )
    strict = expand("""{type: object, properties: {free: STR, d: {type: string, default: d}, s: {type: string, maxLength: 1}, r: {type: string, X-validations: [{rule: "self == 'a'"}]}, l: {type: array, items: {type: string, maxLength: 1}}, set: {type: array, X-list-type: set, items: STR},
      m: {type: array, X-list-type: map, X-list-map-keys: [k], items: {type: object, required: [k], properties: {k: STR, v: {type: string, maxLength: 1}}}}, o: {type: object, required: [b], properties: {a: STR, b: STR}}, t: {type: string, X-validations: [{rule: "self == oldSelf"}]}}}""")
    run.both(
        "PATCH",
        CRDS + "/ratchets.example.com",
        {"spec": definition("ratchets", strict, subresources={"status": {}})["spec"]},
        type=MERGE,
    )
    time.sleep(3)
    run.case("read under the new schema", "GET", base + "/x")
    for spec in yaml.safe_load(
        "[{}, {free: a}, {s: longer}, {r: c}, {l: [a, long]}, {l: [long, a, b]}, {set: [a, a, b]}, {m: [{k: b}, {k: a, v: long}]}, {m: [{k: b, v: long}]}, {o: {a: b}}, {t: c}, {t: null}]"
    ):
        run.case(f"ratchet {spec}", "PATCH", base + "/x?dryRun=All", {"spec": spec}, type=MERGE)
    run.case("strategic patch", "PATCH", base + "/x", {}, type=STRATEGIC)


def main(run: Run) -> None:
    schemas_and_values(run)
    ratcheting(run)
