"""`kijabi undo` after a failover of Patroni, whose lock is a ConfigMap. Its pods are simulated."""

import json
import os
import subprocess

import pytest

from harness import Api, eventually
from harness.commands import Shell, has, moment
from harness.objects import named
from harness.patroni import SCOPE, Inserter, Patroni, start_pair
from harness.workloads import workload

pytestmark = pytest.mark.third_party


def member(servers, api, name):
    """A Patroni on this machine that acts as the pod of that name."""
    api.pods.wait_condition(name, "Ready")
    bound = {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": name}}
    request = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": bound}
    token = api.serviceaccounts.create(request, "db/token")["status"]["token"]
    with open(api.kubeconfig) as file:
        config = json.load(file)
    config["users"][0]["user"] = {"token": token}
    kubernetes = {"namespace": api.namespace, "labels": {"app": SCOPE}, "scope_label": "app"}
    kubernetes["context"] = config["current-context"]
    return Patroni(servers, name, f"KUBECONFIG={servers.file(f'{name}.conf', config)}", kubernetes=kubernetes)


def test_an_undo_after_a_failover_loses_no_row(servers, tmp_path):
    environment = os.environ | {"TMPDIR": str(servers.directory)}
    command = ["kijabi", "--log=warn", "test-cluster", "--history"]
    cluster = servers.spawn(*command, stdout=subprocess.PIPE, text=True, env=environment)
    api = Api(servers.file("admin.conf", cluster.stdout.readline())).new_namespace()
    api.serviceaccounts.create(named("db"))
    rule = {"apiGroups": [""], "resources": ["configmaps", "pods"], "verbs": ["*"]}
    api.roles.create(named("db") | {"rules": [rule]})
    subject = {"kind": "ServiceAccount", "name": "db"}
    api.rolebindings.create(named("db") | {"roleRef": {"kind": "Role", "name": "db"}, "subjects": [subject]})
    api.statefulsets.create(workload(SCOPE, {"serviceAccountName": "db"}, replicas=2))
    api.configmaps.create(named("settings") | {"data": {"mode": "good"}})
    old, new = (member(servers, api, f"{SCOPE}-{it}") for it in range(2))
    start_pair(old, new)
    early = Inserter(old)
    before = moment(api)

    api.configmaps.patch("settings", {"data": {"mode": "bad"}})
    old.stop()
    eventually(new.leads)
    late = Inserter(new)
    said = Shell(api.kubeconfig, tmp_path)(f"kijabi undo -n {api.namespace} --to {before} --yes")
    old.start()
    eventually(lambda: old.leads() or old.follows(), pause=1)

    committed = early.committed() | late.committed()
    missing = len(committed - (old if old.leads() else new).rows())
    assert missing == 0, f"{missing} of {len(committed)} committed rows are missing after:\n{said}"
    late.goes_on()
    eventually(lambda: committed <= old.rows(), pause=1)
    has(said, "--include-state", f"configmap/{SCOPE}-leader")
    assert api.configmaps.get("settings")["data"] == {"mode": "good"}
    print(f"{len(committed)} rows are on both members after:\n{said}")
