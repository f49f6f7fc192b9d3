//! Tests that a terminating pod reports its readiness, and honours a shortened grace period.

use crate::support;

use serde_json::{Value, json};
use support::{World, eventually, is_ready};

/// A pod that is ready until its preStop hook begins, and ends when it is told to.
fn draining(world: &World, name: &str) -> Value {
    // The first process of a container ignores a signal that it does not ask for.
    let serve = "trap 'exit 0' TERM; while :; do busybox sleep 0.2; done";
    let stop = "busybox touch /tmp/draining; until [ -e /tmp/over ]; do busybox sleep 0.1; done";
    json!({
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"terminationGracePeriodSeconds": 600, "containers": [{
            "name": "c", "image": world.image(), "command": ["busybox", "sh", "-c", serve],
            "readinessProbe": {"periodSeconds": 1, "failureThreshold": 1, "timeoutSeconds": 10,
                "exec": {"command": ["busybox", "test", "!", "-e", "/tmp/draining"]}},
            // This fails too, but a terminating pod is not restarted.
            "livenessProbe": {"periodSeconds": 1, "failureThreshold": 3, "timeoutSeconds": 10,
                "exec": {"command": ["busybox", "test", "!", "-e", "/tmp/draining"]}},
            "lifecycle": {"preStop": {"exec": {"command": ["busybox", "sh", "-c", stop]}}}}]},
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_that_is_being_deleted_is_ready_for_as_long_as_its_probe_says_so() {
    let world = World::start().await;
    let uid = world.create(draining(&world, "drains"));
    let pod = world.wait(&uid, "ready", is_ready).await;
    world.delete(&uid, 600);
    let drained = world.wait(&uid, "no longer ready", |pod| !is_ready(pod)).await;
    assert_eq!(drained["status"]["phase"], "Running");
    let status = support::status(&drained, "c");
    assert!(status["state"]["running"].is_object(), "{status}");
    assert_eq!((&status["ready"], &status["restartCount"]), (&json!(false), &json!(0)));

    // A restarted agent resumes the termination.
    let world = world.restart_agent().await;
    world.exec(&pod, "c", "busybox touch /tmp/over").await;
    eventually("gone", || async { world.pod(&uid).is_none() }).await;

    // Ten minutes were asked for, then a second.
    let uid = world.create(draining(&world, "hurries"));
    world.wait(&uid, "ready", is_ready).await;
    world.delete(&uid, 600);
    world.wait(&uid, "no longer ready", |pod| !is_ready(pod)).await;
    world.delete(&uid, 1);
    eventually("gone", || async { world.pod(&uid).is_none() }).await;
    world.finish().await;
}
