"""The bytes and headers of errors: clients that are not Go's read them with parsers of their own."""

import re

from ..client import MERGE, Json, Side
from ..compare import mask
from ..run import Run

HEADERS = ["Content-Type", "Retry-After", "Allow", "X-Content-Type-Options", "Cache-Control"]
PROTOBUF = "application/vnd.kubernetes.protobuf"
ACCEPTS = ["application/json", "application/yaml", PROTOBUF, "*/*"]
MAPS = "/api/v1/namespaces/errors/configmaps"
TAKEN = {"metadata": {"name": "taken"}}
REQUESTS = {
    "not found": ("GET", f"{MAPS}/none", None, {}),
    "not found, pretty": ("GET", f"{MAPS}/none?pretty=true", None, {}),
    "characters that Go escapes": ("GET", f"{MAPS}/%3Ca%26b%3E", None, {}),
    "no such namespace": ("POST", "/api/v1/namespaces/none/configmaps", TAKEN, {}),
    "no such resource": ("GET", "/api/v1/nothings", None, {}),
    "no such version": ("GET", "/apis/apps/v9/deployments", None, {}),
    "no such group": ("GET", "/apis/none.example.com/v1/things", None, {}),
    "no such path": ("GET", "/nothing", None, {}),
    "exists": ("POST", MAPS, TAKEN, {}),
    "conflict": ("PUT", f"{MAPS}/taken", {"metadata": {"name": "taken", "resourceVersion": "1"}}, {}),
    "invalid": ("POST", MAPS, {"metadata": {}}, {}),
    "invalid option": ("POST", f"{MAPS}?dryRun=x", TAKEN, {}),
    "other name": ("PUT", f"{MAPS}/other", TAKEN, {}),
    "unknown field": ("POST", f"{MAPS}?fieldValidation=Strict", TAKEN | {"a": 1}, {}),
    "media type": ("POST", MAPS, TAKEN, {"type": "text/plain"}),
    "method": ("PATCH", MAPS, {}, {"type": MERGE}),
    "method of discovery": ("POST", "/apis/apps/v1", {}, {}),
    "unauthorized": ("GET", MAPS, None, {"token": "wrong"}),
    "forbidden": ("GET", f"{MAPS}/taken", None, {"user": "nobody"}),
    "forbidden path": ("GET", "/metrics", None, {"user": "nobody"}),
    "immortal": ("DELETE", "/api/v1/namespaces/default", None, {}),
    "not acceptable": ("GET", MAPS, None, {"accept": "text/html"}),
    "bad selector": ("GET", f"{MAPS}?fieldSelector=a%3Db", None, {}),
}


def main(run: Run) -> None:
    run.namespace("errors")
    run.both("POST", MAPS, TAKEN)
    for name, (method, path, body, options) in REQUESTS.items():
        for accept in ACCEPTS:

            def seen(side: Side) -> Json:
                code, headers, text = side.raw(method, path, body, **{"accept": accept, **options})
                # differences.md: long texts are not folded in YAML.
                text = re.sub(rb"(?m)^message:.*(\n  .*)*", lambda found: b" ".join(found[0].split()), text)
                # Go's protobuf writes empty fields too, which no decoder sees: the texts are compared.
                if headers["Content-Type"] == PROTOBUF:
                    text = b" ".join(re.findall(rb"[a-z]{4,}", text))
                return {"code": code, "text": mask(text.decode("latin-1"))} | {
                    one: headers[one] for one in HEADERS
                }

            run.values(f"{name} as {accept}", seen)
