"""Objects of every kind at their extremes pass the controllers and the scheduler, and stop nobody."""

import pytest

from harness.extremes import APPLICATION, SEEDS, Extremes, assert_unharmed, bystander
from harness.lab import hollow_cluster
from tools.api_diff.mutations import seeds


@pytest.mark.parametrize("seed", SEEDS)
def test_extremes_of_every_kind(seed, capfd):
    every_kind = [one.item | ({"status": one.status} if one.status else {}) for one in seeds().values()]
    # A namespace's own limits come last, or they would refuse most of the others.
    every_kind.sort(key=lambda item: item["kind"] in ("LimitRange", "ResourceQuota"))
    with hollow_cluster(3, "--ingress-ports=none") as admin:
        extremes, roll_out = Extremes(admin, seed), bystander(admin, "hollow-0")
        for items in (APPLICATION, every_kind):
            extremes.live(items, lambda _: roll_out())
    assert_unharmed(extremes, capfd.readouterr().err)
    assert len(+extremes.stored) > 30 and extremes.stored.total() > 300, extremes.stored
