"""Certificates as people make them with openssl count as they do in Go, for every role."""

import base64
import ssl
from pathlib import Path

import pytest
import requests

from harness import eventually, lab
from harness.commands import Shell

NEW = "openssl req -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256".split()
SUBJECT = "/O=system:masters/CN=jane"
# Without extensions, OpenSSL before 3.2 makes X.509 version 1.
FORMS = {"no-extensions": "", "marked-as-ca": "basicConstraints=critical,CA:TRUE"}


def cluster_ca():
    return [lab.data(lab.MASTER) / f"pki/ca.{ending}" for ending in ("crt", "key")]


def issue(servers, name, ca, extensions, days=1, subject=SUBJECT):
    request, cert, key = (f"{servers.directory}/{name}.{ending}" for ending in ("csr", "crt", "key"))
    lab.run(*NEW, "-new", "-subj", subject, "-keyout", key, "-out", request)
    more = ["-extfile", servers.file("extensions", extensions)] if extensions else []
    sign = f"openssl x509 -req -set_serial 7 -days {days} -in {request} -CA {ca[0]} -CAkey {ca[1]}"
    lab.run(*sign.split(), "-out", cert, *more)
    return cert, key


def at_node(client):
    return client.session.get(f"https://{lab.ADDRESSES[lab.MASTER]}:10250/pods", timeout=60)


@pytest.mark.parametrize("form", FORMS)
def test_a_user_is_known(admin, servers, tmp_path, form):
    cert, key = issue(servers, "jane", cluster_ca(), FORMS[form])
    assert at_node(admin.as_user(cert=(cert, key))).ok
    curl = f"curl -sSf --noproxy * --tls-max 1.2 --cacert {admin.ca} --cert {cert} --key {key}"
    lab.run(*curl.split(), f"{admin.server}/api/v1/nodes")
    sh = Shell(admin.kubeconfig, tmp_path)
    sh(f"kubectl config set-credentials jane --client-certificate={cert} --client-key={key}")
    sh("kubectl config set-context --current --user=jane")
    assert sh.json("kubectl auth whoami")["status"]["userInfo"]["username"] == "jane"
    assert lab.MASTER in sh(f"kijabi why node/{lab.MASTER}")


@pytest.mark.parametrize("form", FORMS)
def test_others_are_refused(admin, servers, form):
    ca, extensions = cluster_ca(), FORMS[form]
    twin = servers.directory / "twin.crt", servers.key
    lab.run("openssl", "x509", "-in", ca[0], "-signkey", twin[1], "-out", twin[0])
    user = issue(servers, "user", ca, "")
    by_user = issue(servers, "by-user", user, extensions, subject="/O=system:masters/CN=joe")
    Path(by_user[0]).write_text(Path(by_user[0]).read_text() + Path(user[0]).read_text())
    for pair in [
        by_user,
        issue(servers, "by-a-ca-of-the-same-name", twin, extensions),
        issue(servers, "expired", ca, extensions, days=0),
        issue(servers, "for-servers", ca, f"{extensions}\nextendedKeyUsage=serverAuth"),
    ]:
        eventually(lambda: admin.as_user(cert=pair).request("GET", "/api", False).status_code == 401, pair[0])
        with pytest.raises((requests.ConnectionError, ssl.SSLError)):
            at_node(admin.as_user(cert=pair))


def test_the_node_takes_the_last_common_name(admin, servers):
    pair = issue(servers, "two", cluster_ca(), "extendedKeyUsage=clientAuth", subject="/CN=first/CN=second")
    refusal = at_node(admin.as_user(cert=pair))
    assert refusal.status_code == 403 and "second" in refusal.text


def test_a_role_uses_such_certificates(servers):
    ca = servers.ca, servers.directory / "test-ca.key"
    shown = issue(servers, "shown", ca, FORMS["marked-as-ca"] + "\nsubjectAltName=IP:127.0.0.1")
    callers = []
    port = servers.https(
        lambda request, _: callers.append(request.connection.getpeercert()["subject"]), pair=shown
    )
    cert, key = issue(servers, "jane", ca, "")
    cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": servers.ca}
    config = {
        "clusters": [{"name": "c", "cluster": cluster}],
        "users": [{"name": "u", "user": {"client-certificate": cert, "client-key": key}}],
        "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
        "current-context": "x",
    }
    servers.spawn("kijabi", "scheduler", "--secure-port=0", "--kubeconfig", servers.file("config", config))
    assert (("commonName", "jane"),) in eventually(lambda: callers[0])


@pytest.mark.parametrize("address, said", [("127.0.0.1", "reached"), ("127.0.0.2", "failed to verify")])
def test_a_webhook_that_is_marked_as_a_ca(api, servers, address, said):
    def deny(_, review):
        uid = review.pop("request")["uid"]
        return review | {"response": {"uid": uid, "allowed": False, "status": {"message": "reached"}}}

    ca = cluster_ca()
    shown = issue(servers, "hook", ca, f"{FORMS['marked-as-ca']}\nsubjectAltName=IP:{address}")
    bundle = base64.b64encode(ca[0].read_bytes()).decode()
    hook = {
        "name": "hook.example.org",
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
        "clientConfig": {"url": f"https://127.0.0.1:{servers.https(deny, pair=shown)}/", "caBundle": bundle},
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": api.namespace}},
        "rules": [
            {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["secrets"]}
        ],
    }
    api.validatingwebhookconfigurations.create({"metadata": {"name": api.namespace}, "webhooks": [hook]})
    secret = {"metadata": {"generateName": "s"}}
    eventually(lambda: said in api.request("POST", api.secrets.path(), False, json=secret).text)
