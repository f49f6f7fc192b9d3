//! Tests the pod workers on the in-memory runtime. Real containers are in `tests/cluster/node`.

#![allow(clippy::unwrap_used, reason = "tests may")]

mod api;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kijabi_agent::api::ObjectSource as _;
use kijabi_agent::events::Recorder;
use kijabi_agent::pod::{Known, NodeContext, Shared};
use kijabi_agent::runtime::memory::{Addresses, Memory};
use kijabi_client::outcome::LATE_WRITE_MAX;
use kijabi_common::tasks::Shutdown;
use kijabi_harness::poll::eventually;
use serde_json::{Value, json};

use crate::api::FakeApi;

/// Whether all containers are ready.
fn is_ready(pod: &Value) -> bool {
    let conditions = pod["status"]["conditions"].as_array();
    conditions.into_iter().flatten().any(|it| it["type"] == "Ready" && it["status"] == "True")
}

fn node(api: &Arc<FakeApi>, pods_max: u32, shutdown: &Shutdown) -> tokio::task::JoinHandle<()> {
    let shared = Arc::new(Shared {
        source: api.clone(),
        runtime: Arc::new(Memory::new(Addresses::default())),
        events: Recorder::start(api.clone(), "node", shutdown.clone()),
        node: NodeContext {
            name: "node".to_owned(),
            ip: [100, 64, 0, 1].into(),
            runtime_name: "hollow".to_owned(),
            pods_max,
            allocatable: (32_000, 1 << 38),
            storage_bytes: 1 << 30,
            cluster_dns: Vec::new(),
            cluster_domain: "cluster.local".to_owned(),
            cgroup: String::new(),
        },
        volumes: None,
        pulls: tokio::sync::Semaphore::new(4),
        known: Known::default(),
        stats: kijabi_agent::stats::Stats::default(),
        orders: kijabi_agent::eviction::Orders::default(),
        isolation: None,
        host: Arc::default(),
    });
    kijabi_common::tasks::spawn("node", kijabi_agent::pod::run(shared, async {}, shutdown.clone()))
}

fn pod(index: usize) -> Value {
    json!({
        "metadata": {"name": format!("p{index}"), "namespace": "default"},
        "spec": {"containers": [{"name": "c", "image": "x:1", "readinessProbe": {"exec": {}}}]},
    })
}

#[tokio::test]
async fn a_hundred_pods_become_ready_with_addresses_of_their_own_and_go_away() {
    let (api, shutdown) = (FakeApi::new(), Shutdown::new());
    let running = node(&api, 110, &shutdown);
    let uids: Vec<String> = (0..100).map(|index| api.create(pod(index))).collect();
    eventually("all are ready", || async { api.pods().iter().all(is_ready) }).await;
    let addresses: BTreeSet<String> =
        api.pods().iter().map(|pod| pod["status"]["podIP"].as_str().unwrap().to_owned()).collect();
    assert_eq!(addresses.len(), 100);
    assert!(addresses.iter().all(|ip| ip.starts_with("198.18.") || ip.starts_with("198.19.")));
    for uid in &uids {
        api.delete(uid, 30);
    }
    eventually("all are gone", || async { api.pods().is_empty() }).await;
    shutdown.trigger();
    running.await.unwrap();
}

#[tokio::test]
async fn a_full_node_refuses_what_is_bound_to_it() {
    let (api, shutdown) = (FakeApi::new(), Shutdown::new());
    let running = node(&api, 2, &shutdown);
    let first: Vec<String> = (0..2).map(|index| api.create(pod(index))).collect();
    eventually("two are ready", || async { api.pods().iter().all(is_ready) }).await;
    let third = api.create(pod(3));
    eventually("the third is refused", || async {
        api.pod(&third).unwrap()["status"]["reason"] == "OutOfpods"
    })
    .await;
    assert_eq!(api.pod(&third).unwrap()["status"]["phase"], "Failed");
    // Removing it frees nothing and breaks nothing; removing another makes room.
    api.delete(&third, 0);
    api.delete(&first[0], 0);
    eventually("one is left", || async { api.pods().len() == 1 }).await;
    let fourth = api.create(pod(4));
    eventually("there is room", || async { is_ready(&api.pod(&fourth).unwrap()) }).await;
    shutdown.trigger();
    running.await.unwrap();
}

#[tokio::test]
async fn a_missing_config_map_holds_a_simulated_pod_back_too() {
    let (api, shutdown) = (FakeApi::new(), Shutdown::new());
    let running = node(&api, 110, &shutdown);
    let mut wanting = pod(1);
    wanting["spec"]["containers"][0]["envFrom"] = json!([{"configMapRef": {"name": "conf"}}]);
    let uid = api.create(wanting);
    eventually("it waits", || async {
        let state = &api.pod(&uid).unwrap()["status"]["containerStatuses"][0]["state"];
        state["waiting"]["reason"] == "CreateContainerConfigError"
            && state["waiting"]["message"] == "configmap \"conf\" not found"
    })
    .await;
    api.config_map("conf", &[("a", "b")]);
    eventually("it runs", || async { is_ready(&api.pod(&uid).unwrap()) }).await;
    shutdown.trigger();
    running.await.unwrap();
}

