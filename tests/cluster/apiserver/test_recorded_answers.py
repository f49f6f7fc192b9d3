"""The answers of kube-apiserver 1.36 to 411 requests."""

import contextlib
import json
import re

import pytest

from apiserver.recording import CASES, differences, replay
from harness import eventually

RECORDED_PORT = "16443"
# What differences.md names as additions: they are left out of our lists.
ADDITIONS = re.compile(r"kijabi|^kubeadm:|^kube-proxy$|metrics\.k8s\.io$|metrics-reader$")
# The default roles are those of the program, at any API level.
LATER_RIGHTS = re.compile(r"trust-?bundle|podcertificaterequest|devicetaintrules|storage-version-migrator")
# What 1.37 adds: groups and resources, and the fields of the gates HPAGeneration and VolumeLimitScaling.
LATER_APIS = re.compile(
    r"(v1\.)?storagemigration|clustertrustbundles|podcertificaterequests|devicetaintrules"
)
LATER_FIELDS = re.compile(
    r'(hpa\.\S+\.generation: 1|SchedulingIfMissing: (false|{})) instead of "\(absent\)"$'
)


def without_later_apis(value):
    def is_later(item):
        names = item.get("metadata", item) if isinstance(item, dict) else {}
        return LATER_APIS.match(str(names.get("name") or names.get("resource")))

    if isinstance(value, list):
        return [without_later_apis(item) for item in value if not is_later(item)]
    if isinstance(value, dict):
        return {key: without_later_apis(item) for key, item in value.items()}
    return value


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


def remaining(api, case, level):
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
    if level:
        return list(differences(wanted, got, case["name"]))
    found = differences(wanted, without_later_apis(got), case["name"])
    return [it for it in found if not LATER_FIELDS.search(it)]


@pytest.mark.parametrize("level", ["1.36", ""], ids=["recorded", "default"])
def test_answers_are_those_of_kubernetes(servers, level):
    issuer = "--service-account-issuer=https://kubernetes.default.svc"
    api = servers.apiserver("--anonymous-auth", issuer, f"--emulated-version={level}")
    found = []
    for case in CASES:
        if case["method"] == "GET" and re.search("flowcontrol|apiregistration|apiextensions", case["path"]):
            # The server writes these in the background.
            with contextlib.suppress(AssertionError):
                eventually(lambda: not remaining(api, case, level), timeout=30)
        found += remaining(api, case, level)
    assert not found, "\n".join(found)
