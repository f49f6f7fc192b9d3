//! What keeps a standby from being promoted into a second writable side, or into none.

use kijabi_proto::standby::promote_request::Step;
use kijabi_standby::State;

use crate::support::*;

async fn assert_not_lost(standby: &Cluster) {
    let advice = standby.step(Step::Prepare).await.unwrap_err();
    assert!(!advice.contains("--force"), "{advice}");
    let refusal = standby.step(Step::Force).await.unwrap_err();
    assert!(refusal.starts_with("the source is not lost"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_leader_asks_the_members_that_were_never_named() {
    let mut source = Cluster::primary(3).await;
    let mut standby = Cluster::standby(3, source.url(0)).await;
    source.stop_member(0).await;
    assert_not_lost(&standby).await;
    standby.stop_member(standby.leader().await.0).await;
    assert_not_lost(&standby).await;
    standby.restart().await;
    assert_not_lost(&standby).await;
    source.stop().await;
    assert!(standby.step(Step::Prepare).await.unwrap_err().ends_with("use --force"));
    assert_eq!(standby.step(Step::Force).await.unwrap().revision, RAISED);
    standby.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn the_unnamed_members_of_etcd_are_asked() {
    let mut etcd = start_etcds(3);
    let mut standby = Cluster::standby(1, &etcd[0].url).await;
    etcd[0].kill();
    eventually("etcd serves", async || client(&etcd[1].url).await.get("k", None).await.ok()).await;
    standby.restart().await;
    let refusal = standby.step(Step::Force).await.unwrap_err();
    assert!(refusal.starts_with("the source is not lost"), "{refusal}");
    drop(etcd);
    assert_eq!(standby.step(Step::Force).await.unwrap().revision, RAISED);
    standby.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_joined_later_is_asked() {
    let mut source = Cluster::primary(1).await;
    let mut standby = Cluster::standby(1, source.url(0)).await;
    let mut joined = Cluster::prepare(1, &[]);
    let config = &mut joined.configs[0];
    let peer = config.listen_peer_urls[0].clone();
    config.name = "joined".into();
    config.initial_cluster = format!("{},joined={peer}", source.configs[0].initial_cluster);
    config.initial_cluster_existing = true;
    let mut old = client(source.url(0)).await;
    let first = old.status().await.unwrap().header().unwrap().member_id();
    old.member_add([peer], None).await.unwrap();
    joined.start().await;
    // A comparison of hashes follows a look at the members.
    let mut new = client(joined.url(0)).await;
    let written = eventually("it serves", async || new.put("k", "v", None).await.ok()).await;
    let revision = written.header().unwrap().revision();
    eventually("the standby has looked", async || {
        let verified = standby.leader().await.1.record?.verified?;
        (verified.revision >= revision).then_some(())
    })
    .await;
    eventually("the first member goes", async || new.member_remove(first).await.ok()).await;
    source.stop().await;
    let refusal = standby.step(Step::Force).await.unwrap_err();
    assert!(refusal.starts_with("the source is not lost"), "{refusal}");
    eventually("it is fenced", async || standby.step(Step::Prepare).await.ok()).await;
    tokio::join!(standby.stop(), joined.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_at_its_quota_is_not_promoted() {
    let mut source = Cluster::primary(1).await;
    let mut writer = client(source.url(0)).await;
    put(&mut writer, "large", &"v".repeat(100_000)).await;
    let mut standby = Cluster::standby(1, source.url(0)).await;
    standby.configs[0].quota_bytes = 50_000;
    standby.restart().await;
    standby.reaches(State::Following).await;
    assert!(standby.step(Step::Prepare).await.unwrap_err().contains("could take no writes"));
    put(&mut writer, "k", "v").await;
    source.stop().await;
    assert!(standby.step(Step::Force).await.unwrap_err().contains("could take no writes"));
    standby.configs[0].quota_bytes = 500_000;
    standby.restart().await;
    standby.step(Step::Force).await.unwrap();
    put(&mut client(standby.url(0)).await, "k", "v").await;
    standby.stop().await;
}
