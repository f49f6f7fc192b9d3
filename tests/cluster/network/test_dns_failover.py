"""Names keep resolving on a node whose agent is down."""

import contextlib
import signal

import pytest

from harness import container, eventually, lab, pod, serial
from harness.network import HTTP, expose, image, routed, start, wait_for_dns

W1 = lab.WORKERS[0]
# There is no exec without the agent, so the pod runs dig for whoever asks: /cgi-bin/dig?NAME,OPTION.
RESOLVER = f"""
trap 'exit 0' TERM
mkdir -p /tmp/cgi-bin
printf '#!/bin/sh\\necho; dig +short +search +time=1 +tries=1 $(echo $QUERY_STRING | tr , " ")' >/tmp/cgi-bin/dig
chmod +x /tmp/cgi-bin/dig
httpd -f -p {HTTP} -h /tmp & wait
"""
ONLY_DNS = {
    "podSelector": {},
    "policyTypes": ["Egress"],
    "egress": [{"ports": [{"port": 53, "protocol": protocol} for protocol in ("UDP", "TCP")]}],
}


@pytest.fixture(scope="module")
def dig(module_api):
    module_api.networkpolicies.create({"metadata": {"name": "only-dns"}, "spec": ONLY_DNS})
    ip = start(module_api, pod("client", container(RESOLVER, image=image("dig")), nodeName=W1))["client"]
    return lambda *query: lab.run("curl", "-sSm30", f"{ip}:{HTTP}/cgi-bin/dig?{','.join(query)}").strip()


@contextlib.contextmanager
def agent_down(api, how):
    with lab.agent_down(W1, how):
        yield
    wait_for_dns(W1)
    eventually(lambda: api.nodes.get(f"{W1}/proxy/configz"))
    api.nodes.wait_condition(W1, "Ready")


def new_name_resolves(api, dig, name):
    """The agent that is down cannot know this Service."""
    address = expose(api, name, selector=None)["clusterIP"]
    for protocol in ("+notcp", "+tcp"):
        eventually(lambda: {dig(name, protocol) for _ in range(8)} == {address})
    on_node = f"dig +short +time=1 @10.96.0.10 {name}.{api.namespace}.svc.cluster.local"
    eventually(lambda: lab.on(W1, on_node).strip() == address)


@serial
@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL, signal.SIGSTOP], ids=lambda it: it.name)
def test_other_nodes_answer(module_api, dig, how):
    eventually(lambda: dig("kubernetes.default") == "10.96.0.1")
    with agent_down(module_api, how):
        new_name_resolves(module_api, dig, how.name.lower())


@serial
def test_other_nodes_answer_through_the_tunnel(module_api, dig):
    with routed(module_api), agent_down(module_api, signal.SIGSTOP):
        new_name_resolves(module_api, dig, "tunnel")
