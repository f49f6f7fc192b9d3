"""The gate's share of the model of a cluster's life. `make prove` runs many seeds; see tools/life.py."""

import os

import pytest

from life import checks, long, model


@pytest.mark.timeout(900)
def test_a_master_is_replaced_and_the_quorum_lost():
    model.live(5, ["replace", "lose_quorum"], thorough=False)


@long
@pytest.mark.timeout(900)
@pytest.mark.skipif(not os.environ.get(model.OLDER), reason=f"{model.OLDER} names no older program")
def test_an_upgrade_from_an_older_program():
    model.live(5, ["upgrade"])


@pytest.mark.parametrize("older, missing", [("/older/kijabi", set()), ("", {"upgrade"})])
def test_two_hundred_seeds_draw_every_step(monkeypatch, older, missing):
    monkeypatch.setenv(model.OLDER, older)
    drawn = [model.draw(seed) for seed in range(200)]
    assert {name for names in drawn for name in names} == set(model.STEPS) - missing


@long
def test_the_first_master_comes_back_as_a_worker(cluster):
    first = cluster.found()
    cluster.join(cluster.new_machine(), as_master=True)
    cluster.reset(first)
    cluster.join(first, as_master=False)
    checks.check(cluster)
