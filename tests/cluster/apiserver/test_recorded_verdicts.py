"""kube-apiserver's verdicts on objects with one changed field; `tools/api_diff` records them."""

import re

from tools.api_diff import recording
from tools.api_diff.client import start_kijabi

# Known differences, by "seed verb path".
EXPLAINED = {
    r"extendedResourceClaimStatus$|bindingConditions$": "the gate is off in the recorded version, on in 1.36",
    r"supplementalGroups$|podFailurePolicy\.rules$|^slice update ports$": "[] and null are not told apart",
    r"^svc-lb create spec\.healthCheckNodePort$": "Kubernetes skips the range check in a dry run",
    r"^class update allowedTopologies\.0\.matchLabelExpressions\.0$": "repeated empty terms are accepted",
    r"^resourceslice update .*taints$": "timeAdded is not defaulted",
}


def test_verdicts_are_those_of_kubernetes(servers):
    lines, wrong = recording.read(), []
    assert len(lines) > 1000
    for (name, verb, path, value, wanted), got, message in recording.replay(start_kijabi(servers), lines):
        case = f"{name} {verb} {'.'.join(map(str, path))}"
        if got != wanted and not any(re.search(pattern, case) for pattern in EXPLAINED):
            wrong.append(f"{case}={value!r}: {got} for {wanted} {message}")
    assert not wrong, "\n".join(wrong)
