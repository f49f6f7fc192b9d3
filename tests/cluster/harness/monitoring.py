"""Reads metrics, and runs a real Prometheus with the files of examples/monitoring."""

import json
import re
from pathlib import Path
from typing import Any

import requests
import yaml

from .api import Api
from .lab import ROOT
from .ports import free_port
from .servers import Servers
from .wait import TIMEOUT, eventually

EXAMPLES = ROOT / "examples/monitoring"


def example(name: str) -> Any:
    return yaml.safe_load((EXAMPLES / name).read_text())


def get(url: str, token: str | None = None, **options: Any) -> requests.Response:
    with requests.Session() as session:
        session.trust_env = False
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        return session.get(url, headers=headers, timeout=TIMEOUT, **options)


class Samples:
    """One scrape, in Prometheus' text format."""

    def __init__(self, text: str) -> None:
        self.by_name: dict[str, list[tuple[dict[str, str], float]]] = {}
        for name, labels, value in re.findall(r"^(\w+)(?:\{(.*)\})? (\S+)", text, re.M):
            pairs = dict(re.findall(r'(\w+)="((?:[^"\\]|\\.)*)"', labels))
            self.by_name.setdefault(name, []).append((pairs, float(value)))

    def sum(self, name: str, /, **wanted: str) -> float:
        """Of the samples with these labels; 0 if there is none."""
        return sum(value for labels, value in self.by_name.get(name, []) if wanted.items() <= labels.items())

    def has(self, name: str, wanted: list[str]) -> bool:
        """Whether a sample has all these labels, each given as `name` or `name=value`."""
        shown = ({*labels, *map("=".join, labels.items())} for labels, _ in self.by_name.get(name, []))
        return any(labels >= set(wanted) for labels in shown)


def scraper_token(api: Api) -> str:
    """Creates the objects of rbac.yaml, for the namespace of `api`, and returns the account's token."""
    text = (
        (EXAMPLES / "rbac.yaml").read_text().replace("namespace: monitoring", f"namespace: {api.namespace}")
    )
    api.create(text.replace("kijabi-prometheus", f"prometheus-{api.namespace}"))
    request = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}}
    return api.serviceaccounts.create(request, "prometheus/token")["status"]["token"]


def dashboard_queries() -> list[str]:
    panels = json.loads((EXAMPLES / "dashboard.json").read_text())["panels"]
    return [it["expr"].replace("$__rate_interval", "5m") for panel in panels for it in panel["targets"]]


def _discovered(node: dict[str, Any]) -> dict[str, Any]:
    """The target that Prometheus' discovery makes of a Node."""
    name, status = node["metadata"]["name"], node["status"]
    address = next(it["address"] for it in status["addresses"] if it["type"] == "InternalIP")
    meta = {"name": name, "address_InternalIP": address}
    meta |= {"labelpresent_" + re.sub(r"\W", "_", label): "true" for label in node["metadata"]["labels"]}
    labels = {f"__meta_kubernetes_node_{key}": value for key, value in meta.items()} | {"instance": name}
    return {
        "targets": [f"{address}:{status['daemonEndpoints']['kubeletEndpoint']['Port']}"],
        "labels": labels,
    }


class Prometheus:
    """The shipped configuration and rules, with short intervals and alerts that fire at once."""

    @classmethod
    def of_cluster(cls, servers: Servers, api: Api, token: str, machines: list[str]) -> "Prometheus":
        """Debian's build has no discovery through Kubernetes, so the nodes are listed here."""
        config = example("prometheus.yaml")
        for job in config["scrape_configs"]:
            assert job.pop("kubernetes_sd_configs") == [{"role": "node"}]
            job["static_configs"] = [_discovered(api.nodes.get(name)) for name in machines]
        servers.file("token", token)
        servers.file("ca.crt", Path(api.ca).read_text())
        return cls(servers, config)

    @classmethod
    def of_store(cls, servers: Servers, targets: list[str]) -> "Prometheus":
        config = example("store.yaml")
        (job,) = config["scrape_configs"]
        del job["scheme"], job["tls_config"]
        job["static_configs"] = [{"targets": targets}]
        return cls(servers, config)

    def __init__(self, servers: Servers, config: dict[str, Any]) -> None:
        config["global"] = {"scrape_interval": "3s", "evaluation_interval": "1s"}
        (rule_file,) = config["rule_files"]
        rules = example(rule_file)
        for group in rules["groups"]:
            for rule in group["rules"]:
                rule.pop("for", None)
        servers.file(rule_file, rules)
        text = json.dumps(config).replace("/var/run/secrets/kubernetes.io/serviceaccount/", "")
        self.address = f"127.0.0.1:{free_port()}"
        flags = [f"--config.file={servers.file('prometheus.yaml', text)}", "--log.level=warn"]
        flags += [f"--storage.tsdb.path={servers.directory}/series", f"--web.listen-address={self.address}"]
        servers.spawn("prometheus", *flags)
        eventually(lambda: get(f"http://{self.address}/-/ready").ok)

    def ask(self, path: str, **params: str) -> Any:
        answer = get(f"http://{self.address}/api/v1/{path}", params=params).json()
        assert answer["status"] == "success", (params, answer)
        return answer["data"]

    def query(self, expression: str) -> list[dict[str, Any]]:
        """The results that are numbers."""
        return [it for it in self.ask("query", query=expression)["result"] if it["value"][1] != "NaN"]

    def wait_firing(self, *names: str) -> None:
        """Waits until exactly these alerts fire."""

        def check() -> bool:
            alerts = self.ask("alerts")["alerts"]
            firing = {it["labels"]["alertname"] for it in alerts if it["state"] == "firing"}
            errors = [it["lastError"] for it in self.ask("targets")["activeTargets"] if it["lastError"]]
            assert firing == set(names), (alerts, errors)
            return True

        eventually(check, f"the alerts {names}")
