"""Which Ingresses the built-in controller serves. Each cluster has a network namespace of its own."""

import socket
import subprocess

import pytest
import requests

from harness import eventually
from harness.lab import hollow_cluster
from harness.network import accepts, expose
from harness.objects import named
from harness.private_node import empty_machine
from harness.workloads import wait_status, workload

DEFAULT = "ingressclass.kubernetes.io/is-default-class"
# The backend has no endpoints, so a host that is served differs from an unknown one by its status code.
SERVED, UNKNOWN = 503, 404


@pytest.fixture(autouse=True)
def own_ports():
    with empty_machine():
        yield


def create_ingress(api, name, annotations=None, **spec):
    backend = {"service": {"name": "empty", "port": {"number": 80}}}
    http = {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}
    spec["rules"] = [{"host": f"{name}.example", "http": http}]
    return api.ingresses.create({"metadata": {"name": name, "annotations": annotations}, "spec": spec})


def ask(name, path="/", headers=None):
    headers = {"Host": f"{name}.example"} | (headers or {})
    with requests.Session() as session:
        session.trust_env = False
        return session.get(f"http://127.0.0.1{path}", headers=headers, timeout=60, allow_redirects=False)


def status_of(name):
    return ask(name).status_code


def test_only_ingresses_of_its_own_classes_are_served():
    def is_classless():
        return "ingressClassName" not in create_ingress(api, f"probe{len(api.ingresses.list())}")["spec"]

    with hollow_cluster(1) as api:
        api.ingressclasses.wait("kijabi")
        api.ingressclasses.create(named("other", spec={"controller": "example.com/other"}))
        # Admission learns of classes from a watch.
        eventually(lambda: not is_classless())
        assert create_ingress(api, "defaulted")["spec"]["ingressClassName"] == "kijabi"
        api.ingressclasses.patch("kijabi", {"metadata": {"annotations": {DEFAULT: "false"}}})
        eventually(is_classless)
        create_ingress(api, "classless")
        create_ingress(api, "foreign", ingressClassName="other")
        create_ingress(api, "foreign-annotated", {"kubernetes.io/ingress.class": "other"})
        create_ingress(api, "annotated", {"kubernetes.io/ingress.class": "kijabi"})

        # Once the last Ingress is served, the controller has seen all of them.
        api.ingresses.wait("annotated", lambda it: it["status"]["loadBalancer"]["ingress"])
        assert status_of("annotated") == status_of("defaulted") == SERVED
        for name in ("classless", "foreign", "foreign-annotated"):
            assert status_of(name) == UNKNOWN, name
            assert not api.ingresses.get(name)["status"]["loadBalancer"], name

        api.ingresses.patch("defaulted", {"spec": {"ingressClassName": "other"}})
        eventually(lambda: status_of("defaulted") == UNKNOWN)


def test_a_missing_class_is_reported_with_the_command_that_creates_it(tmp_path):
    with hollow_cluster(1, directory=tmp_path) as api:
        api.ingressclasses.wait("kijabi")
        create_ingress(api, "odd", {"kubernetes.io/ingress.class": "x'; false '"})
        assert "kubectl" not in eventually(lambda: warnings(api, "odd", "UnknownClass"))
        create_ingress(api, "chart", ingressClassName="nginx")
        command = eventually(lambda: warnings(api, "chart", "UnknownClass")).partition("serve it: ")[2]
        subprocess.run(f"{command} --kubeconfig={tmp_path}/admin.conf", shell=True, check=True)
        eventually(lambda: status_of("chart") == SERVED)


def test_a_host_stays_with_its_namespace_through_a_restart(tmp_path):
    def check():
        assert eventually(lambda: [ask("wiki", "/sign-in")])[0].text.startswith("the Service wiki/empty")

    with hollow_cluster(1, directory=tmp_path) as api:
        api.ingressclasses.wait("kijabi")
        api.namespaces.create(named("wiki"))
        # It is the older one, and in the same second it sorts first.
        [rule] = create_ingress(api, "outpost", ingressClassName="kijabi")["spec"]["rules"]
        create_ingress(api.within("wiki"), "wiki", ingressClassName="kijabi")
        api.within("wiki").ingresses.wait("wiki", has_address)
        rule["http"]["paths"][0]["path"] = "/sign-in"
        api.ingresses.patch("outpost", {"spec": {"rules": [rule | {"host": "wiki.example"}]}})
        eventually(lambda: "wiki.example" in warnings(api, "outpost", "HostTaken"))
        check()
        api.ingressclasses.wait("kijabi", lambda it: "kijabi.io/host-claims" in it["metadata"]["annotations"])
    with hollow_cluster(1, directory=tmp_path) as api:
        check()
        api.ingressclasses.patch("kijabi", {"metadata": {"annotations": {"kijabi.io/share-with": "default"}}})
        eventually(lambda: "default/empty" in ask("wiki", "/sign-in").text)
        assert "wiki/empty" in ask("wiki").text


