"""Short ways to build an application, and to break it."""

from typing import Any

from harness import Api, container
from harness.commands import Shell
from harness.objects import named
from harness.workloads import job, wait_status, workload

Json = dict[str, Any]


class Scene:
    """Everything is called `web`, unless it is given a name. Each step returns the scene."""

    def __init__(self, api: Api, sh: Shell) -> None:
        self.api, self.sh = api, sh

    def kubectl(self, arguments: str) -> "Scene":
        self.sh(f"kubectl {arguments}")
        return self

    def make(self, resource: str, name: str = "web", **fields: Any) -> "Scene":
        self.api.resource(resource).create(named(name) | fields)
        return self

    def deploy(self, main: Json | None = None, name: str = "web", replicas: int = 1, **pod: Any) -> "Scene":
        main = container(ports=[{"name": "http", "containerPort": 8080}]) | (main or {})
        return self.make("deployments", **workload(name, {"containers": [main], **pod}, replicas=replicas))

    def ready(self, replicas: int = 1) -> "Scene":
        wait_status(
            self.api.deployments, "web", replicas=replicas, readyReplicas=replicas, updatedReplicas=replicas
        )
        return self

    def expose(self, app: str = "web", **port: Any) -> "Scene":
        return self.make(
            "services", spec={"selector": {"app": app}, "ports": [{"port": 80, "targetPort": 8080, **port}]}
        )

    def serve(self) -> "Scene":
        return self.deploy().expose().ready()

    def ingress(self, backend: str = "web:80", flags: str = "--class=public") -> "Scene":
        if "public" not in self.api.ingressclasses.names():
            self.make("ingressclasses", "public", spec={"controller": "example.com/proxy"})
        return self.kubectl(f"create ingress web --rule={self.api.namespace}.test/*={backend} {flags}")

    def policy(self, **spec: Any) -> "Scene":
        return self.make("networkpolicies", "gate", spec={"podSelector": {}, **spec})

    def budget(self, name: str = "web", **spec: Any) -> "Scene":
        return self.make(
            "poddisruptionbudgets", name, spec={"selector": {"matchLabels": {"app": "web"}}, **spec}
        )

    def autoscale(self, called: str = "web", **target: str) -> "Scene":
        target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web", **target}
        return self.make(
            "horizontalpodautoscalers", called, spec={"scaleTargetRef": target, "maxReplicas": 3}
        )

    def cron(self, main: Json | None = None, **spec: Any) -> "Scene":
        run = {"spec": job("web", main, backoffLimit=0)["spec"]}
        return self.make("cronjobs", spec={"schedule": "* * * * *", "jobTemplate": run, **spec})

    def webhook(self, service: str = "web", bundle: str = "eA==", port: int = 80) -> "Scene":
        """One for the pods of this namespace, in a configuration of the namespace's name."""
        namespace = self.api.namespace
        hook = {
            "name": f"{namespace}.example.com",
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
            "clientConfig": {
                "service": {"namespace": namespace, "name": service, "port": port},
                "caBundle": bundle,
            },
            "rules": [
                {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}
            ],
        }
        return self.make("mutatingwebhookconfigurations", namespace, webhooks=[hook])
