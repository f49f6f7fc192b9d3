"""Request bodies as editors save them and as people type YAML."""

import json
from collections.abc import Callable

import yaml

from ..client import APPLY
from ..run import Run

SCALARS = [
    "yes",
    "on",
    "No",
    "y",
    "~",
    "010",
    "0o10",
    "0x10",
    "1_000",
    "1e3",
    "1.0",
    "+1",
    "1:30",
    "0b11",
    ".inf",
    "2020-01-01",
    "2020-01-01T00:00:00Z",
    "08",
    "!!str 1",
    "!!binary eA==",
    "!!int '1'",
    "!x a",
    "'a''b'",
    '"\\x41\\u00e9\\/\\e"',
    '"a\\qb"',
    "a: b",
    "a #b",
    "a#b",
    "@a",
    "*a",
    "%a",
    "`a",
    "- a",
    "=",
    "<<",
    "{{ a }}",
    "|\n    a\n\n",
    "|+\n    a\n\n",
    ">-\n    a\n    b\n\n     c",
    "|2\n      a",
    "a\n    b",
    "'a\nb'",
    '"a\n  b"',
    "[a,\nb]",
    "\ta",
    "a\t",
    "a\u00a0",
    "\u201ca\u201d",
    "a\u0085b",
    "a\u2028b",
    "a\x1b",
    "|\n    a\n\tb",
    "|\n    \ta",
]


def main(run: Run) -> None:
    ns = run.namespace("files")
    path = f"/api/v1/namespaces/{ns}/configmaps"
    text = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\ndata:\n  k: |\n    é\n    b\n"
    js = json.dumps(yaml.safe_load(text), indent=1, ensure_ascii=False)

    def send(name: str, body: str | bytes, types: tuple[str, ...] = ("application/yaml", APPLY)) -> None:
        for t in types:
            run.case(
                f"{name} as {t[12:]}",
                *(
                    ("PATCH", path + "/a?dryRun=All&fieldManager=m")
                    if t == APPLY
                    else ("POST", path + "?dryRun=All")
                ),
                body,
                type=t,
                view=lambda o: [o.get("data"), o["metadata"].get("generation")],
            )

    for kind, t, types in (
        ("YAML", text, ("application/yaml", APPLY)),
        ("JSON", js, ("application/json", "application/yaml", APPLY)),
    ):
        forms = {
            "plain": t,
            "CRLF": t.replace("\n", "\r\n"),
            "CR": t.replace("\n", "\r"),
            "BOM": "\ufeff" + t,
            "UTF-16LE": ("\ufeff" + t).encode("utf-16-le"),
            "UTF-16BE": ("\ufeff" + t).encode("utf-16-be"),
            "Latin-1": t.encode("latin-1"),
            "tabs": t.replace("\n ", "\n\t"),
            "no last newline": t.rstrip(),
            "Ctrl-Z": t + "\x1a",
            "NUL": t + "\0",
            "start": "---\n" + t,
            "end": t + "\n...\n",
            "empty last document": t + "\n---\n",
            "empty first document": "---\n---\n" + t,
            "two documents": t + "\n---\n" + t,
            "directive": "%YAML 1.1\n---\n" + t,
            "directive 1.2": "%YAML 1.2\n---\n" + t,
            "comment": "# a\n" + t,
            "BOM and comment": "\ufeff# a\n" + t,
            "indented": "  " + t.replace("\n", "\n  "),
        }
        for name, body in forms.items():
            send(f"{kind} {name}", body, types)
    scalars(run, ns, text, send)


def scalars(run: Run, ns: str, text: str, send: Callable[[str, str], None]) -> None:
    head = text[: text.index("data:\n  k")]
    for s in SCALARS:
        send(f"value {s!r}", f"{head}data:\n  k: {s}\n")
    for s in SCALARS[:18]:
        send(f"key {s!r}", f"{head}data:\n  {s}: v\n")
        run.case(
            f"number {s!r}",
            "POST",
            f"/apis/coordination.k8s.io/v1/namespaces/{ns}/leases?dryRun=All",
            f"metadata: {{name: a}}\nspec:\n  leaseTransitions: {s}\n",
            type="application/yaml",
        )
    for s in [
        "data: {a: &x b, c: *x}",
        "data: {<<: {a: b, c: d}, a: e}",
        "data: {a: e, <<: {a: b}}",
        "data: {<<: [{a: b}, {a: c}]}",
        "data: {a: b, a: c}",
        "data: {a:b}",
        'data: {"a":"b"}',
        "data: {a: b,}",
        "data:\n  ? a\n  : b",
        "data:\n  a:",
        "data: {a: http://b:1}",
        "data: {\na: b\n}",
        "data: {a: b?c}",
    ]:
        send(repr(s), head + s + "\n")