def test_settings_of_the_class_take_effect_while_it_runs():
    def annotate(name, value):
        api.ingressclasses.patch("kijabi", {"metadata": {"annotations": {f"kijabi.io/{name}": value}}})

    with hollow_cluster(1) as api:
        api.ingressclasses.wait("kijabi")
        create_ingress(api, "site", ingressClassName="kijabi")
        annotate("force-ssl-redirect", "true")
        secure = {"X-Forwarded-Proto": "https"}
        eventually(lambda: ask("site", headers=secure).status_code == 308)
        annotate("forwarded-headers-from", "127.0.0.1")
        eventually(lambda: ask("site", headers=secure).status_code == SERVED)
        annotate("forwarded-headers-from", "localhost")
        eventually(lambda: "neither an address nor a CIDR" in warnings(api, "site", "BadClass"))
        assert ask("site", headers=secure).status_code == 308


def test_the_controller_can_be_turned_off():
    with hollow_cluster(1, "--ingress-ports=none") as api:
        api.ingressclasses.create(named("mine", spec={"controller": "kijabi/ingress"}))
        create_ingress(api, "site", ingressClassName="mine")
        # Nothing tells that a controller did nothing. A rollout takes the others many more steps.
        api.deployments.create(workload("later", replicas=3))
        wait_status(api.deployments, "later", availableReplicas=3)
        assert api.ingressclasses.names() == ["mine"]
        assert not accepts("127.0.0.1", 80) and not accepts("127.0.0.1", 443)
        assert not api.ingresses.get("site")["status"]["loadBalancer"]


def warnings(api, name, reason):
    events = api.events.list(fieldSelector=f"involvedObject.name={name},reason={reason}")
    return " ".join(it["message"] for it in events)


def has_address(item):
    return bool(item["status"]["loadBalancer"].get("ingress"))


def test_who_has_a_port_first_keeps_it():
    def change(has_one, **spec):
        api.services.patch("nginx", {"spec": spec})
        api.services.wait("nginx", lambda it: has_address(it) == has_one)

    with hollow_cluster(1) as api:
        # What the agent of a control plane machine says.
        notes = {"kijabi.io/servicelb": "enabled", "kijabi.io/ingress-ports": "80/TCP,443/TCP"}
        api.nodes.patch("hollow-0", {"metadata": {"annotations": notes}})
        expose(api, "nginx", type="LoadBalancer")
        api.services.wait("nginx", has_address)
        create_ingress(api, "stray", ingressClassName="kijabi")
        eventually(lambda: "a LoadBalancer Service" in warnings(api, "stray", "PortTaken"))
        # Also through a time without addresses, and with one more port.
        change(False, externalTrafficPolicy="Local")
        ports = [{"name": "http", "port": 80}, {"name": "https", "port": 443}]
        change(True, externalTrafficPolicy="Cluster", ports=ports)
        assert not accepts("127.0.0.1", 80) and not has_address(api.ingresses.get("stray"))

        change(True, ports=[{"port": 81}])
        api.ingresses.wait("stray", has_address)
        assert status_of("stray") == SERVED
        change(False, ports=ports)
        eventually(lambda: "built-in ingress" in warnings(api, "nginx", "AllocationFailed"))
        assert status_of("stray") == SERVED
        api.ingresses.delete("stray")
        api.services.wait("nginx", has_address)

        eventually(lambda: not accepts("127.0.0.1", 443))
        with socket.create_server(("", 443)):
            api.services.delete("nginx")
            create_ingress(api, "late", ingressClassName="kijabi")
            eventually(lambda: "cannot listen on port 443" in warnings(api, "late", "PortTaken"))


def test_load_balancers_respect_what_k3s_has_left():
    def wait_nodes(*numbers):
        wanted = {addresses[it] for it in numbers}
        api.services.wait(
            "web", lambda it: {one["ip"] for one in it["status"]["loadBalancer"]["ingress"]} == wanted
        )

    def label(objects, name, **labels):
        labels = {f"svccontroller.k3s.cattle.io/{key}": value for key, value in labels.items()}
        objects.patch(name, {"metadata": {"labels": labels}})

    with hollow_cluster(3) as api:
        enabled = {"metadata": {"annotations": {"kijabi.io/servicelb": "enabled"}}}
        addresses = [it["status"]["addresses"][0]["address"] for it in api.nodes.list()]
        expose(api, "old", type="LoadBalancer", loadBalancerClass="example.org/other")
        api.services.patch("old/status", {"status": {"loadBalancer": {"ingress": [{"ip": addresses[0]}]}}})
        for name in api.nodes.names():
            api.nodes.patch(name, enabled)
        expose(api, "web", type="LoadBalancer")
        eventually(lambda: "another Service has port 80" in warnings(api, "web", "AllocationFailed"))
        api.services.delete("old")
        wait_nodes(0, 1, 2)
        label(api.nodes, "hollow-1", enablelb="true")
        label(api.nodes, "hollow-2", enablelb="true", lbpool="edge")
        wait_nodes(1, 2)
        label(api.services, "web", lbpool="edge")
        wait_nodes(2)
        assert len(set(addresses)) == 3
