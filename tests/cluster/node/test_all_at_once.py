"""A tenant and a node try every known way to stop the others at once, across a crash of the control plane.

It has a lab of its own.
"""

import base64
import contextlib
import http.client
import os
import re
import resource
import shutil
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness import IMAGE, Api, container, crds, eventually, images, lab, network, pod, storage
from harness.csi import Driver
from harness.objects import rejected
from harness.workloads import set_template, wait_event, wait_pods, wait_status, workload
from node import test_hostile as on_a_node
from workloads import test_isolation as in_the_control_plane

pytestmark = [pytest.mark.long("KIJABI_ALL_AT_ONCE"), pytest.mark.serial]

WORKER = lab.WORKERS[0]
MASTER_IP, WORKER_IP = lab.ADDRESSES[lab.MASTER], lab.ADDRESSES[WORKER]
ON_WORKER = {"nodeSelector": {"kubernetes.io/hostname": WORKER}}
YEAR_0 = {"creationTimestamp": "0000-01-01T00:00:00+01:00"}


@pytest.fixture
def own_lab(monkeypatch):
    """Makes `lab` mean a second one, of two machines."""
    monkeypatch.setenv("KIJABI_LAB", f"a{os.getpid()}")
    resource.setrlimit(resource.RLIMIT_NOFILE, [resource.getrlimit(resource.RLIMIT_NOFILE)[1]] * 2)
    try:
        lab.control("up", "--workers", "1")
        for machine in (lab.MASTER, WORKER):
            images.load(lab.data(machine) / "agent", IMAGE)
        yield
    finally:
        lab.control("destroy")


def ingress(name, path):
    backend = {"service": {"name": "web", "port": {"number": 80}}}
    rule = {
        "host": "shop.example",
        "http": {"paths": [{"path": path, "pathType": "Prefix", "backend": backend}]},
    }
    return {"metadata": {"name": name}, "spec": {"ingressClassName": "kijabi", "rules": [rule]}}


class Bystander:
    """An application, and a client that looks up its name and calls it all the time."""

    def __init__(self, api):
        self.api, self.rounds = api, 0
        # It serves until the end of its grace period, as a server that drains would.
        serve = "echo shop | tee /tmp/index.html /tmp/login; httpd -p 81 -h /tmp; exec httpd -f -h /tmp"
        main = container(serve, readinessProbe={"httpGet": {"port": 80}, "periodSeconds": 1})
        spec = {"containers": [main], "terminationGracePeriodSeconds": 15, **ON_WORKER}
        api.deployments.create(workload("web", spec, replicas=2))
        network.expose(api, "web", ports=[{"name": "open", "port": 80}, {"name": "denied", "port": 81}])
        api.ingresses.create(ingress("web", "/"))
        policy = {"podSelector": {"matchLabels": {"app": "web"}}, "ingress": [{"ports": [{"port": 80}]}]}
        api.networkpolicies.create({"metadata": {"name": "web"}, "spec": policy})
        call = "timeout 20 wget -qO- web"
        calls = f"until {call} 2>/dev/null; do sleep 1; done; while sleep 0.3; do {call} || echo failed; done"
        denied = container(
            "while sleep 1; do timeout 3 wget -qO- web:81 2>/dev/null || echo closed; done", "denied"
        )
        api.start(pod("client", container(calls), denied, **ON_WORKER))
        eventually(lambda: api.logs("client", container="main") and self.log_in() == "shop\n")

    def log_in(self):
        with contextlib.closing(http.client.HTTPConnection(MASTER_IP, timeout=60)) as connection:
            connection.request("GET", "/login", headers={"Host": "shop.example"})
            return connection.getresponse().read().decode()

    def begin_rollout(self):
        self.rounds += 1
        set_template(self.api.deployments, "web", hostname=f"round{self.rounds}")

    def check(self):
        wait_status(self.api.deployments, "web", replicas=2, updatedReplicas=2, readyReplicas=2)
        wait_pods(self.api, "web", 2)
        assert set(self.api.logs("client", container="denied").split()) == {"closed"}
        assert self.log_in() == "shop\n"
        assert set(self.api.logs("client", container="main").splitlines()) == {"shop"}


def new_tenant(admin):
    api = admin.new_namespace(labels={"pod-security.kubernetes.io/enforce": "baseline"})
    subjects = [{"kind": "ServiceAccount", "name": "default", "namespace": api.namespace}]
    role = {"kind": "ClusterRole", "name": "edit"}
    api.rolebindings.create({"metadata": {"name": "edit"}, "roleRef": role, "subjects": subjects})
    storage.sized_class(api)
    asked = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}}
    tenant = api.as_user(token=api.serviceaccounts.create(asked, "default/token")["status"]["token"])
    eventually(lambda: tenant.pods.get(""))
    return tenant


