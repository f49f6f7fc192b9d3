//! Tests the ownership of volume files, and how quickly updates reach containers.

use crate::support;

use std::time::Duration;

use serde_json::{Value, json};
use support::World;

/// Waits for a command's output, for less than the volumes' periodic refresh.
async fn soon(world: &World, pod: &Value, script: &str, wanted: &str) {
    let deadline = kijabi_common::clock::now() + Duration::from_secs(40);
    loop {
        let found = world.exec(pod, "c", script).await;
        if found == wanted {
            return;
        }
        assert!(
            kijabi_common::clock::now() < deadline,
            "{script}: {found:?} instead of {wanted:?}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_changed_config_map_or_annotation_reaches_the_volumes_of_running_pods() {
    let world = World::start().await;
    world.config_map("conf", &[("key", "one")]);
    let pod = |name: &str| {
        json!({
            "metadata": {"name": name, "namespace": "default", "annotations": {"a": "1"}},
            "spec": {
                "volumes": [
                    {"name": "conf", "configMap": {"name": "conf"}},
                    {"name": "later", "configMap": {"name": "later", "optional": true}},
                    {"name": "pod", "downwardAPI": {"items": [{"path": "a",
                        "fieldRef": {"fieldPath": "metadata.annotations['a']"}}]}}],
                "containers": [{"name": "c", "image": world.image(),
                    "command": ["busybox", "sleep", "1000"],
                    "volumeMounts": [{"name": "conf", "mountPath": "/conf"},
                                     {"name": "later", "mountPath": "/later"},
                                     {"name": "pod", "mountPath": "/pod"}]}]},
        })
    };
    let uids = [world.create(pod("a")), world.create(pod("b"))];
    let mut pods = Vec::new();
    for uid in &uids {
        pods.push(world.wait(uid, "running", support::is_ready).await);
    }
    let read = "cat /conf/key /pod/a; busybox ls /later";
    soon(&world, &pods[0], read, "one1").await;
    world.config_map("conf", &[("key", "two")]);
    world.config_map("later", &[("new", "")]);
    for pod in &pods {
        soon(&world, pod, read, "two1new\n").await;
    }
    world.api().annotate(&uids[0], "a", "2");
    soon(&world, &pods[0], read, "two2new\n").await;
    // A deleted ConfigMap keeps its files, does not block other updates, and can be recreated.
    world.api().delete_config_map("conf");
    world.api().delete_config_map("later");
    soon(&world, &pods[1], read, "two1").await;
    world.config_map("conf", &[("key", "three")]);
    soon(&world, &pods[1], read, "three1").await;
    // An agent that finds the pods running looks after their volumes as the last one did.
    let world = world.restart_agent().await;
    world.config_map("conf", &[("key", "four")]);
    soon(&world, &pods[1], read, "four1").await;
    world.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_is_for_the_pods_user_and_group_only() {
    let world = World::start().await;
    let cases = [
        ("nobody", json!({}), "0:0:644"),
        ("user", json!({"runAsUser": 7}), "7:0:600"),
        ("group", json!({"fsGroup": 9}), "0:9:640"),
        ("both", json!({"runAsUser": 7, "runAsGroup": 8, "fsGroup": 9}), "7:9:640"),
        // A group alone is enough: the user is the image's.
        ("grouped", json!({"runAsGroup": 8}), "0:0:644"),
    ];
    for (name, context, token) in cases {
        let uid = world.create(json!({
            "metadata": {"name": name, "namespace": "default"},
            "spec": {
                "securityContext": context,
                "volumes": [
                    {"name": "all", "projected": {"sources": [
                        {"serviceAccountToken": {"path": "d/token"}}]}},
                    {"name": "work", "emptyDir": {}},
                    {"name": "mem", "emptyDir": {"medium": "Memory"}}],
                "containers": [{"name": "c", "image": world.image(),
                    "command": ["busybox", "sleep", "1000"],
                    "volumeMounts": [{"name": "all", "mountPath": "/all"},
                                     {"name": "work", "mountPath": "/work", "subPath": "a/b"},
                                     {"name": "mem", "mountPath": "/mem"}]}]},
        }));
        let pod = world.wait(&uid, "running", support::is_ready).await;
        let script = "busybox stat -L -c %u:%g:%a /all/d/token; \
                      busybox cat /all/d/token && echo; \
                      echo x > /work/file && echo x > /mem/file && busybox stat -c %g /work/file";
        let group = context["fsGroup"].as_i64().or(context["runAsGroup"].as_i64()).unwrap_or(0);
        let wanted = format!("{token}\ntoken-of-default\n{group}\n");
        assert_eq!(world.exec(&pod, "c", script).await, wanted, "{name}");
        let folders = world.exec(&pod, "c", "busybox stat -L -c %a /all /all/d").await;
        let wanted = if context["fsGroup"].is_null() { "1777\n755\n" } else { "3777\n2755\n" };
        assert_eq!(folders, wanted, "{name}");
    }
    world.finish().await;
}
