"""The verbs of the networking resources, and the API server's proxy."""

import pytest

from harness import conformance, eventually, lab
from harness.lifecycle import check_lifecycle
from harness.network import expose, server, start

ADDRESS = {"loadBalancer": {"ingress": [{"ip": "203.0.113.1"}]}}
CONDITION = {
    "type": "Checked",
    "status": "True",
    "reason": "Test",
    "message": "",
    "lastTransitionTime": "2026-01-01T00:00:00Z",
}


def check_status_keeps_annotations(resource, body):
    resource.create({"metadata": {"name": "annotated"}, **body})
    patched = resource.patch("annotated/status", {"metadata": {"annotations": {"a": "b"}}, "status": ADDRESS})
    assert patched["metadata"]["annotations"] == {"a": "b"}
    assert resource.get("annotated/status")["status"] == patched["status"]


@conformance("should complete a service status lifecycle", "should delete a collection of services")
def test_services(api):
    body = {
        "spec": {"type": "LoadBalancer", "loadBalancerClass": "example.com/none", "ports": [{"port": 80}]}
    }
    check_status_keeps_annotations(api.services, body)
    # Go clients send an unset time as null, which must not blind the controllers.
    unset = {"status": {"conditions": [CONDITION | {"lastTransitionTime": None}]}}
    api.services.update("annotated/status", lambda it: it.update(unset))
    api.services.patch("annotated", {"spec": {"selector": {"app": "web"}}})
    api.endpoints.wait("annotated")
    check_lifecycle(api.services, body, body, body, status=ADDRESS | {"conditions": [CONDITION]})
    assert api.services.names() == ["annotated"]


@conformance("should test the lifecycle of an Endpoint")
def test_endpoints(api):
    body = {"subsets": [{"addresses": [{"ip": "10.0.0.24"}], "ports": [{"port": 80}]}]}
    api.endpoints.create({"metadata": {"name": "patched"}, **body})
    check_lifecycle(api.endpoints, body)
    subsets = [
        {"addresses": [{"ip": "10.0.0.25"}], "ports": [{"name": "b", "port": 8080, "protocol": "TCP"}]}
    ]
    api.endpoints.patch("patched", {"subsets": subsets}, type="strategic")
    assert api.endpoints.get("patched")["subsets"] == subsets


@conformance("should support creating EndpointSlice API operations")
def test_endpoint_slices(api):
    check_lifecycle(
        api.endpointslices,
        {
            "addressType": "IPv4",
            "endpoints": [{"addresses": ["192.0.2.1", "192.0.2.2"]}],
            "ports": [{"port": 80}],
        },
    )


@conformance("should support creating Ingress API operations")
def test_ingresses(api):
    backend = {"service": {"name": "web", "port": {"number": 80}}}
    rule = {
        "host": "a.example",
        "http": {"paths": [{"path": "/", "pathType": "ImplementationSpecific", "backend": backend}]},
    }
    body = {"spec": {"ingressClassName": "other", "defaultBackend": backend, "rules": [rule]}}
    check_status_keeps_annotations(api.ingresses, body)
    check_lifecycle(api.ingresses, body, status=ADDRESS)


@conformance("should support creating IngressClass API operations")
def test_ingress_classes(api):
    check_lifecycle(api.ingressclasses, {"spec": {"controller": "example.com/controller"}})


@conformance("should support IPAddress API operations")
def test_ip_addresses(api):
    spec = {"parentRef": {"group": "example", "resource": "things", "namespace": "a", "name": "b"}}
    check_lifecycle(
        api.ipaddresses,
        *({"metadata": {"name": name}, "spec": spec} for name in ("255.255.255.255", "fe80::1")),
    )


@conformance("should support ServiceCIDR API operations")
def test_service_cidrs():
    # In the shared lab, other tests' Services would take addresses from these ranges.
    with lab.hollow_cluster(1) as api:
        assert api.servicecidrs.wait("kubernetes/status")["kind"] == "ServiceCIDR"
        check_lifecycle(
            api.servicecidrs, {"spec": {"cidrs": ["203.0.113.0/28"]}}, status={"conditions": [CONDITION]}
        )


# Replies with the request line, a link, and the port that was asked.
ECHO = r"""
cat >/tmp/echo <<'END'
read method target version
while read header && [ ${#header} -gt 1 ]; do :; done
body="$1 $method $target <a href=\"/link\">x</a>"
printf 'HTTP/1.1 200 OK\r\nContent-Type: text/html; charset=utf-8\r\nContent-Length: %s\r\n\r\n' ${#body}
[ $method = HEAD ] || printf %s "$body"
END
echo "$PEM" >/tmp/pem
for port in 80 160; do socat TCP4-LISTEN:$port,fork EXEC:"sh /tmp/echo $port" & done
exec socat OPENSSL-LISTEN:460,fork,cert=/tmp/pem,verify=0 EXEC:'sh /tmp/echo 460'
"""


@pytest.fixture(scope="module")
def proxied(module_api):
    echo = server("echo", script=ECHO)
    pem = lab.run(*"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=other -keyout -".split())
    echo["spec"]["containers"][0]["env"] = [{"name": "PEM", "value": pem}]
    start(module_api, echo)
    expose(module_api, "echo", ports=[{"port": 80}])
    expose(
        module_api,
        "named",
        ports=[
            {"name": "plain", "port": 81, "targetPort": 160},
            {"name": "tls", "port": 443, "targetPort": 460},
        ],
    )
    return f"/api/v1/namespaces/{module_api.namespace}"


@conformance("for both pod and service Proxy", "for both pod and service ProxyWithPath")
@pytest.mark.parametrize("resource", ["pods", "services"])
def test_proxy_methods(module_api, proxied, resource):
    base = f"{proxied}/{resource}/echo/proxy"
    eventually(lambda: module_api.request("GET", f"{base}/"))
    for method in ("DELETE", "GET", "HEAD", "OPTIONS", "PATCH", "POST", "PUT"):
        response = module_api.request(method, f"{base}/some/path")
        assert response.status_code == 200
        assert method == "HEAD" or response.text.startswith(f"80 {method} /some/path ")
        response = module_api.request(method, f"{base}?a=b", allow_redirects=False)
        if method in ("GET", "HEAD"):
            assert (response.status_code, response.headers["Location"]) == (301, f"{base}/?a=b")
        else:
            assert response.text.startswith(f"80 {method} /?a=b ")


@conformance("should proxy through a service and a pod")
def test_proxy_ports_schemes_and_links(module_api, proxied):
    for target, port in {
        "pods/echo": 80,
        "pods/echo:160": 160,
        "pods/http:echo:160": 160,
        "pods/https:echo:460": 460,
        "services/named:plain": 160,
        "services/http:named:81": 160,
        "services/https:named:tls": 460,
    }.items():
        base = f"{proxied}/{target}/proxy"
        response = eventually(lambda: module_api.request("GET", f"{base}/"))
        assert response.text == f'{port} GET / <a href="{base}/link">x</a>'
    refusal = module_api.request("GET", f"{proxied}/services/named:1/proxy/", check=False).json()
    assert 'no service port 1 found for service "named"' in refusal["message"]
    assert module_api.nodes.get(f"{lab.MASTER}/proxy/pods")["kind"] == "PodList"
