"""ReplicaSets: which pods count, which go first, and ownership."""

from ..play import HOUR, SLOW, each, scenario, template


def two(play):
    """Two ready pods, one of them with a note."""
    play.create("ReplicaSet", replicas=2)
    play.ready()
    play.change("ready", "odd")


@scenario
def replicaset_ranking(play):
    play.create("ReplicaSet", replicas=3)
    play.ready(count=1)
    play.unready("Pending")
    play.edit(replicas=2)
    play.edit(replicas=1)


@each(low={"cost": "-5"}, high={"cost": "5"})
def replicaset_deletion_cost(play, cost):
    two(play)
    play.change("odd", annotations={"controller.kubernetes.io/pod-deletion-cost": cost})
    play.edit(replicas=1)


@each(younger={"ago": 60}, older={"ago": 100 * HOUR})
def replicaset_ready_time(play, **ready):
    two(play)
    play.ready("odd", **ready)
    play.edit(replicas=1)


@scenario
def replicaset_restarts(play):
    two(play)
    play.unready("ready", 2)
    play.unready("odd", restarts=3)
    play.edit(replicas=1)


@scenario
def replicaset_replaces(play):
    play.create("ReplicaSet", replicas=3, template=template(**SLOW))
    play.ready()
    play.exit(1, "ready")
    play.exit(0, "ready")
    play.kill("ready")
    play.stop()


@scenario
def replicaset_adopts_and_releases(play):
    play.pod("stray", "v0")
    play.ready()
    play.create("ReplicaSet", replicas=2, template=template(metadata={"labels": {"app": "app", "more": "1"}}))
    play.change("stray", labels={"app": "other"})
    play.change("stray", labels={"app": "app"})


@scenario
def replicaset_leaves_ended_strays(play):
    play.pod("stray", "v0")
    play.exit(1)
    play.create("ReplicaSet")


@scenario
def replicaset_leaves_terminating_strays(play):
    play.pod("stray", "v0", SLOW)
    play.ready()
    play.kill("stray")
    play.create("ReplicaSet")


@scenario
def replicaset_ended_pod_relabelled(play):
    play.create("ReplicaSet")
    play.exit(1)
    play.change("Failed", labels={"app": "other"})


@scenario
def replicaset_owner_removed(play):
    play.create("ReplicaSet")
    play.change("Pending", ownerReferences=None)


@scenario
def replicaset_new_template(play):
    play.create("ReplicaSet")
    play.image("v2")
    play.kill("v1")