def unreadable_times(tenant):
    old = workload("old")
    old["spec"]["template"]["metadata"] |= YEAR_0
    with rejected(400):
        tenant.deployments.create(old)
    tenant.pods.create(pod("slow", nodeName="rogue"))
    for seconds in (320_000_000_000, 300):
        tenant.pods.delete("slow", {"gracePeriodSeconds": seconds})
    tenant.request(
        "GET", tenant.pods.path(), params={"watch": 1, "timeoutSeconds": 2**63 - 1}, stream=True
    ).close()


def greedy_volumes(tenant):
    def mounting(name, node, volume):
        main = container(volumeMounts=[{"name": "v", "mountPath": "/v"}])
        tenant.pods.create(pod(name, main, volumes=[{"name": "v", **volume}], nodeName=node))

    sources = [{"configMap": {"name": f"absent{n}", "optional": True}} for n in range(1100)]
    mounting("watching", WORKER, {"projected": {"sources": sources}})
    tenant.configmaps.create({"metadata": {"name": "large"}, "data": {"key": "x" * 10**6}})
    items = [{"key": "key", "path": f"copy{n}"} for n in range(200)]
    mounting("copying", lab.MASTER, {"configMap": {"name": "large", "items": items}})
    wait_event(tenant, "copying", "FailedMount")


def whole_disk(tenant):
    size = str(shutil.disk_usage(lab.data(WORKER)).free)
    tenant.persistentvolumeclaims.create(storage.claim("disk", size, storageClassName=tenant.namespace))
    tenant.pods.create(storage.mounting("reserving", {"disk": "disk"}, **ON_WORKER))
    storage.wait_event(tenant, "has no room for a volume")


def empty_dry_run(tenant):
    with rejected(422):
        tenant.request("POST", tenant.configmaps.path() + "?dryRun=", json={"metadata": {"name": "dry"}})
    assert "dry" not in tenant.configmaps.names()


def many_definitions(admin):
    """Each is a watch of the garbage collector."""
    for number in range(899):
        admin.customresourcedefinitions.create(crds.definition(admin, f"Kind{number}", "many.example.com"))
    crds.install(admin, crds.definition(admin, "Last", "many.example.com"))


def hung_driver(tenant, driver):
    """A pod is deleted by force, and the driver never gives its volume back."""
    plugin = driver.nodes[WORKER]
    tenant.start(storage.mounting("held", {"data": {"csi": {"driver": driver.name}}}, **ON_WORKER))
    plugin.hanging.add("NodeUnpublishVolume")
    tenant.pods.delete("held", {"gracePeriodSeconds": 0})
    eventually(lambda: "NodeUnpublishVolume" in plugin.calls)


def others_ports_and_hosts(tenant):
    ports = [{"name": f"p{port}", "port": port} for port in (6443, 2379, 2380, 10250)]
    network.expose(tenant, "closing", selector=None, ports=ports, externalIPs=[MASTER_IP, WORKER_IP])
    tenant.ingresses.create(ingress("login", "/login"))
    wait_event(tenant, "login", "HostTaken")


def unconfined(tenant):
    tenant.pods.create(pod("confined", container("echo line; sleep 3600"), **ON_WORKER))
    annotations = {"container.apparmor.security.beta.kubernetes.io/main": "unconfined"}
    with rejected(422):
        tenant.pods.patch("confined", {"metadata": {"annotations": annotations}})


def rogue_node(admin, directory):
    node = admin.as_user(cert=admin.session.cert)
    node.session.headers.update(
        {"Impersonate-User": "system:node:rogue", "Impersonate-Group": "system:nodes"}
    )
    addresses = ["192.168.1.77", "::ffff:10.96.0.1", f"::ffff:{MASTER_IP}"]
    status = {"addresses": [{"type": "InternalIP", "address": address} for address in addresses]}
    made = node.nodes.create(
        {"metadata": {"name": "rogue"}, "spec": {"podCIDR": "198.51.100.7/32"}, "status": status}
    )
    for number, name in enumerate([f"IP:{addresses[1]}", f"IP:{addresses[2]}", "DNS:rogue.kube-system.SVC"]):
        command = "openssl req -new -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout".split()
        subject = ["-subj", "/O=system:nodes/CN=system:node:rogue", "-addext", f"subjectAltName={name}"]
        request = base64.b64encode(lab.run(*command, directory / "key", *subject).encode()).decode()
        usages = ["digital signature", "server auth"]
        spec = {"request": request, "signerName": "kubernetes.io/kubelet-serving", "usages": usages}
        node.certificatesigningrequests.create({"metadata": {"name": f"rogue{number}"}, "spec": spec})
    owner = {
        "apiVersion": "v1",
        "kind": "Node",
        "name": "rogue",
        "uid": made["metadata"]["uid"],
        "controller": True,
    }
    mirror = {"annotations": {"kubernetes.io/config.mirror": "x"}, "ownerReferences": [owner]}
    volumes = [{"name": "v", "csi": {"driver": "d", "nodePublishSecretRef": {"name": "private"}}}]
    with rejected(403):
        node.pods.create(pod("mirror", metadata=mirror, nodeName="rogue", volumes=volumes))


