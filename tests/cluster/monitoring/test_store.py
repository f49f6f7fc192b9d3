"""The example for a store without Kubernetes, in a real Prometheus."""

import re

from harness import eventually
from harness.members import KIJABI, cluster, kill, start
from harness.monitoring import Prometheus, example
from harness.servers import Servers


def test_a_lost_member_and_one_that_is_damaged_at_its_start_raise_alerts():
    with Servers() as servers:
        _, lost, damaged = members = cluster(servers, 3)
        start(KIJABI, *members)
        prometheus = Prometheus.of_store(servers, [it.url.removeprefix("http://") for it in members])
        for rule in example("store-rules.yaml")["groups"][0]["rules"]:
            for name in re.findall(r"\b(?:etcd_|kijabi_|invariant_|instance:)\w+", rule["expr"]):
                eventually(lambda name=name: prometheus.query(f"count({name}) == 3"), name)
        prometheus.wait_firing()
        kill(lost)
        prometheus.wait_firing("KijabiQuorumAtRisk")
        kill(damaged)
        for segment in damaged.directory.glob("member/wal/*.wal"):
            segment.write_text("damaged")
        damaged.start(KIJABI)
        prometheus.wait_firing("KijabiQuorumLost", "KijabiStoreDamaged")
        start(KIJABI, lost)
        prometheus.wait_firing()
