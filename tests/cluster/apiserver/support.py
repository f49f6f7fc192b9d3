"""Builders that the tests of the API server share."""

import base64

from harness import Api, pod
from harness.lab import run
from harness.objects import named, rejected

CLIENT_SIGNER = "kubernetes.io/kube-apiserver-client"
NODE_SIGNER = f"{CLIENT_SIGNER}-kubelet"
BOOTSTRAPPERS = "system:bootstrappers:kubeadm:default-node-token"
refused = rejected


def deployment(name, replicas=1):
    template = {"metadata": {"labels": {"app": name}}, "spec": pod(name)["spec"]}
    spec = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}
    return named(name, spec=spec)


def definition(kind, spec, group="example.com", **version):
    """A CRD whose objects have a `spec` of this schema."""
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}
    versions = [{"name": "v1", "served": True, "storage": True, "schema": schema, **version}]
    names = {"plural": plural, "kind": kind}
    return named(
        f"{plural}.{group}", spec=dict(group=group, scope="Namespaced", names=names, versions=versions)
    )


def define(api, kind, spec, **more):
    """Creates such a CRD and returns its resource."""
    made = api.customresourcedefinitions.create(definition(kind, spec, **more))
    api.customresourcedefinitions.wait_condition(made["metadata"]["name"], "Established")
    return api.resource(kind)


def account(api, name, *rules):
    """A client of a new service account with these (verbs, group, resource) in its namespace."""
    api.serviceaccounts.create(named(name))
    rules = [
        {"verbs": verbs.split(), "apiGroups": [group], "resources": [what]} for verbs, group, what in rules
    ]
    api.roles.create(named(name, rules=rules))
    subjects = [{"kind": "ServiceAccount", "name": name, "namespace": api.namespace}]
    api.rolebindings.create(named(name, subjects=subjects, roleRef={"kind": "Role", "name": name}))
    return api.as_user(token(api, name))


def token(api, name, **spec):
    request = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec}
    return api.serviceaccounts.create(request, f"{name}/token")["status"]["token"]


def allow(review, **response):
    response = {"uid": review["request"]["uid"], "allowed": True, **response}
    return {"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response}


def webhook(api, servers, name, answer, **fields):
    """Registers a validating webhook for the creation of `hooked(name)` ConfigMaps."""
    hook = {
        "name": f"{name}.example.com",
        "clientConfig": {"url": f"https://127.0.0.1:{servers.https(answer)}/", "caBundle": servers.ca_bundle},
        "rules": [dict(operations=["CREATE"], apiGroups=[""], apiVersions=["v1"], resources=["configmaps"])],
        "objectSelector": {"matchLabels": {"hook": name}},
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        **fields,
    }
    api.validatingwebhookconfigurations.create(named(name, webhooks=[hook]))


def hooked(name):
    return {"metadata": {"generateName": "hooked-", "labels": {"hook": name}}}


def signing_request(name: str, signer: str, subject: str, key: str = "/dev/null", **spec: object) -> dict:
    """A CertificateSigningRequest for a client. Its new key is written to the file `key`."""
    pem = run(*f"openssl req -new -newkey rsa:2048 -nodes -subj {subject} -keyout {key}".split())
    spec |= {"request": base64.b64encode(pem.encode()).decode(), "signerName": signer}
    spec["usages"] = ["digital signature", "key encipherment", "client auth"]
    return named(name, apiVersion="certificates.k8s.io/v1", kind="CertificateSigningRequest", spec=spec)


def bootstrap_token(api: Api, id: str, **data: str) -> str:
    data |= {"token-id": id, "token-secret": "0123456789abcdef", "auth-extra-groups": BOOTSTRAPPERS}
    data |= {"usage-bootstrap-authentication": "true", "usage-bootstrap-signing": "true"}
    secret = named(f"bootstrap-token-{id}", type="bootstrap.kubernetes.io/token", stringData=data)
    api.within("kube-system").secrets.create(secret)
    return f"{id}.{data['token-secret']}"


def whoami(api: Api, **headers: str) -> dict:
    path = "/apis/authentication.k8s.io/v1/selfsubjectreviews"
    return api.request("POST", path, json={}, headers=headers).json()["status"]["userInfo"]
