"""kube-apiserver's verdicts on objects with one changed field; `tests/tools/api_diff` records them."""

import pytest

from tools.api_diff import recording
from tools.api_diff.client import start_kijabi


def since_1_37(name, path, wanted):
    # These sources are no longer dropped, and the recorded ones are invalid.
    if path[-1] in ("podCertificate", "clusterTrustBundle"):
        return [422]
    if name == "driver" and path == ["spec"] and wanted[0] == 201:
        return [201, wanted[1] | {"preventPodSchedulingIfMissing": False}]
    return wanted


@pytest.mark.parametrize("level", ["1.36", ""], ids=["recorded", "default"])
def test_verdicts_are_those_of_kubernetes(servers, level):
    lines, wrong = recording.read(), []
    assert len(lines) > 1000
    for (name, verb, path, value, wanted), got, message in recording.replay(
        start_kijabi(servers, level=level), lines
    ):
        case = f"{name} {verb} {'.'.join(map(str, path))}"
        wanted = wanted if level else since_1_37(name, path, wanted)
        if got != wanted:
            wrong.append(f"{case}={value!r}: {got} for {wanted} {message}")
    assert not wrong, "\n".join(wrong)
