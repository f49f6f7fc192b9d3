"""Plays scenarios and compares each step with the answers recorded from a real kube-controller-manager 1.34.3.

KIJABI_CORPUS=all plays the whole corpus instead of the sample.
"""

import os

import pytest

from controllers import session
from controllers.corpus import SCENARIOS

SAMPLE = """
autoscaler-not-down-without-a-metric namespace-deleted-held-content attachment-moves-exclusive volume-protected
volume-ephemeral-foreground collector-chain-orphan quota-of-pods node-tainted-for-no-time slice-named-ports
deployment-rollout-rounded deployment-slow-pods-recreate deployment-proportional-up deployment-paused
deployment-rollback-in-a-rollout deployment-history-limit deployment-hash-collision deployment-long-name-of-253
deployment-set-refused replicaset-ranking replicaset-ended-pod-relabelled
statefulset-unready-pod-parallel-0 statefulset-never-ready-parallel statefulset-partition-parallel
statefulset-rolling-without-settings statefulset-ordinals-ordered statefulset-claims-delete-delete
statefulset-claims-wait-for-a-blocked-shrink statefulset-labels-edited statefulset-terminating
daemonset-tolerates-value daemonset-update-surge daemonset-update-on-a-tainted-node-surge
daemonset-adopts-unbound daemonset-pods-tolerations
job-pods-per-index job-index-with-failure-policy job-success-policy-some-of job-suspended-indexed
job-pod-deleted-failed job-fails-with-slow-pods-exits-with-0 job-ttl-of-zero job-backoff-limit-of-0
""".split()
NAMES = list(SCENARIOS) if os.environ.get("KIJABI_CORPUS") == "all" else SAMPLE


@pytest.fixture(scope="module")
def differences():
    with session.kijabi() as cluster:
        return dict(cluster.compare_all(NAMES, jobs=16, patience=60))


def test_every_scenario_is_recorded():
    assert session.read_answers().keys() == SCENARIOS.keys()


@pytest.mark.timeout(400 if NAMES is SAMPLE else 3600)
@pytest.mark.parametrize("name", NAMES)
def test_workload_goes_as_beside_kube_controller_manager(differences, name):
    assert differences[name] == []
