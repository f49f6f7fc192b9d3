"""A command that Kijabi prints acts on the cluster that was shown, wherever it is pasted."""

import copy
import html
import json
import re
import shlex

import pytest
import requests

from harness import eventually
from harness.commands import has
from harness.objects import named
from harness.workloads import workload

from .test_console import console

NODES = 1
PROD = "it's prod"


@pytest.fixture
def config(hollow, sh):
    """The shell's kubeconfig, which now leads nowhere, as it was; its context is called PROD."""
    config = copy.deepcopy(sh.config)
    config["current-context"] = config["contexts"][0]["name"] = PROD
    sh.config["clusters"][0]["cluster"]["server"] = "https://127.0.0.1:1"
    sh.config["current-context"] = sh.config["contexts"][0]["name"] = PROD
    sh.kubeconfig.write_text(json.dumps(sh.config))
    return config


def paste(sh, line):
    return sh("sh -c " + shlex.quote(line))


@pytest.mark.parametrize("way", ["flags", "variable", "two files", "data directory"])
def test_however_the_cluster_was_chosen(hollow, sh, config, way):
    (directory := sh.directory / "my $data").mkdir()
    file, users = directory / "admin.conf", directory / "users"
    if way == "two files":
        users.write_text(json.dumps({"users": config.pop("users")}))
    file.write_text(json.dumps(config))
    flags = f"--kubeconfig {shlex.quote(str(file))} --context {shlex.quote(PROD)}" * (way == "flags")
    environment = {
        "flags": {},
        "variable": {"KUBECONFIG": str(file)},
        "two files": {"KUBECONFIG": f"{file}:{users}"},
        "data directory": {"KUBECONFIG": "", "KIJABI_DATA": str(directory)},
    }[way]
    hollow.deployments.create(workload("web", paused=True))
    hollow.configmaps.create(named("gone"))
    hollow.configmaps.delete("gone")

    def advice(subject, before):
        said = eventually(lambda: has(sh(f"kijabi why {subject} {flags}", **environment), before))
        return next(it for it in said.splitlines() if before in it).split(": ", 1)[1]

    resume, undo = advice("deploy/web", "rollout resume"), advice("cm/gone", "to bring it back")
    assert json.dumps(resume) in sh(f"kijabi why deploy/web -o json {flags}", **environment)
    file.write_text(json.dumps(config | {"current-context": "staging"}))
    paste(sh, resume)
    assert not hollow.deployments.get("web")["spec"].get("paused")
    plan = json.loads(paste(sh, f"{undo} --dry-run -o json"))
    assert plan["cluster"] == {"server": hollow.server, "context": PROD}
    has(paste(sh, f"{undo} --yes"), f"Cluster: {hollow.server} (context {PROD})", "created")


def test_the_consoles_commands(hollow, sh, config):
    server = config["clusters"][0]["cluster"]
    server["server"] = server["server"].replace("://", "://me:swordfish@")
    (file := sh.directory / "prod").write_text(json.dumps(config))
    hollow.secrets.create(named("key"))
    hollow.secrets.delete("key")
    with console(sh, "--kubeconfig", file) as url, requests.Session() as http:
        http.trust_env = False
        for view in ("changes", "trash"):
            address = f"{url}?view={view}&namespace={hollow.namespace}"
            page = eventually(lambda address=address: has(http.get(address).text, "kijabi undo"))
            line = html.unescape(re.search(r'class="command"[^>]*>([^<]*)', page)[1])
            plan = has(paste(sh, f"{line} --dry-run"), f"Cluster: {hollow.server} ", "Back to")
            assert "swordfish" not in page + plan
    has(sh.fails(f"kijabi trash --empty --kubeconfig {file}", "n\n"), f"Cluster: {hollow.server} ", "[y/N]")
