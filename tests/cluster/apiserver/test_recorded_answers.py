"""The answers of kube-apiserver 1.36 to 411 requests."""

import contextlib
import json
import re

from apiserver.recording import CASES, differences, replay
from harness import eventually

RECORDED_PORT = "16443"
# What differences.md names as additions: they are left out of our lists.
ADDITIONS = re.compile(r"kijabi|^kubeadm:|^kube-proxy$|metrics\.k8s\.io$|metrics-reader$")
# The default roles are those of the program, at any API level.
LATER_RIGHTS = re.compile(r"trust-?bundle|podcertificaterequest|devicetaintrules|storage-version-migrator")


def without_additions(answer):
    document = answer.get("json", {})
    for field in document.keys() & {"items", "groups"}:
        document[field] = [
            item
            for item in document[field]
            if not ADDITIONS.search(item.get("metadata", item).get("name", ""))
        ]
    if document.get("kind") in ("ClusterRoleList", "ClusterRoleBindingList"):
        document["items"] = [
            it for it in document["items"] if not LATER_RIGHTS.search(it["metadata"]["name"])
        ]
    rules = [it.get("rules") for it in document.get("items", [])]
    if document.get("kind") == "SelfSubjectRulesReview":
        rules = [document["status"]["resourceRules"]]
    for some in filter(None, rules):
        some[:] = [it for it in some if not LATER_RIGHTS.search(str(it))]
    return answer


def remaining(api, case):
    wanted = json.loads(json.dumps(case["answer"]).replace(RECORDED_PORT, api.server.rpartition(":")[2]))
    got = without_additions(replay(api, case))
    match case["name"]:
        case "table: daemonset":
            # Kubernetes makes the rows of its internal type, which lacks the deprecated annotation.
            del got["json"]["rows"][0]["object"]["metadata"]["annotations"]
        # The recorded build was a distribution's, with one more public path and one more file beside a
        # pod's token, which shifts the lines of the diff.
        case "rules review":
            del wanted["json"]["status"]["nonResourceRules"][0]
        case "immutable: pod node":
            wanted = json.loads(json.dumps(wanted).replace("-180,7 +180,7", "-162,7 +162,7"))
    return list(differences(wanted, got, case["name"]))


def test_answers_are_those_of_kubernetes(servers):
    issuer = "--service-account-issuer=https://kubernetes.default.svc"
    api = servers.apiserver("--anonymous-auth", issuer, "--emulated-version=1.36")
    found = []
    for case in CASES:
        if case["method"] == "GET" and re.search("flowcontrol|apiregistration|apiextensions", case["path"]):
            # The server writes these in the background.
            with contextlib.suppress(AssertionError):
                eventually(lambda: not remaining(api, case), timeout=30)
        found += remaining(api, case)
    assert not found, "\n".join(found)
