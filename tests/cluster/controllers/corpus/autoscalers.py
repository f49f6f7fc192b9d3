"""HorizontalPodAutoscalers, with an adapter whose external metric `vN` has the value N."""

from typing import Any

from harness import Api
from harness.servers import Servers

from ..objects import User, scenarios
from ..play import stamp, template
from ..view import Json

GROUP = "external.metrics.k8s.io"
# Two periods of the autoscaler, and a margin: the status then shows the scaled target.
WAIT = 36
AT_ONCE = {"scaleDown": {"stabilizationWindowSeconds": 0}}


def serve_metrics(servers: Servers, api: Api) -> None:
    def answer(request: Any, _: Any) -> Json:
        name, version = request.path.split("?")[0].split("/")[-1], f"{GROUP}/v1beta1"
        if "/namespaces/" not in request.path:
            metric = {"name": "all", "kind": "ExternalMetricValueList", "namespaced": True, "verbs": ["get"]}
            return {
                "apiVersion": "v1",
                "kind": "APIResourceList",
                "groupVersion": version,
                "resources": [metric],
            }
        items = [{"metricName": name, "timestamp": stamp(), "value": name[1:]}] * name.startswith("v")
        return {"apiVersion": version, "kind": "ExternalMetricValueList", "metadata": {}, "items": items}

    external = {"type": "ExternalName", "externalName": "localhost"}
    api.within("default").services.create({"metadata": {"name": "metrics"}, "spec": external})
    spec: Json = {"group": GROUP, "version": "v1beta1", "groupPriorityMinimum": 1, "versionPriority": 1}
    spec["service"] = {"namespace": "default", "name": "metrics", "port": servers.https(answer)}
    api.apiservices.create(
        {"metadata": {"name": f"v1beta1.{GROUP}"}, "spec": spec | {"insecureSkipTLSVerify": True}}
    )
    api.apiservices.wait_condition(f"v1beta1.{GROUP}", "Available")


@scenarios(
    up={"metrics": "v40"},
    within_tolerance={"metrics": "v32"},
    to_the_maximum={"metrics": "v900"},
    down_is_delayed={"metrics": "v20"},
    down={"metrics": "v20", "behavior": AT_ONCE},
    to_the_minimum={"metrics": "v1", "behavior": AT_ONCE},
    up_disabled={"metrics": "v50", "behavior": {"scaleUp": {"selectPolicy": "Disabled"}}},
    up_by_one={
        "metrics": "v50",
        "behavior": {"scaleUp": {"policies": [{"type": "Pods", "value": 1, "periodSeconds": 900}]}},
    },
    highest_metric={"metrics": "v20 v40"},
    up_without_a_metric={"metrics": "missing v40"},
    not_down_without_a_metric={"metrics": "missing v20", "behavior": AT_ONCE},
    at_zero={"metrics": "v40", "replicas": 0},
    without_a_target={"metrics": "v40", "target": "other"},
)
def autoscaler(user: User, metrics: str, replicas: int = 3, target: str = "app", **spec: Any) -> None:
    selector, average = {"matchLabels": {"app": "app"}}, {"type": "AverageValue", "averageValue": "10"}
    with user.together(3):
        user.create(
            "Deployment/app", spec={"replicas": replicas, "selector": selector, "template": template()}
        )
    spec["metrics"] = [
        {"type": "External", "external": {"metric": {"name": it}, "target": average}}
        for it in metrics.split()
    ]
    spec["scaleTargetRef"] = {"apiVersion": "apps/v1", "kind": "Deployment", "name": target}
    with user.together(WAIT):
        user.create("HorizontalPodAutoscaler/app", spec={"minReplicas": 2, "maxReplicas": 5} | spec)
