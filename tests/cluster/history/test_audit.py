"""The audit policy's rules for a resource also cover its history and the trash."""

import json

from harness import eventually
from harness.objects import named

from .test_api import TOKENS, grant, rule
from .test_trash import VALUE, discard, kept


def test_reads_of_the_past_are_audited_as_their_resource(servers):
    rules = [
        {"level": "None", "nonResourceURLs": ["/history/trash"]},
        {"level": "Metadata", "resources": [{"resources": ["secrets"], "resourceNames": ["bank"]}]},
        {"level": "Metadata", "resources": [{"resources": ["configmaps"]}]},
        {"level": "RequestResponse", "nonResourceURLs": ["/history*"]},
    ]
    policy = {"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "omitStages": ["RequestReceived"]}
    log = servers.directory / "audit.log"
    api = servers.apiserver(
        f"--history-dir={servers.directory}/history",
        "--token-auth-file=" + servers.file("tokens", TOKENS),
        "--audit-policy-file=" + servers.file("policy", policy | {"rules": rules}),
        f"--audit-log-path={log}",
    ).within("default")
    api.get("/history")
    grant(api, "alice", rule("list create", "secrets"))
    discard(api, "bank")
    api.configmaps.create(named("app", data={"a": "confidential"}))
    (item,) = eventually(lambda: kept(api.as_user("alice")))

    def logged(user, path, **params):
        answer = user.request(
            "GET", f"/history/{path}", check=False, params={"namespace": "default", **params}
        )
        (line,) = eventually(
            lambda: [it for it in log.read_text().split("\n")[:-1] if answer.headers["Audit-Id"] in it]
        )
        event = json.loads(line)
        assert "responseObject" not in event
        of, decision = event["objectRef"], event["annotations"]["authorization.k8s.io/decision"]
        return f"{answer.status_code} {decision} {event['verb']} {of['resource']}/{of.get('name', '')}"

    assert logged(api, "trash", id=item["id"], name="other") == "200 allow get secrets/bank"
    assert logged(api.as_user("bob"), "trash", id=item["id"]) == "403 forbid get secrets/bank"
    assert logged(api.as_user("alice"), "trash", id=item["id"]) == "404 forbid get secrets/bank"
    assert (
        logged(api, "changes", resource="configmaps", name="app", objects="true")
        == "200 allow get configmaps/app"
    )
    assert logged(api, "changes", objects="true") == "200 allow list */"
    assert logged(api, "changes", resource="pods", objects="true") == "200 allow list pods/"
    assert "confidential" not in log.read_text() and VALUE not in log.read_text()
