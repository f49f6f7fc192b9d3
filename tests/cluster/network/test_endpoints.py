"""The controllers of Endpoints and EndpointSlices."""

from harness import conformance, eventually, lab, pod
from harness.network import HTTP, expect, expose, server, slices, start
from harness.storage import mounting
from harness.workloads import label_node


def expect_endpoints(api, service, *wanted):
    """Waits until both kinds list exactly these ready (IP, port name, port) triples."""

    def check():
        subsets = api.endpoints.get(service).get("subsets", [])
        assert set(wanted) == {
            (address["ip"], port["name"], port["port"])
            for subset in subsets
            for address in subset.get("addresses", [])
            for port in subset["ports"]
        }
        assert set(wanted) == {
            (endpoint["addresses"][0], port["name"], port["port"])
            for one in slices(api, service)
            for endpoint in one["endpoints"] or []
            for port in one["ports"]
            if endpoint["conditions"]["ready"]
        }
        return True

    eventually(check, f"the endpoints of {service}")


@conformance(
    "should have Endpoints and EndpointSlices pointing to API Server",
    "should provide secure master service",
    "should find a service from listing all namespaces",
)
def test_the_kubernetes_service(admin):
    services = {
        (it["metadata"]["namespace"], it["metadata"]["name"]): it for it in admin.within(None).services.list()
    }
    [port] = services["default", "kubernetes"]["spec"]["ports"]
    assert (port["name"], port["port"]) == ("https", 443)
    expect_endpoints(admin, "kubernetes", (lab.ADDRESSES[lab.MASTER], "https", 6443))
    assert admin.endpointslices.get("kubernetes")["addressType"] == "IPv4"


@conformance(
    "create and delete EndpointSlices for a Service with a selector that matches no pods",
    "create and delete Endpoints for a Service with a selector that matches no pods",
)
def test_a_service_without_pods(api):
    expose(api, "empty")
    [one] = eventually(lambda: slices(api, "empty"))
    assert (
        one["metadata"]["labels"]["endpointslice.kubernetes.io/managed-by"]
        == "endpointslice-controller.k8s.io"
    )
    assert not one["endpoints"] and not one["ports"]
    assert not api.endpoints.wait("empty").get("subsets")
    api.services.delete("empty")
    api.endpoints.wait_gone("empty")
    eventually(lambda: not slices(api, "empty"))


@conformance(
    "should create Endpoints and EndpointSlices for Pods matching a Service",
    "should create Endpoints for Pods matching a Service",
    "should serve a basic endpoint from pods",
    "should serve multiport endpoints from pods",
)
def test_endpoints_follow_pods(api):
    numbers, ips = {"a": HTTP, "b": 9000}, {}
    expose(api, "basic")
    expose(
        api,
        "multi",
        ports=[{"name": "a", "port": 80, "targetPort": "a"}, {"name": "b", "port": 81, "targetPort": "b"}],
    )
    expose(api, "named", ports=[{"name": "shared", "port": 80, "targetPort": "shared"}])

    def check():
        expect_endpoints(api, "basic", *((ip, "http", HTTP) for ip in ips.values()))
        expect_endpoints(api, "multi", *((ip, name, numbers[name]) for name, ip in ips.items()))
        expect_endpoints(api, "named", *((ip, "shared", numbers[name] + 5) for name, ip in ips.items()))

    check()
    for name, number in numbers.items():
        ips |= start(
            api,
            server(
                name,
                ports=[
                    {"name": name, "containerPort": number},
                    {"name": "shared", "containerPort": number + 5},
                ],
            ),
        )
        check()
    expect(api, "a", "basic", "a", "b", count=10)
    expect(api, "b", "multi", "a")
    for endpoint in slices(api, "basic")[0]["endpoints"]:
        target = api.pods.get(endpoint["targetRef"]["name"])
        assert (endpoint["targetRef"]["uid"], endpoint["nodeName"]) == (
            target["metadata"]["uid"],
            target["spec"]["nodeName"],
        )
    api.endpointslices.delete_collection()
    check()
    for name in numbers:
        api.pods.delete(name)
        del ips[name]
        check()