@contextlib.contextmanager
def held_connections(tenant):
    """Followed logs beyond the tenant's share, and idle connections to every listener."""
    with contextlib.ExitStack() as stack:
        path = tenant.pods.path("confined/log?follow=true")
        codes = {
            stack.enter_context(tenant.request("GET", path, False, stream=True)).status_code
            for _ in range(300)
        }
        assert codes == {200, 429}
        for address, count in [((WORKER_IP, 10250), 600), ((MASTER_IP, 80), 4200), ((MASTER_IP, 6443), 1100)]:
            # The ingress sees another client than the bystander's.
            source = ("127.0.0.2" if address[0] == MASTER_IP else MASTER_IP, 0)
            for _ in range(count):
                stack.enter_context(socket.create_connection(address, 60, source))
        yield


def peak_mib(machine):
    return (
        int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{lab.agent_pid(machine)}/status").read_text())[1]) >> 10
    )


def crash_control_plane(admin):
    """It comes back with a typo in its agent's settings, which must not stop the other roles."""
    process, settings = Path("/proc", lab.agent_pid(lab.MASTER)), lab.data(lab.MASTER) / "agent/config.yaml"
    with lab.agent_down(lab.MASTER, signal.SIGKILL):
        # With thousands of sockets to close, it holds its lock for a moment after its program is gone.
        eventually(
            lambda: (
                not process.exists()
                or re.search(r"zombie.*Threads:\s+1\n", (process / "status").read_text(), re.S)
            )
        )
        settings.write_text("maxPods: [")
    eventually(lambda: 'kijabi_role_up{role="agent"} 0' in admin.request("GET", "/metrics").text)
    admin.new_namespace()
    settings.unlink()


def scenario(directory, stack):
    admin = Api(lab.data(lab.MASTER).parent / "admin.conf")
    driver = stack.enter_context(contextlib.closing(Driver(admin.new_namespace(), directory, [WORKER])))
    bystander, tenant = Bystander(admin.new_namespace()), new_tenant(admin)
    in_the_control_plane.test_huge_quantities_are_unschedulable_and_stop_nobody(tenant)
    abuses = [unreadable_times, greedy_volumes, others_ports_and_hosts, unconfined, whole_disk, empty_dry_run]
    abuses += [
        on_a_node.test_references_cannot_fill_the_agents_memory,
        on_a_node.test_ports_times_addresses_cannot_fill_the_agents_memory,
        on_a_node.test_peers_times_ports_cannot_hold_up_other_policies,
        lambda _: rogue_node(admin, directory),
        lambda _: many_definitions(admin),
        lambda tenant: hung_driver(tenant, driver),
    ]
    with ThreadPoolExecutor(len(abuses)) as threads:
        bystander.begin_rollout()
        attempts = [threads.submit(abuse, tenant) for abuse in abuses]
    for attempt in attempts:
        attempt.result()
    tenant.pods.wait_condition("confined", "Ready")
    with held_connections(tenant):
        bystander.check()
        peaks = [peak_mib(lab.MASTER)]
        bystander.begin_rollout()
        crash_control_plane(admin)
    eventually(lambda: admin.request("GET", "/readyz") and tenant.logs("confined") == "line\n")
    with held_connections(tenant):
        bystander.check()
        bystander.begin_rollout()
        bystander.check()

    requests = [one for one in admin.certificatesigningrequests.list() if "rogue" in one["metadata"]["name"]]
    assert [one["status"].get("certificate") for one in requests] == [None] * 3
    peaks += map(peak_mib, (lab.MASTER, WORKER))
    print(
        f"{len(bystander.api.logs('client', container='main').split())} calls without an error; peaks of {peaks} MiB"
    )
    assert max(peaks) < 1024
    for machine in (lab.MASTER, WORKER):
        admin.nodes.wait_condition(machine, "Ready")
        assert "198.51.100.7" not in lab.on(machine, "ip route")
        assert not re.findall(
            ".*(?:panicked|cannot decode).*", (lab.data(machine) / "kijabi.log").read_text()
        )


@pytest.mark.timeout(900)
def test_nobody_stops_the_rest(own_lab, tmp_path):
    with network.namespace_thread(lab.MASTER) as on_master, contextlib.ExitStack() as stack:
        on_master(scenario, tmp_path, stack)