#[tokio::test]
async fn a_slow_api_does_not_delay_the_start_and_gets_no_outdated_status() {
    let (api, shutdown) = (FakeApi::new(), Shutdown::new());
    let running = node(&api, 110, &shutdown);
    let stalled = api.status_patches.lock().await;
    let mut plain = pod(1);
    plain["spec"]["containers"][0]["readinessProbe"].take();
    let uid = api.create(plain);
    eventually("it is started", || async {
        api.events().iter().any(|event| event.reason.as_deref() == Some("Started"))
    })
    .await;
    drop(stalled);
    eventually("it is ready", || async { is_ready(&api.pod(&uid).unwrap()) }).await;
    assert_eq!(*api.status_patches.lock().await, 2);
    shutdown.trigger();
    running.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_waits_for_its_turn_sends_only_its_latest_status() {
    let (api, shutdown) = (FakeApi::new(), Shutdown::new());
    let running = node(&api, 110, &shutdown);
    let backlog = api.status_turns.lock().await;
    let uid = api.create(pod(1));
    // The paused clock advances only once every task is idle.
    tokio::time::sleep(Duration::from_secs(5)).await;
    drop(backlog);
    eventually("it is ready", || async { is_ready(&api.pod(&uid).unwrap()) }).await;
    assert_eq!(*api.status_patches.lock().await, 1);

    *api.failing_patches.lock() = 1;
    let uid = api.create(pod(2));
    eventually("the next is ready", || async { is_ready(&api.pod(&uid).unwrap()) }).await;
    let turns = [false, false, true].map(|is_retry| ("default".to_owned(), is_retry));
    assert_eq!(api.status_turns.lock().await[..3], turns);
    shutdown.trigger();
    running.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_pod_does_not_end_while_a_failed_status_write_could_revive_it() {
    let (api, shutdown) = (FakeApi::new(), Shutdown::new());
    let running = node(&api, 110, &shutdown);
    for failures in [0, 1] {
        *api.failing_patches.lock() = failures;
        let (created, uid) = (tokio::time::Instant::now(), api.create(pod(1)));
        eventually("it is ready", || async { is_ready(&api.pod(&uid).unwrap()) }).await;
        api.delete(&uid, 30);
        let has_ended = || api.pod(&uid).is_none_or(|it| it["status"]["phase"] != "Running");
        eventually("it has ended", || async { has_ended() }).await;
        assert_eq!(created.elapsed() >= LATE_WRITE_MAX, failures > 0, "{:?}", created.elapsed());
        eventually("it is gone", || async { api.pods().is_empty() }).await;
    }
    shutdown.trigger();
    running.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_pod_starts_when_its_namesake_has_stopped() {
    let (api, shutdown) = (FakeApi::new(), Shutdown::new());
    let running = node(&api, 110, &shutdown);
    for (index, is_deletion_watched) in [true, false].into_iter().enumerate() {
        let mut slow = pod(index);
        slow["spec"]["containers"][0]["lifecycle"] = json!({"preStop": {"sleep": {"seconds": 20}}});
        let old = api.create(slow);
        eventually("the old is ready", || async { is_ready(&api.pod(&old).unwrap()) }).await;
        let replaced = tokio::time::Instant::now();
        if is_deletion_watched {
            api.delete_pod("default", "", &old).await.unwrap();
        }
        let new = api.create(pod(index));
        eventually("the new is ready", || async { is_ready(&api.pod(&new).unwrap()) }).await;
        assert!((20..25).contains(&replaced.elapsed().as_secs()), "{:?}", replaced.elapsed());
        let waiting = format!("Waiting for the deleted pod p{index}_default({old}) to stop");
        assert!(api.events().iter().any(|it| it.message.as_ref() == Some(&waiting)));
    }
    shutdown.trigger();
    running.await.unwrap();
}

#[tokio::test]
async fn a_rejection_is_sent_until_the_api_takes_it() {
    let (api, shutdown) = (FakeApi::new(), Shutdown::new());
    let running = node(&api, 0, &shutdown);
    *api.failing_patches.lock() = 2;
    let uid = api.create(pod(1));
    eventually("it has failed", || async { api.pod(&uid).unwrap()["status"]["phase"] == "Failed" })
        .await;
    assert_eq!(*api.status_patches.lock().await, 3);
    shutdown.trigger();
    running.await.unwrap();
}