@conformance("should mirror a custom Endpoints resource through create update and delete")
def test_mirroring(api):
    def subsets(ip):
        return [{"addresses": [{"ip": ip}], "ports": [{"name": "http", "port": 80}]}]

    expose(api, "manual", selector=None)
    api.endpoints.create({"metadata": {"name": "manual"}, "subsets": subsets("10.1.2.3")})
    expect_endpoints(api, "manual", ("10.1.2.3", "http", 80))
    api.endpoints.replace("manual", {"metadata": {"name": "manual"}, "subsets": subsets("10.2.3.4")})
    expect_endpoints(api, "manual", ("10.2.3.4", "http", 80))
    api.endpoints.delete("manual")
    eventually(lambda: not slices(api, "manual"))


@conformance("Service endpoints latency should not be very high")
def test_endpoints_keep_up_with_new_services(api):
    start(api, server("a"))
    # The deadline is the strictest of the conformance limits, applied to every Service.
    for number in range(100):
        expose(api, f"s{number}")
        api.endpoints.wait(f"s{number}", lambda it: it["subsets"][0]["addresses"], timeout=20)
    eventually(lambda: sum(bool(it["endpoints"]) for it in api.endpointslices.list()) == 100)


def test_topology_mode_auto_gives_hints_while_the_zones_can_be_balanced():
    def hints():
        endpoints = [it for one in slices(api, "web") for it in one["endpoints"] or []]
        return sorted(
            (it["zone"], *(zone["name"] for zone in it.get("hints", {}).get("forZones", [])))
            for it in endpoints
        )

    with lab.hollow_cluster(2, "--ingress-ports=none") as api:
        nodes = dict(zip("ab", api.nodes.names()))
        for zone, node in nodes.items():
            label_node(api, node, **{"topology.kubernetes.io/zone": zone})
        for number, zone in enumerate("aaab"):
            api.pods.create(pod(f"p{number}", metadata={"labels": {"app": "web"}}, nodeName=nodes[zone]))
        expose(api, "web")
        eventually(lambda: hints() == [("a",), ("a",), ("a",), ("b",)])
        api.services.patch(
            "web", {"metadata": {"annotations": {"service.kubernetes.io/topology-mode": "Auto"}}}
        )
        # The zones have as many CPUs, so one lends an endpoint to the other.
        eventually(lambda: hints() == [("a", "a"), ("a", "a"), ("a", "b"), ("b", "b")])
        api.pods.delete("p0")
        eventually(lambda: hints() == [("a",), ("a",), ("b",)])


def test_a_pod_in_the_host_network_finds_a_service_if_its_dns_policy_asks(api):
    policies = {"cluster": "ClusterFirstWithHostNet", "host": "ClusterFirst"}
    clients = [pod(name, hostNetwork=True, dnsPolicy=policy) for name, policy in policies.items()]
    start(api, server("a"), *clients)
    expose(api, "web")
    expect(api, "cluster", "web", "a")
    assert "svc.cluster.local" not in api.exec("host", "cat /etc/resolv.conf")


def test_conditions_follow_a_mounted_config_map_and_a_terminating_pod(api):
    def wait(ready, terminating=False):
        wanted = {"ready": ready, "serving": ready, "terminating": terminating}
        # Less than the minute after which volumes are refreshed anyway.
        eventually(
            lambda: [it["conditions"] for it in slices(api, "web")[0]["endpoints"] or []] == [wanted],
            timeout=50,
        )

    api.configmaps.create({"metadata": {"name": "conf"}, "data": {"ready": "True"}})
    web = mounting("web", {"conf": {"configMap": {"name": "conf"}}}, metadata={"labels": {"app": "web"}})
    probe = {"exec": {"command": ["sh", "-c", "grep True /conf/ready && ! [ -e /asked ]"]}}
    web["spec"]["containers"][0] |= {
        "readinessProbe": probe | {"periodSeconds": 1, "failureThreshold": 1, "timeoutSeconds": 10},
        "lifecycle": {"preStop": {"exec": {"command": ["sh", "-c", "touch /asked; sleep 600"]}}},
    }
    api.start(web)
    expose(api, "web")
    for ready in (True, False, True):
        api.configmaps.patch("conf", {"data": {"ready": str(ready)}})
        wait(ready)
    api.pods.delete("web", gracePeriodSeconds=600)
    wait(False, terminating=True)
    api.pods.delete("web", gracePeriodSeconds=1)
    api.pods.wait_gone("web")
