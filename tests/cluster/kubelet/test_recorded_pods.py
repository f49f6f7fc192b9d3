"""Runs pods of the corpus and compares them with the answers recorded from a real kubelet 1.34.3.

KIJABI_CORPUS=all runs the whole corpus instead of the sample.
"""

import os

import pytest

from kubelet import session
from kubelet.corpus import CASES
from kubelet.known import differences

RECORDED = session.read_answers()
SAMPLE = """
liveness-onfailure-0 startup-onfailure-0 liveness-never-0 liveness-absent-program liveness-absent-port
update-nested nested-in-projected nested-over-key volume-token-below-secret
ready-https-v1-tls12 ready-https-v1-tls13
ready-http-space volume-secret-group volume-empty-sub-path volume-memory-size-of-limit volume-item-path-slashes
volume-unused-absent volume-projected-many volume-downward-annotations env-secret-binary env-references
dns-empty-value dns-duplicates dns-many-servers hosts-fqdn-too-long hosts-override-subdomain
message-shared-limit init-sidecar-not-ready delete-pre-stop-hangs resources-too-much-storage
admit-wrong-selector admit-selector volume-configmap-absent delete-success init-sidecar-then-failure
""".split()
NAMES = list(CASES) if os.environ.get("KIJABI_CORPUS") == "all" else SAMPLE


@pytest.fixture(scope="module")
def answers():
    def accept(name, answer):
        return not differences(name, RECORDED[name], answer)

    with session.kijabi() as node:
        return dict(node.run_all([CASES[name] for name in NAMES], accept, jobs=10))


def test_every_case_is_recorded():
    assert RECORDED.keys() == CASES.keys()


@pytest.mark.timeout(400 if NAMES is SAMPLE else 3600)
@pytest.mark.parametrize("name", NAMES)
def test_pod_looks_as_on_a_kubelet(answers, name):
    assert differences(name, RECORDED[name], answers[name]) == []
