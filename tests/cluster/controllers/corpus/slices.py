"""Endpoints, EndpointSlices and their mirroring."""

from typing import Any

from ..objects import User, scenarios
from ..play import SLOW
from ..view import Json

SERVICE: Json = {"selector": {"app": "app"}, "ports": [{"name": "web", "port": 80}]}


@scenarios(
    plain={},
    headless={"clusterIP": "None"},
    without_ports={"clusterIP": "None", "ports": None},
    not_ready_too={"publishNotReadyAddresses": True},
    same_zone={"trafficDistribution": "PreferClose"},
    same_node={"trafficDistribution": "PreferSameNode"},
    external_name={"type": "ExternalName", "externalName": "example.com"},
)
def slice_follows(user: User, **spec: Any) -> None:
    with user.together():
        user.node("NS.a", **{"topology.kubernetes.io/zone": "north"})
        user.create("Service/app", {"labels": {"team": "a"}}, spec=SERVICE | spec)
        user.pod("a", nodeName="NS.a", hostname="first", subdomain="app", **SLOW)
    user.run("a", ready=False)
    user.run("a")
    user.delete("Pod/a")
    user.run("a", ready=False, phase="Failed")
    user.delete("Service/app")


@scenarios()
def slice_named_ports(user: User) -> None:
    with user.together():
        for number, port in enumerate(["http", "http", "other"], 1):
            ports = [{"name": port, "containerPort": 8000 + number}]
            user.pod(f"p{number}", containers=[{"name": "main", "image": "v1", "ports": ports}])
            user.run(f"p{number}", f"10.1.0.{number}")
    user.create(
        "Service/app", spec=SERVICE | {"ports": [{"port": 80, "targetPort": "http", "appProtocol": "h"}]}
    )
    user.patch("Pod/p1", metadata={"labels": {"app": "other"}})


@scenarios(other={"selector": {"app": "other"}}, none={"selector": None})
def slice_selector(user: User, **spec: Any) -> None:
    with user.together():
        user.pod("a")
        user.run("a")
    user.create("Service/app", spec=SERVICE)
    user.patch("Service/app", spec=spec)


@scenarios()
def slice_mirrored(user: User) -> None:
    user.create("Service/app", spec=SERVICE | {"selector": None})
    addresses = [{"ip": "10.1.0.1", "hostname": "a"}, {"ip": "2001:db8::1"}]
    subset = {"addresses": addresses, "notReadyAddresses": [{"ip": "10.1.0.2"}], "ports": SERVICE["ports"]}
    user.create("Endpoints/app", {"labels": {"team": "a"}}, subsets=[subset])
    for skip in "true", None:
        user.patch("Endpoints/app", metadata={"labels": {"endpointslice.kubernetes.io/skip-mirror": skip}})
    user.delete("Endpoints/app")
