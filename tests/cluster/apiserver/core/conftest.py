"""An API server on a real etcd. These tests need neither root nor a lab, so `make check` runs them."""

import pytest

from harness.objects import named
from harness.servers import ETCD, Servers

TOKENS = """alice,alice,7,"devs,ops"
bob,bob,8,kubeadm:cluster-admins
node,system:node:n1,,system:nodes
scheduler,system:kube-scheduler,
signer,system:serviceaccount:kube-system:certificate-controller,
"""


@pytest.fixture(scope="module")
def servers():
    with Servers() as servers:
        yield servers


@pytest.fixture(scope="module")
def start(servers):
    """Starts a server that knows TOKENS, by default on a new store."""

    def start(*flags, store=None):
        store = store or servers.store(program=ETCD)
        api = servers.apiserver("--token-auth-file=" + servers.file("tokens", TOKENS), *flags, store=store)
        api.store = store
        api.namespaces.get("default")
        return api

    return start


@pytest.fixture(scope="module")
def admin(start):
    return start("--cluster-defaults=always")


@pytest.fixture
def api(admin):
    api = admin.within(admin.namespaces.create({"metadata": {"generateName": "test-"}})["metadata"]["name"])
    api.serviceaccounts.create(named("default"))
    yield api
    api.clean_up()
