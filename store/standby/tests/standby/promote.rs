//! Promotion from a Kijabi, and by force.

use std::time::Duration;

use etcd_client::{Client, PutOptions, WatchOptions};
use kijabi_common::tasks;
use kijabi_harness::relay::Relay;
use kijabi_harness::web;
use kijabi_proto::standby::promote_request::Step;
use kijabi_standby::State;
use tokio::task::JoinHandle;

use crate::support::*;

/// How a gRPC message begins that has only a token.
const FENCE: [u8; 6] = [0, 0, 0, 0, 9, 9];

/// Puts until one fails, and returns the acknowledged keys with their revisions.
pub(crate) fn write_until_fenced(mut client: Client) -> JoinHandle<Vec<(String, i64)>> {
    tasks::spawn("writer", async move {
        let mut written = Vec::new();
        loop {
            let key = format!("load/{}", written.len());
            let Ok(response) = client.put(key.clone(), "v", None).await else { return written };
            written.push((key, response.header().unwrap().revision()));
        }
    })
}

/// Grants a lease with a key and one without, and returns both.
pub(crate) async fn hold_leases(client: &mut Client) -> [(i64, i64); 2] {
    let lock = client.lease_grant(120, None).await.unwrap().id();
    client.put("lock", "held", Some(PutOptions::new().with_lease(lock))).await.unwrap();
    [(lock, 120), (client.lease_grant(200, None).await.unwrap().id(), 200)]
}

/// Checks that a promoted store continues where its source ended.
pub(crate) async fn assert_continues(
    url: &str,
    written: &[(String, i64)],
    leases: [(i64, i64); 2],
) {
    let mut successor = client(url).await;
    // Afterwards this member knows of the promotion.
    eventually("it serves", async || successor.get("lock", None).await.ok()).await;
    let (last, keys) = dump(url).await.unwrap();
    for (key, revision) in written {
        assert!(keys.iter().any(|it| it.0 == *key && it.2[1] == *revision), "{key} is lost");
    }
    assert_eq!(put(&mut successor, "next", "v").await, last + 1);
    for (id, ttl) in leases {
        let (mut keeper, mut renewals) = successor.lease_keep_alive(id).await.unwrap();
        keeper.keep_alive().await.unwrap();
        assert_eq!(renewals.message().await.unwrap().unwrap().ttl(), ttl);
    }
    successor.lease_revoke(leases[0].0).await.unwrap();
    assert_eq!(successor.get("lock", None).await.unwrap().count(), 0);
    assert_eq!(web::get(url, "/readyz").await.0, 200);
}

