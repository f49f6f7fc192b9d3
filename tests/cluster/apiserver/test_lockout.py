"""Admission that refuses everything leaves the API its floating address."""

import pytest

from apiserver.support import named
from harness import eventually

RULES = [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"]}]
LEASE = "kijabi-floating-address"


def dead_webhook(api):
    hook = {"name": "dead.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"]}
    hook |= {"clientConfig": {"service": {"namespace": "default", "name": "none"}}, "rules": RULES}
    api.mutatingwebhookconfigurations.create(named("dead", webhooks=[hook]))
    return 500


def denying_policy(api):
    spec = {"matchConstraints": {"resourceRules": RULES}, "validations": [{"expression": "false"}]}
    api.validatingadmissionpolicies.create(named("no", spec=spec))
    binding = {"policyName": "no", "validationActions": ["Deny"]}
    api.validatingadmissionpolicybindings.create(named("no", spec=binding))
    return 422


@pytest.mark.parametrize("obstruct", [dead_webhook, denying_policy])
def test_only_the_lease_of_the_floating_address_is_exempt(servers, obstruct):
    def code(client, name):
        path = client.leases.path() + "?dryRun=All"
        return client.request("POST", path, False, json=named(name)).status_code

    tokens = "--token-auth-file=" + servers.file("tokens", "secret,system:kube-scheduler,1")
    api = servers.apiserver(tokens).within("kube-system")
    refusal = obstruct(api)
    eventually(lambda: code(api, "other") == refusal)
    assert code(api.within("default"), LEASE) == code(api.as_user("secret"), LEASE) == refusal
    api.leases.create(named(LEASE))
    assert api.leases.patch(LEASE, {"spec": {"holderIdentity": "a"}})["spec"] == {"holderIdentity": "a"}
