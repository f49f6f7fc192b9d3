"""One `kijabi undo` after accidents with Helm and PostgreSQL in real containers. `-rP` prints the story."""

import json
import os
from pathlib import Path

import pytest

from harness import eventually, images
from harness.commands import has
from harness.own_lab import third_party
from harness.workloads import wait_pods

from .test_story import tell

pytestmark = [pytest.mark.third_party, pytest.mark.timeout(900)]
CHART = Path(__file__).with_name("chart")


def push_postgres(monkeypatch):
    """An image of this machine's PostgreSQL."""
    home = max(Path("/usr/lib/postgresql").glob("*/bin/postgres"), default=None)
    home = home.parents[1] if home else pytest.skip("Debian's postgresql is not installed")
    monkeypatch.setenv("PATH", f"{home}/bin", prepend=os.pathsep)
    data = [
        *Path("/usr/share/postgresql", home.name).rglob("*"),
        home / "lib/plpgsql.so",
        home / "lib/dict_snowball.so",
    ]
    files = {str(it): it.read_bytes() for it in [*data, Path("/usr/share/zoneinfo/UTC")] if it.is_file()}
    for name in ("postgres", "initdb", "psql"):
        files |= images.program(name)
        files[f"{home}/bin/{name}"] = files.pop(f"usr/bin/{name}")
    images.push("postgres:debian", files, Env=[f"PATH={home}/bin:/bin"])


def test_the_same_rows_are_served_and_helm_goes_on(api, sh, monkeypatch):
    (sh.directory / "helm").symlink_to(third_party("bin", "helm"))
    push_postgres(monkeypatch)

    def sql(statement):
        return api.exec("db-0", f'PGCONNECT_TIMEOUT=5 psql -h db postgres -Atc "{statement}"').split()

    sh(f"helm install ledger {CHART}")
    try:
        sql("insert into orders values ('tea'), ('rice')")
        password = api.secrets.get("db")["data"]
        accidents = [
            f"kubectl delete namespace {api.namespace}",
            "helm uninstall ledger",
            f"helm upgrade ledger {CHART} --set port=1",
        ]
        for revision, accident in enumerate(accidents, 1):
            volume = api.persistentvolumeclaims.get("data-db-0")["spec"]["volumeName"]
            tell(sh, accident)
            if "upgrade" not in accident:
                api.persistentvolumes.wait_gone(volume)
            assert password["PGPASSWORD"] not in tell(sh, f"kijabi undo -n {api.namespace}", "y\n")
            wait_pods(api, "db", 1)
            eventually(lambda: sql("select item from orders") == ["tea", "rice"])
            status = json.loads(sh("helm status ledger -o json"))
            assert (status["version"], status["info"]["status"]) == (revision, "deployed")
            assert api.clusterroles.get(api.namespace) and api.jobs.names() == []
            has(tell(sh, f"helm upgrade ledger {CHART}"), f"REVISION: {revision + 1}")
            assert api.secrets.get("db")["data"] == password
    finally:
        sh(f"kubectl delete clusterrole {api.namespace} --ignore-not-found")
