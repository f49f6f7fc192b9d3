"""The scheduler and the controller manager as processes of their own."""

import pytest
import requests

from harness import eventually
from harness.ports import free_port
from harness.workloads import owners


@pytest.fixture
def api(servers):
    """An API server without controllers."""
    return servers.apiserver()


def start(servers, api, role, *flags):
    own = [f"--root-ca-file={api.ca}"] if role == "controller-manager" else []
    servers.spawn("kijabi", "--log=warn", role, f"--kubeconfig={api.kubeconfig}", *own, *flags)


def token_of(api, name):
    api.serviceaccounts.create({"metadata": {"name": name}})
    request = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}}
    return api.serviceaccounts.create(request, f"{name}/token")["status"]["token"]


@pytest.mark.filterwarnings("ignore:Unverified HTTPS request")
@pytest.mark.parametrize("role, self_signed", [("scheduler", True), ("controller-manager", False)])
def test_health_is_public_and_metrics_need_a_permission(servers, api, role, self_signed):
    port = free_port()
    files = (
        [] if self_signed else [f"--tls-cert-file={servers.cert}", f"--tls-private-key-file={servers.key}"]
    )
    start(servers, api, role, f"--secure-port={port}", *files)
    session = requests.Session()
    session.trust_env, session.verify = False, not self_signed and servers.ca

    def get(path, token=None):
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        return session.get(f"https://127.0.0.1:{port}/{path}", headers=headers)

    for path in ("healthz", "livez", "readyz"):
        eventually(lambda: get(path).text == "ok")
    token = token_of(api, "monitor")
    assert [get("metrics", one).status_code for one in (None, "forged", token)] == [403, 401, 403]
    api.clusterrolebindings.create(
        {
            "metadata": {"name": "monitor"},
            "roleRef": {"kind": "ClusterRole", "name": "system:monitoring"},
            "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "monitor"}],
        }
    )
    eventually(lambda: f'leader_election_master_status{{name="kube-{role}"}} 1' in get("metrics", token).text)


def test_a_deletion_that_began_before_the_collector_started_orphans_all_dependents(servers, api):
    uid = api.configmaps.create({"metadata": {"name": "owner"}})["metadata"]["uid"]
    reference = {"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": uid}
    for number in range(50):
        api.roles.create({"metadata": {"name": f"role-{number}", "ownerReferences": [reference]}})
    api.configmaps.delete("owner", {"propagationPolicy": "Orphan"})
    start(servers, api, "controller-manager", "--secure-port=0")
    api.configmaps.wait_gone("owner")
    assert [owners(role) for role in api.roles.list()] == [[]] * 50
