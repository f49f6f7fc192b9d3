//! A standby stops, and keeps its data, when the source's history is not its own.

use std::process::Command;

use kijabi_proto::mvccpb::KeyValue;
use kijabi_proto::standby::promote_request::Step;
use kijabi_standby::State;
use prost::Message as _;

use crate::relay::Relay;
use crate::support::*;

/// Lets the relay alter the put of revision 3, and returns why the standby has stopped.
async fn stops_at(alter: impl Fn(&mut KeyValue)) -> (String, i64) {
    let mut source = Cluster::primary(1).await;
    let (mut writer, relay) = (client(source.url(0)).await, Relay::start(source.url(0)).await);
    put(&mut writer, "first", "v").await;
    let mut standby = Cluster::standby(1, &relay.url).await;
    let (key, value) = ("altered".into(), "right".into());
    let right = KeyValue { key, value, create_revision: 3, mod_revision: 3, version: 1, lease: 0 };
    let mut wrong = right.clone();
    alter(&mut wrong);
    relay.replace(&right.encode_to_vec(), &wrong.encode_to_vec());
    put(&mut writer, "altered", "right").await;
    // A promotion compares hashes at once.
    assert!(standby.step(Step::Prepare).await.is_err());
    put(&mut writer, "unfenced", "v").await;
    let reason = standby.reaches(State::Stopped).await;
    standby.restart().await;
    assert_eq!(standby.reaches(State::Stopped).await, reason);
    let (revision, keys) = dump(standby.url(0)).await.unwrap();
    assert!(keys.iter().any(|it| it.0 == "first"));
    standby.stop().await;
    source.stop().await;
    (reason, revision)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_different_hash_stops_it() {
    let (reason, revision) = stops_at(|kv| kv.value = "wrong".into()).await;
    assert!(reason.starts_with("the hashes differ at revision 3") && revision == 3, "{reason}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gap_stops_it() {
    let (reason, revision) = stops_at(|kv| (kv.create_revision, kv.mod_revision) = (4, 4)).await;
    assert_eq!((&*reason, revision), ("the source's watch went from revision 2 to 4", 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_version_that_skips_one_stops_it() {
    let (reason, revision) = stops_at(|kv| kv.version = 2).await;
    assert!(reason.contains("\"altered\" at revision 3") && revision == 2, "{reason}");
}

/// The emptied source has the same cluster id, and `refill` is what it gets before the standby
/// sees it again.
async fn stops_at_an_emptied_source(refill: usize, compact: bool) -> String {
    let mut source = Cluster::primary(1).await;
    let (mut writer, relay) = (client(source.url(0)).await, Relay::start(source.url(0)).await);
    put(&mut writer, "old/1", "v").await;
    put(&mut writer, "old/2", "v").await;
    let mut standby = Cluster::standby(1, &relay.url).await;
    let kept = dump(standby.url(0)).await;
    relay.cut();
    source.stop().await;
    source.configs[0].data_dir = source.dir.path().join("emptied");
    source.start().await;
    let mut writer = client(source.url(0)).await;
    for number in 0..refill {
        let revision = put(&mut writer, &format!("new/{number}"), "v").await;
        if compact {
            writer.compact(revision, None).await.unwrap();
        }
    }
    relay.heal();
    let reason = standby.reaches(State::Stopped).await;
    assert_eq!(dump(standby.url(0)).await, kept);
    assert!(standby.step(Step::Prepare).await.unwrap_err().contains("only --force"));
    standby.step(Step::Force).await.unwrap();
    assert_eq!(dump(standby.url(0)).await, kept.map(|(_, keys)| (RAISED, keys)));
    standby.stop().await;
    source.stop().await;
    reason
}

#[tokio::test(flavor = "multi_thread")]
async fn an_emptied_source_stops_it() {
    let reason = stops_at_an_emptied_source(0, false).await;
    assert!(reason.ends_with("is at revision 1, and was at 3"), "{reason}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_emptied_source_that_has_overtaken_it_stops_it() {
    let reason = stops_at_an_emptied_source(20, false).await;
    assert!(reason.ends_with("its revision 3 is not the copy's"), "{reason}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_emptied_source_that_has_compacted_does_not_seed_it() {
    let reason = stops_at_an_emptied_source(20, true).await;
    assert!(reason.ends_with("its revision 2 is not the copy's"), "{reason}");
}

/// Its revisions look like those of a source that has compacted.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd 3.7"]
async fn an_etcd_that_was_restored_with_a_raised_revision_stops_it() {
    let mut etcd = Etcd::single().await;
    let mut writer = client(&etcd.url).await;
    put(&mut writer, "saved", "v").await;
    let (mut blobs, mut snapshot) = (writer.snapshot().await.unwrap(), Vec::new());
    while let Some(response) = blobs.message().await.unwrap() {
        snapshot.extend_from_slice(response.blob());
    }
    std::fs::write(etcd.dir.path().join("snapshot"), snapshot).unwrap();
    for _ in 0..20 {
        put(&mut writer, "later", "v").await;
    }
    let peer = writer.member_list().await.unwrap().members()[0].peer_urls()[0].clone();
    let mut standby = Cluster::standby(1, &etcd.url).await;
    let kept = dump(standby.url(0)).await;
    etcd.kill();
    std::fs::rename(etcd.dir.path().join("data"), etcd.dir.path().join("lost")).unwrap();
    let etcdutl =
        std::path::Path::new(&std::env::var("KIJABI_TEST_ETCD").unwrap()).with_file_name("etcdutl");
    let line = format!(
        "snapshot restore snapshot --data-dir=data --name=e0 --initial-cluster=e0={peer} \
         --initial-advertise-peer-urls={peer} --bump-revision=1000 --mark-compacted"
    );
    let restored =
        Command::new(etcdutl).args(line.split(' ')).current_dir(&etcd.dir).output().unwrap();
    assert!(restored.status.success(), "{restored:?}");
    etcd.start().await;
    let reason = standby.reaches(State::Stopped).await;
    assert!(reason.contains("is at Raft index"), "{reason}");
    assert_eq!(dump(standby.url(0)).await, kept);
    standby.stop().await;
}
