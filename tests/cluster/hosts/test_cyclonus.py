"""cyclonus' generated NetworkPolicy cases against the built-in policies, on two nodes."""

import os
import subprocess
from xml.etree import ElementTree

import pytest

from harness import charts
from harness.own_lab import own_lab, third_party
from harness.servers import Servers


@pytest.mark.third_party
@pytest.mark.timeout(4 * 3600)
@pytest.mark.parametrize("families", ["4,6", "6,4"])
def test_every_generated_case(families):
    """cyclonus looks at the first address of a pod."""
    cyclonus, _ = third_party("bin/cyclonus"), third_party("bin/agnhost")
    with own_lab("--families", families) as api, Servers() as servers:
        # The second is for a cyclonus that probes in batches.
        for image in ("e2e-test-images/agnhost:2.43", "mfenwick100/cyclonus-worker"):
            charts.push(image, "agnhost", "/agnhost", {"worker": "agnhost"})
        results = servers.directory / "results.xml"
        flags = f"""generate --exclude= --server-protocol=TCP,UDP --ignore-loopback --job-timeout-seconds=1
            --retries=3 --perturbation-wait-seconds=1 --junit-results-file={results}"""
        subprocess.run(
            [cyclonus, *flags.split()], env=os.environ | {"KUBECONFIG": api.kubeconfig}, check=True
        )
        cases = list(ElementTree.parse(results).iter("testcase"))
        assert [it.get("name") for it in cases if it.find("failure") is not None] == []
        assert len(cases) >= 230
