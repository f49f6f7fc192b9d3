"""The gate's share of the model of a cluster's life. `make prove` runs many seeds; see tools/life.py."""

import pytest

from life import checks, long, model


@pytest.mark.timeout(900)
def test_a_master_is_replaced_and_the_quorum_lost():
    model.live(5, ["replace", "lose_quorum"])


def test_two_hundred_seeds_draw_every_step():
    drawn = [model.draw(seed) for seed in range(200)]
    assert {name for names in drawn for name in names} == set(model.STEPS)


@long
def test_the_first_master_comes_back_as_a_worker(cluster):
    first = cluster.found()
    cluster.join(cluster.new_machine(), as_master=True)
    cluster.reset(first)
    cluster.join(first, as_master=False)
    checks.check(cluster)
