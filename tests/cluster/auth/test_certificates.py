"""CertificateSigningRequests for a signer outside the cluster."""

import base64
from pathlib import Path

from harness import conformance, lab
from harness.lifecycle import check_lifecycle
from harness.objects import named


def encode(text):
    return base64.b64encode(text.encode()).decode()


@conformance("should support CSR API operations")
def test_api_operations(api, tmp_path):
    pem = lab.run(*f"openssl req -new -nodes -newkey rsa:2048 -subj /CN=a -keyout {tmp_path}/key".split())
    spec = {"request": encode(pem), "signerName": f"example.com/{api.namespace}", "expirationSeconds": 3600}
    spec["usages"] = ["digital signature", "key encipherment", "server auth"]
    requests, name = api.certificatesigningrequests, api.namespace
    check_lifecycle(requests, {"spec": spec})
    made = requests.create(named(name, spec=spec))
    assert made["spec"].items() >= spec.items()
    assert requests.names(fieldSelector=f"spec.signerName={spec['signerName']}") == [name]
    served = [entry["name"] for entry in api.get("/apis/certificates.k8s.io/v1")["resources"]]
    certificate = encode(Path(api.ca).read_text())

    def condition(type):
        return {"type": type, "status": "True", "reason": "Test"}

    for subresource, status, added in [
        ("approval", {"conditions": [condition("Reviewed")]}, "Approved"),
        ("status", {"certificate": certificate}, "Delivered"),
    ]:
        path = f"{name}/{subresource}"
        assert f"certificatesigningrequests/{subresource}" in served
        assert requests.get(path)["metadata"]["uid"] == made["metadata"]["uid"]
        patched = requests.patch(path, {"metadata": {"annotations": {"by": subresource}}, "status": status})
        assert patched["metadata"]["annotations"] == {"by": subresource}
        requests.update(path, lambda request: request["status"]["conditions"].append(condition(added)))
    status = requests.get(name)["status"]
    assert [entry["type"] for entry in status["conditions"]] == ["Reviewed", "Approved", "Delivered"]
    assert status["certificate"] == certificate
