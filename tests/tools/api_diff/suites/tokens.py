"""Tokens of service accounts. Run it after the suite `nodes`, whose objects it binds them to and deletes."""

import base64
import json
import time

from ..client import Json
from ..run import Run
from .access import API, WHO, token
from .nodes import bound


def claims(r: Json) -> Json:
    c = json.loads(base64.urlsafe_b64decode(r["status"]["token"].split(".")[1] + "=="))
    if "warnafter" in c["kubernetes.io"]:
        c["kubernetes.io"]["warnafter"] -= c["iat"]
    return {**c, "exp": c["exp"] - c["iat"], "iat": 0, "nbf": 0, "spec": r["spec"]}


def main(run: Run) -> None:
    for spec in [
        {},
        {"expirationSeconds": 599},
        {"expirationSeconds": 2**32 + 1},
        {"expirationSeconds": 10**8},
        {"audiences": ["a", "a"]},
        {"audiences": [""]},
    ] + [
        {"expirationSeconds": 3607, "boundObjectRef": {"apiVersion": "v1", "kind": k, "name": n, **u}}
        for k, n in [
            ("Pod", "n1"),
            ("Pod", "n2"),
            ("Pod", "none"),
            ("Secret", "n1"),
            ("Node", "n2"),
            ("ConfigMap", "x"),
        ]
        for u in ({}, {"uid": "u"})
    ]:
        run.case(f"token {spec}", "POST", API + "/serviceaccounts/n1/token", {"spec": spec}, view=claims)
    tokens = {
        (s, what): token(s, "n1", **spec).body["status"]["token"]
        for s in run.sides
        for what, spec in {
            "plain": {},
            "foreign": {"audiences": ["a"]},
            **{k: {"boundObjectRef": bound(s, k, "n1")} for k in ("Pod", "Secret", "Node")},
        }.items()
    }
    for stage in ("fresh", "objects deleted", "account made anew"):
        if stage == "objects deleted":
            for path in (API + "/pods/n1?gracePeriodSeconds=0", API + "/secrets/n1", "/api/v1/nodes/n1"):
                run.both("DELETE", path)
        if stage == "account made anew":
            run.both("DELETE", API + "/serviceaccounts/n1")
            run.both("POST", API + "/serviceaccounts", {"metadata": {"name": "n1"}})
        time.sleep(0 if stage == "fresh" else 11)
        for what in ("plain", "foreign", "Pod", "Secret", "Node"):
            run.values(f"token {what} {stage}", lambda s: s("POST", WHO, {}, token=tokens[s, what]).code)
            for audiences in (None, ["a"], ["a", "https://kubernetes.default.svc"]):
                run.case(
                    f"review of token {what} {stage} {audiences}",
                    "POST",
                    "/apis/authentication.k8s.io/v1/tokenreviews",
                    lambda s: {"spec": {"token": tokens[s, what], "audiences": audiences}},
                    view=lambda r: {**r["status"], "error": "error" in r["status"]},
                )
    for spec in [
        {},
        {"user": "a"},
        {"resourceAttributes": {}},
        {"user": "a", "resourceAttributes": {}, "nonResourceAttributes": {}},
        {"user": "c-url", "nonResourceAttributes": {"verb": "get", "path": "/a/b"}},
        {"user": "c-plain", "resourceAttributes": {"verb": "get", "resource": "pods"}},
    ]:
        run.case(
            f"review {spec}", "POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews", {"spec": spec}
        )
