"""An application at its extremes passes a real node, its kernel rules and its ingress, and stops nobody."""

import contextlib
import http.client

import pytest

from harness.extremes import APPLICATION, SEEDS, Extremes, assert_unharmed, bystander
from harness.private_node import NAME, private_node


def ask_ingress():
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", timeout=1)) as connection:
        # A backend need not answer, and the port is closed while there is no Ingress.
        with contextlib.suppress(TimeoutError, ConnectionRefusedError):
            connection.request("POST", "/", b"body", {"Host": "app.example"})
            connection.getresponse()


@pytest.mark.parametrize("seed", SEEDS)
def test_extremes_on_a_node(seed, capfd):
    def settle(_):
        roll_out()
        ask_ingress()

    with private_node() as node:
        extremes, roll_out = Extremes(node.api, seed), bystander(node.api, NAME)
        extremes.live(APPLICATION, settle)
        node.api.nodes.wait_condition(NAME, "Ready")
    assert_unharmed(extremes, capfd.readouterr().err)
    assert extremes.stored["Pod"] > 5 and extremes.stored.total() > 50, extremes.stored
