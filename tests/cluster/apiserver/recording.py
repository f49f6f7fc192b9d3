"""Replays requests whose answers were recorded from an empty kube-apiserver 1.36, without controllers."""

import itertools
import json
import re
from pathlib import Path

from harness import eventually

CASES = [
    json.loads(line) for line in (Path(__file__).parent / "data/kube-1.36.jsonl").read_text().splitlines()
]

# What differs from run to run was masked in the recording.
MASKED_FIELDS = dict(resourceVersion="RV", uid="UID", time="TIME", token="TOKEN", storageVersionHash="H")
MASKED_FIELDS |= {"continue": "CONTINUE", "gitVersion": "V", "serverAddress": "ADDRESS"}
MASKED_TEXT = [
    (r"^\d{4}-\d\d-\d\dT[\d:.]+Z$", "TIME"),
    (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UID"),
    (r"(gen-|kube-api-access-)[a-z0-9]{5}", r"\1XXXXX"),
    (r"\b10(\.\d+){3}\b", "CLUSTER-IP"),
    (r'(resourceVersion|current): "?\d+"?', r"\1: RV"),
    (r"(creationTimestamp|  time): .*", r"\1: TIME"),
    (r"(too old resource version: \d+) \(\d+\)", r"\1 (RV)"),
    (r"\d+(\.\d+)?(ms|µs)\b", "DUR"),
]
MASKED_CELLS = [(r"^(\d+[smhd]|<unknown>|\d+m\d+s)$", "AGE"), (r":(?!30123)3[0-2]\d{3}/", ":NODE-PORT/")]


def substitute(text, patterns):
    for pattern, replacement in patterns:
        text = re.sub(pattern, replacement, text)
    return text


def mask(value, field=None):
    if field == "cells":
        return [substitute(str(cell), MASKED_CELLS + MASKED_TEXT) for cell in value]
    if field == "columnDefinitions":
        return [{key: text for key, text in column.items() if key != "description"} for column in value]
    if field in ("resourceRules", "nonResourceRules"):
        return sorted(mask(value), key=json.dumps)
    if field == "managedFields" and value:
        # The order depends on the second of each write, so it is checked here and not compared.
        order = [(it["operation"], it.get("time", ""), it.get("manager", "")) for it in value]
        assert order == sorted(order)
    if field in ("nodePort", "healthCheckNodePort") and value not in (30123, 80):
        return "NODE-PORT"
    if isinstance(value, dict):
        return {key: mask(item, key) for key, item in sorted(value.items())}
    if isinstance(value, list):
        return [mask(item) for item in value]
    if isinstance(value, str) and value:
        return MASKED_FIELDS.get(field) or substitute(value, MASKED_TEXT)
    return value


def replay(admin, case):
    """Sends a case's request and returns the answer in the form of the recording."""
    if case["method"] == "WAIT":
        return {"code": eventually(lambda: admin.request("GET", case["path"])).status_code}
    api = admin.as_user(case["token"]) if "token" in case else admin
    headers = {"User-Agent": "", "Accept": "application/json", **case.get("headers", {})}
    body = case.get("body", "").encode()
    with api.request(
        case["method"], case["path"], False, data=body, headers=headers, stream=True
    ) as response:
        answer = {"code": response.status_code}
        if warnings := response.raw.headers.getlist("Warning"):
            answer["warnings"] = mask(warnings)
        if case.get("lines") and response.ok:
            lines = itertools.islice(response.iter_lines(chunk_size=None), case["lines"])
            events = [mask(json.loads(line)) for line in lines]
            return answer | {"lines": sorted(events, key=lambda e: e["object"]["metadata"].get("name", "~"))}
        answer["type"] = response.headers.get("Content-Type", "").split(",")[0]
        try:
            document = response.json()
        except ValueError:
            return answer | {"text": mask(response.content.decode(errors="replace"))}
    if isinstance(document.get("items"), list):
        document["items"].sort(
            key=lambda item: [item["metadata"].get(key, "") for key in ("namespace", "name")]
        )
    return answer | {"json": mask(document)}


def differences(wanted, got, path=""):
    """The places in which two JSON values differ, as texts."""
    if isinstance(wanted, dict) and isinstance(got, dict):
        for key in sorted(wanted.keys() | got.keys()):
            yield from differences(wanted.get(key, "(absent)"), got.get(key, "(absent)"), f"{path}.{key}")
    elif isinstance(wanted, list) and isinstance(got, list) and len(wanted) == len(got):
        if path.endswith(".managedFields"):
            wanted, got = (sorted(it, key=lambda entry: entry.get("manager", "")) for it in (wanted, got))
        for index, pair in enumerate(zip(wanted, got)):
            yield from differences(*pair, f"{path}[{index}]")
    elif wanted != got:
        yield f"{path}: {json.dumps(got)[:400]} instead of {json.dumps(wanted)[:400]}"
