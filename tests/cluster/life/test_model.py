"""The gate's share of the model of a cluster's life. `make prove` runs many seeds; see tests/tools/life.py."""

import os
import re

import pytest

from harness import eventually
from life import checks, long, model, steps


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
def test_the_doctor_names_a_master_that_cannot_connect_to_others(cluster):
    cluster.found()
    steps.need(cluster, masters=3)
    steps.isolate(cluster, cluster.masters[-1], None, f"tcp dport {steps.PORTS}")


@long
def test_a_worker_keeps_its_api_server_when_only_dead_ones_are_listed(cluster, master):
    def saved_after_a_stale_list():
        cluster.client().endpointslices.patch("kubernetes", {"endpoints": [{"addresses": [dead]}]})
        assert dead in (text := worker.file("api-servers.json").read_text())
        return text

    cluster.join(worker := cluster.new_machine(), as_master=False)
    dead = cluster.lan.new_address()
    assert master.address in eventually(saved_after_a_stale_list)
    worker.restart()
    eventually(lambda: worker.run("kijabi status"), pause=1)


@long
def test_the_first_master_comes_back_as_a_worker(cluster):
    first = cluster.found()
    cluster.join(cluster.new_machine(), as_master=True)
    taint = {"key": "gpu", "effect": "PreferNoSchedule"}
    given = {"metadata": {"labels": {"disk": "ssd"}}, "spec": {"taints": [taint]}}
    cluster.client().nodes.patch(first.name, given)
    commands = re.findall("joins again: (.*)", cluster.reset(first))
    assert commands[0] == f"kubectl label --overwrite node {first} disk=ssd"
    cluster.join(first, as_master=False)
    checks.check(cluster)
    for command in commands:
        cluster.masters[0].run(f"KUBECONFIG=$KIJABI_DATA/admin.conf {command}")
    node = cluster.client().nodes.get(first.name)
    assert node["metadata"]["labels"]["disk"] == "ssd" and taint in node["spec"]["taints"]


@long
def test_the_reset_of_a_copy_or_of_a_replaced_master_leaves_the_node(cluster, master):
    def reset_leaves_the_node(machine):
        before = cluster.client().nodes.get(machine.name)["metadata"]["uid"]
        machine.boot()
        machine.run("kijabi reset --force")
        assert cluster.client().nodes.get(machine.name)["metadata"]["uid"] == before

    for _ in range(2):
        cluster.join(old := cluster.new_machine(), as_master=True)
    (copy := cluster.new_machine(old.name)).power_off()
    old.copy_disk(copy.disk)
    reset_leaves_the_node(copy)
    old.power_off()
    cluster.forget(old)
    master.run(f"kijabi remove {old}")
    cluster.join(copy, as_master=True)
    reset_leaves_the_node(old)