async fn assert_refuses_writes(cluster: &Cluster) {
    for member in 0..cluster.configs.len() {
        let refusal = client(cluster.url(member)).await.put("k", "v", None).await.unwrap_err();
        assert!(refusal.to_string().contains(LEARNER), "{refusal}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_under_load_loses_nothing_and_can_be_reversed() {
    let mut old = Cluster::primary(3).await;
    let mut new = Cluster::standby(1, old.url(0)).await;
    let mut writer = client(old.url(1)).await;
    let before = writer.status().await.unwrap().header().unwrap().clone();
    let mut watch = writer.watch("", Some(WatchOptions::new().with_all_keys())).await.unwrap();
    assert!(watch.message().await.unwrap().unwrap().created());
    let leases = hold_leases(&mut writer).await;
    let writing = write_until_fenced(writer.clone());
    let token = new.fence_source().await;
    let written = writing.await.unwrap();
    assert_refuses_writes(&new).await;
    assert_eq!(new.commit(token, false).await, Ok(vec![]));
    assert_continues(new.url(0), &written, leases).await;
    assert!(writer.get("lock", None).await.unwrap_err().to_string().contains(LEARNER));
    assert!(writer.lease_keep_alive(leases[0].0).await.is_err());

    // The fence ends the watch, which resumes at the successor.
    let revisions = |response: etcd_client::WatchResponse| -> Vec<i64> {
        response.events().iter().map(|it| it.kv().unwrap().mod_revision()).collect()
    };
    let (mut seen, mut successor) = (vec![1], client(new.url(0)).await);
    while let Ok(response) = watch.message().await {
        seen.extend(revisions(response.unwrap()));
    }
    let rest = WatchOptions::new().with_all_keys().with_start_revision(seen[seen.len() - 1] + 1);
    let mut watch = successor.watch("", Some(rest)).await.unwrap();
    let after = successor.status().await.unwrap().header().unwrap().clone();
    while seen.last() < Some(&after.revision()) {
        seen.extend(revisions(watch.message().await.unwrap().unwrap()));
    }
    assert_eq!(seen, (1..=after.revision()).collect::<Vec<_>>());
    assert!(after.cluster_id() == before.cluster_id() && after.raft_term() > before.raft_term());
    assert_eq!(successor.member_list().await.unwrap().members()[0].client_urls(), [new.url(0)]);

    old.restart().await;
    assert_refuses_writes(&old).await;
    old.options.standby.endpoints = vec![new.url(0).to_owned()];
    old.restart().await;
    old.reaches(State::Following).await;
    becomes_equal(old.url(2), new.url(0)).await;
    assert_eq!(old.commit(old.fence_source().await, false).await, Ok(vec![]));
    put(&mut client(old.url(old.leader().await.0)).await, "back", "v").await;
    // It still has its own `--standby-of`.
    new.reaches(State::Following).await;
    becomes_equal(new.url(0), old.url(old.leader().await.0)).await;
    new.stop().await;
    old.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarts_of_both_sides_after_each_step_leave_at_most_one_writable() {
    let mut old = Cluster::primary(1).await;
    let mut new = Cluster::standby(1, old.url(0)).await;
    let leases = hold_leases(&mut client(old.url(0)).await).await;
    let token = new.fence_source().await;
    old.restart().await;
    new.restart().await;
    assert_refuses_writes(&old).await;
    assert_refuses_writes(&new).await;
    assert_eq!(new.fence_source().await, token, "the same promotion continues");
    old.stop().await;
    assert_eq!(new.commit(token, false).await, Ok(vec![]));
    new.restart().await;
    old.start().await;
    assert_eq!(new.commit(token, false).await, Ok(vec![]));
    assert!(new.step(Step::Abort).await.unwrap_err().contains("has been promoted"));
    assert_refuses_writes(&old).await;
    assert_continues(new.url(0), &[], leases).await;
    new.stop().await;
    old.stop().await;
}

fn format(cluster: &Cluster) -> char {
    let identity = std::fs::read(cluster.configs[0].data_dir.join("member/identity")).unwrap();
    String::from_utf8_lossy(&identity).split("\"format\":").nth(1).unwrap().chars().next().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abort_outlasts_a_source_that_is_down_and_a_restart() {
    let mut old = Cluster::primary(1).await;
    let mut new = Cluster::standby(1, old.url(0)).await;
    assert_eq!((format(&old), format(&new)), ('1', '2'));
    let token = new.fence_source().await;
    eventually("earlier versions are kept out", async || (format(&old) == '2').then_some(())).await;
    old.stop().await;
    assert!(new.step(Step::Abort).await.unwrap_err().contains("will be lifted"));
    new.restart().await;
    assert_eq!(new.commit(token, false).await, Err("the promotion has been aborted".into()));
    old.start().await;
    new.reaches(State::Following).await;
    put(&mut client(old.url(0)).await, "k", "v").await;
    becomes_equal(new.url(0), old.url(0)).await;
    assert_refuses_writes(&new).await;
    eventually("earlier versions read it again", async || (format(&old) == '1').then_some(()))
        .await;
    assert_eq!(new.commit(new.fence_source().await, false).await, Ok(vec![]));
    new.stop().await;
    old.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_standbys_only_one_takes_over() {
    let mut old = Cluster::primary(1).await;
    let (mut a, mut b) =
        tokio::join!(Cluster::standby(1, old.url(0)), Cluster::standby(1, old.url(0)));
    let prepared = tokio::join!(a.step(Step::Prepare), b.step(Step::Prepare));
    assert!(prepared.0.is_ok() != prepared.1.is_ok(), "{prepared:?}");
    // The other's abort has not lifted the fence.
    assert_refuses_writes(&old).await;
    let other = if prepared.0.is_ok() { &b } else { &a };
    assert!(other.step(Step::Force).await.unwrap_err().starts_with("the source is not lost"));
    tokio::join!(a.stop(), b.stop(), old.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn force_needs_a_lost_source_and_raises_the_revision() {
    let (mut old, relay) = behind_a_relay().await;
    let mut writer = client(old.url(0)).await;
    let short = writer.lease_grant(8, None).await.unwrap().id();
    let (mut keeper, mut renewals) = writer.lease_keep_alive(short).await.unwrap();
    let renewing = tasks::spawn("renewals", async move {
        while keeper.keep_alive().await.is_ok() && matches!(renewals.message().await, Ok(Some(_))) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    });
    let copied =
        writer.put("leased", "v", Some(PutOptions::new().with_lease(short))).await.unwrap();
    let mut new = Cluster::standby(1, &relay.url).await;
    assert!(new.step(Step::Force).await.unwrap_err().starts_with("the source is not lost"));
    let mut successor = client(new.url(0)).await;
    let mut watch = successor.watch("lost", None).await.unwrap();
    assert!(watch.message().await.unwrap().unwrap().created());
    relay.cut();
    put(&mut writer, "lost", "v").await;
    // The port takes connections and ends them, as after a failure of TLS.
    assert!(!new.step(Step::Prepare).await.unwrap_err().contains("--force"));
    assert!(new.step(Step::Force).await.unwrap_err().starts_with("the source is not lost"));
    drop(relay);
    renewing.abort();
    let advice =
        async || new.step(Step::Prepare).await.err().filter(|it| it.ends_with("use --force"));
    eventually("the port refuses", advice).await;
    assert_eq!(new.step(Step::Force).await.unwrap().revision, RAISED);
    assert_eq!(watch.message().await.unwrap().unwrap().compact_revision(), RAISED);
    let (_, keys) = dump(new.url(0)).await.unwrap();
    assert_eq!((keys.len(), keys[0].2[1]), (1, copied.header().unwrap().revision()));
    assert_eq!(put(&mut successor, "next", "v").await, RAISED + 1);
    eventually("leases expire now", async || dump(new.url(0)).await.filter(|it| it.1.len() == 1))
        .await;
    new.restart().await;
    assert_eq!(put(&mut client(new.url(0)).await, "next", "v").await, RAISED + 3);
    new.stop().await;
    old.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_unanswered_call_does_not_show_a_lost_source() {
    let (mut old, relay) = behind_a_relay().await;
    let mut new = Cluster::standby(1, &relay.url).await;
    let mut connections = relay.divert();
    let ignore_one = async {
        let unanswered = connections.recv().await;
        connections.close();
        unanswered
    };
    let (forced, _unanswered) = tokio::join!(new.step(Step::Force), ignore_one);
    assert!(forced.unwrap_err().starts_with("the source is not lost"));
    let _silent = relay.divert();
    assert_eq!(new.step(Step::Force).await.unwrap().revision, RAISED);
    tokio::join!(new.stop(), old.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_waits_for_a_new_seed() {
    let mut old = Cluster::primary(1).await;
    let (mut writer, relay) = (client(old.url(0)).await, Relay::start(old.url(0)).await);
    let mut new = Cluster::standby(1, &relay.url).await;
    relay.cut();
    new.reaches(State::Interrupted).await;
    put(&mut writer, "k", "1").await;
    let revision = put(&mut writer, "k", "2").await;
    writer.compact(revision, None).await.unwrap();
    relay.heal();
    if let Err(refusal) = new.step(Step::Prepare).await {
        assert_eq!(refusal, "the standby is being seeded again");
    }
    tokio::join!(new.stop(), old.stop());
}

/// A source that a promotion reaches only through the relay, and its standby.
async fn relayed_source() -> (Cluster, Relay, Cluster) {
    let (old, relay) = behind_a_relay().await;
    let new = Cluster::standby(1, &relay.url).await;
    (old, relay, new)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compaction_just_before_the_fence_leaves_a_way_back() {
    let (mut old, relay, mut new) = relayed_source().await;
    let (mut writer, held) = (client(old.url(0)).await, relay.hold(&FENCE));
    let revision = put(&mut writer, "k", "v").await;
    let (token, ()) = tokio::join!(new.fence_source(), async {
        let release = held.await.unwrap();
        writer.compact(revision, None).await.unwrap();
        release.trigger();
    });
    assert_eq!(new.commit(token, false).await, Ok(vec![]));
    old.options.standby.endpoints = vec![new.url(0).to_owned()];
    old.restart().await;
    old.reaches(State::Following).await;
    tokio::join!(old.stop(), new.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_whose_fence_was_lost_begins_again() {
    let (mut old, relay, mut new) = relayed_source().await;
    let held = relay.hold(&FENCE);
    tokio::select! {
        _ = new.step(Step::Prepare) => panic!("the fence has passed"),
        _ = held => {}
    }
    let interrupted = new.leader().await.1.record.unwrap().promotion.unwrap().token;
    new.stop().await;
    relay.cut();
    relay.heal();
    put(&mut client(old.url(0)).await, "later", "v").await;
    new.start().await;
    let token = new.fence_source().await;
    assert_ne!(token, interrupted);
    assert_eq!(new.leader().await.1.record.unwrap().verified.unwrap().revision, 2);
    assert_eq!(new.commit(token, false).await, Ok(vec![]));
    tokio::join!(old.stop(), new.stop());
}
