"""Deployments: rollouts, scaling, pauses, deadlines, history and ownership."""

from ..play import SLOW, each, scenario, template

RECREATE = {"type": "Recreate"}
REVISION = "deployment.kubernetes.io/revision"
KEPT = {"finalizers": ["example.com/keep"]}


def rolling(surge, unavailable):
    return {"strategy": {"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}}}


def running(play, replicas=2, **spec):
    play.create("Deployment", replicas=replicas, **spec)
    play.ready()


@each(
    default={"replicas": 4},
    one={"replicas": 1},
    surge_only={"replicas": 3, **rolling(1, 0)},
    unavailable_only={"replicas": 3, **rolling(0, 1)},
    all_at_once={"replicas": 3, **rolling("100%", "100%")},
    blue_green={"replicas": 3, **rolling("100%", 0)},
    rounded={"replicas": 3, **rolling("34%", "34%")},
    rounded_to_zero={"replicas": 2, **rolling(0, "10%")},
    beyond_replicas={"replicas": 2, **rolling(10, 10)},
    surge_of_300_percent={"replicas": 2, **rolling("300%", 0)},
    no_deadline={"progressDeadlineSeconds": 2**31 - 1},
    no_history={"revisionHistoryLimit": 0},
    recreate={"strategy": RECREATE},
    recreate_no_history={"strategy": RECREATE, "revisionHistoryLimit": 0},
)
def deployment_rollout(play, **spec):
    running(play, **spec)
    play.image("v2")
    play.roll()


@scenario
def deployment_pods(play):
    play.seen.whole_pods = True
    labels = {"app": "app", "more": "1"}
    pods = template(metadata={"labels": labels, "annotations": {"a": "b"}, "name": "unused"})
    selector = {"matchExpressions": [{"key": "app", "operator": "In", "values": ["app", "other"]}]}
    play.create("Deployment", metadata={"labels": {"own": "1"}}, selector=selector, template=pods)


@each(rolling={}, recreate={"strategy": RECREATE})
def deployment_slow_pods(play, **spec):
    running(play, template=template(**SLOW), **spec)
    play.image("v2")
    play.roll()
    play.stop(count=1)
    play.stop()
    play.roll()


@scenario
def deployment_recreate_ignores_ended_pods(play):
    running(play, 1, strategy=RECREATE, template=template(**SLOW))
    play.exit(1, "ready")
    play.image("v2")


@scenario
def deployment_recreate_scaled_while_it_waits(play):
    running(play, strategy=RECREATE, template=template(**SLOW))
    play.image("v2")
    play.edit(replicas=3)
    play.stop()


@each(rolling={}, recreate={"strategy": RECREATE})
def deployment_scale(play, **spec):
    running(play, **spec)
    play.edit(replicas=4)
    play.ready()
    play.edit(replicas=0)
    play.image("v2")
    play.edit(replicas=1)


@scenario
def deployment_of_zero(play):
    play.create("Deployment", replicas=0)
    play.image("v2")
    play.edit(replicas=1)


@each(up={"sizes": [15]}, down={"sizes": [5]}, zero={"sizes": [0, 4]}, by_one={"sizes": [11, 10, 9]})
def deployment_proportional(play, sizes):
    running(play, 10, **rolling(3, 2))
    play.image("v2")
    for size in sizes:
        play.edit(replicas=size)


@scenario
def deployment_proportional_three_sets(play):
    running(play, 6, **rolling(2, 2))
    play.image("v2")
    play.ready("v2 Pending", 1)
    play.image("v3")
    play.edit(replicas=9)


@scenario
def deployment_scaled_with_new_template(play):
    running(play, 2)
    play.image("v2", replicas=4)


@scenario
def deployment_rollover(play):
    running(play, 3, **rolling(1, 1))
    play.image("v2")
    play.image("v3")
    play.roll("v3")


@scenario
def deployment_unhealthy_old_pods_go_first(play):
    running(play, 4, **rolling(1, 1))
    play.unready("ready", 2)
    play.image("v2")
    play.roll()


@scenario
def deployment_never_ready(play):
    play.create("Deployment", replicas=3)
    play.image("v2")
    play.roll()


@scenario
def deployment_loses_availability(play):
    running(play, 4)
    play.unready("ready")
    play.unready("ready")
    play.exit(1, "ready")


@scenario
def deployment_min_ready(play):
    running(play, 1, minReadySeconds=500)
    play.image("v2")
    play.ready(ago=0)
    play.edit(minReadySeconds=0)


@scenario
def deployment_min_ready_passes(play):
    play.create("Deployment", minReadySeconds=5)
    with play.together(wait=7):
        play.ready(ago=0)


@scenario
def deployment_paused(play):
    running(play)
    play.edit(paused=True)
    play.image("v2")
    play.edit(replicas=3)
    play.ready()
    play.edit(paused=False)
    play.roll()


@each(rolling={}, recreate={"strategy": RECREATE})
def deployment_created_paused(play, **spec):
    play.create("Deployment", paused=True, **spec)
    play.edit(paused=False)


@scenario
def deployment_paused_in_a_rollout(play):
    running(play, 4)
    play.image("v2")
    play.edit(paused=True)
    play.ready()
    play.edit(replicas=8)


@scenario
def deployment_resumed_without_a_change(play):
    running(play)
    play.edit(paused=True)
    play.edit(paused=False)


def stuck(play):
    with play.together(wait=5):
        play.create("Deployment", progressDeadlineSeconds=2)


@scenario
def deployment_deadline(play):
    stuck(play)
    play.edit(paused=True)
    play.edit(paused=False)
    play.ready()


@scenario
def deployment_deadline_then_new_template(play):
    stuck(play)
    play.image("v2", progressDeadlineSeconds=600)


@scenario
def deployment_deadline_removed(play):
    stuck(play)
    play.edit(progressDeadlineSeconds=2**31 - 1)


@scenario
def deployment_deadline_after_completion(play):
    running(play, 1)
    play.edit(progressDeadlineSeconds=1)
    with play.together(wait=4):
        play.unready("ready")


@scenario
def deployment_rollback(play):
    running(play, 1)
    for image in ("v2", "v1", "v2", "v1"):
        play.image(image)
        play.roll(image)


@scenario
def deployment_rollback_in_a_rollout(play):
    running(play, 2)
    play.image("v2")
    play.image("v1")


@scenario
def deployment_history_limit(play):
    play.create("Deployment", replicas=0, revisionHistoryLimit=2)
    for image in ("v2", "v3", "v1", "v4"):
        play.image(image)
    play.edit(paused=True, revisionHistoryLimit=0)


@scenario
def deployment_history_kept_while_stuck(play):
    play.create("Deployment", revisionHistoryLimit=0, strategy=RECREATE)
    play.image("v2")
    play.image("v3")


@scenario
def deployment_annotations(play):
    notes = {"kubernetes.io/change-cause": "first", "kubectl.kubernetes.io/last-applied-configuration": "{}"}
    play.create("Deployment", metadata={"annotations": notes | {REVISION: "7"}})
    play.edit(metadata={"annotations": {"kubernetes.io/change-cause": "second", "more": "1"}})
    play.edit(metadata={"annotations": {"more": None, REVISION: None}})
    play.image("v2")


@each(number={"revision": "41"}, text={"revision": "many"}, none={"revision": None})
def deployment_revision_edited(play, revision):
    play.create("Deployment", replicas=0)
    play.image("v2")
    play.patch("ReplicaSet", "app-v1", {"metadata": {"annotations": {REVISION: revision}}})
    play.patch("ReplicaSet", "app-v2", {"metadata": {"annotations": {REVISION: None}}})


@scenario
def deployment_strategy_changed(play):
    running(play)
    play.image("v2")
    play.edit(strategy={"type": "Recreate", "rollingUpdate": None})


@scenario
def deployment_surge_changed(play):
    running(play, 4, **rolling(1, 0))
    play.image("v2")
    play.edit(**rolling(3, 0))


@scenario
def deployment_set_edited(play):
    running(play)
    play.patch("ReplicaSet", "app-v1", {"spec": {"minReadySeconds": 5}})
    play.remove("ReplicaSet", "app-v1")


@scenario
def deployment_hash_collision(play):
    play.create("Deployment", replicas=0)
    other = {"spec": {"containers": [{"name": "main", "image": "other"}]}}
    play.patch("ReplicaSet", "app-v1", {"spec": {"template": other}})


@scenario
def deployment_set_released(play):
    play.create("Deployment", replicas=0)
    play.patch("ReplicaSet", "app-v1", {"metadata": {"labels": {"app": "other"}}})


@each(same={"image": "v1"}, other={"image": "v0"})
def deployment_adopts_a_set(play, image):
    play.create("ReplicaSet", "old", {"labels": {"app": "app"}}, replicas=2, template=template(image))
    play.ready()
    play.create("Deployment", replicas=2)


@scenario
def deployment_orphans_and_adopts(play):
    running(play)
    play.delete("Orphan")
    play.create("Deployment", replicas=2)


@each(background={"policy": "Background"}, foreground={"policy": "Foreground"})
def deployment_deleted(play, policy):
    running(play, template=template(**SLOW))
    play.delete(policy)
    play.stop()


@scenario
def deployment_terminating(play):
    running(play, metadata=KEPT)
    play.delete()
    play.unready("ready")
    play.image("v2")


@scenario
def deployment_overlapping(play):
    play.create("Deployment")
    play.create("Deployment", "twin", template=template("v2"))


@scenario
def deployment_pods_refused(play):
    play.create("Deployment", template=template(serviceAccountName="absent"))
    play.add_account()


@scenario
def deployment_set_refused(play):
    play.api.resourcequotas.create(
        {"metadata": {"name": "q"}, "spec": {"hard": {"count/replicasets.apps": 0}}}
    )
    play.api.resourcequotas.wait("q", lambda quota: quota["status"]["used"])
    play.create("Deployment")
    play.api.resourcequotas.delete("q")
    play.look("delete the quota", 15)


@each(of_60={"size": 60}, of_253={"size": 253})
def deployment_long_name(play, size):
    play.create("Deployment", "a" * size)
