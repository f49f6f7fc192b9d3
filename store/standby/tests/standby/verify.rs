//! A standby stops, and keeps its data, when the source's history is not its own.

use std::path::Path;
use std::process::Command;

use etcd_client::CompactionOptions;
use kijabi_harness::member::{Member, other_etcd};
use kijabi_harness::process::succeed;
use kijabi_harness::relay::Relay;
use kijabi_proto::mvccpb::KeyValue;
use kijabi_proto::standby::promote_request::Step;
use kijabi_server::backup::{Import, NewMember};
use kijabi_snapshot::HashCheck;
use kijabi_standby::State;
use prost::Message as _;

use crate::follow::standby_as_root;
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
    assert_eq!(
        (&*reason, revision),
        ("the source was restored: its watch went from revision 2 to 4", 2)
    );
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
    assert!(reason.ends_with("its revision is 1, and was 3"), "{reason}");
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

async fn save(source: &str, directory: &Path) {
    let (mut blobs, mut snapshot) = (client(source).await.snapshot().await.unwrap(), Vec::new());
    while let Some(response) = blobs.message().await.unwrap() {
        snapshot.extend_from_slice(response.blob());
    }
    std::fs::write(directory.join("snapshot"), snapshot).unwrap();
}

/// Restores what was saved, with a raised revision.
fn restore(etcd: &mut Member) {
    restore_with(etcd, "--bump-revision=1000 --mark-compacted");
}

fn restore_with(etcd: &mut Member, flags: &str) {
    etcd.kill();
    std::fs::remove_dir_all(etcd.dir.path().join("data")).unwrap();
    let mut etcdutl = Command::new(other_etcd().unwrap().with_file_name("etcdutl"));
    etcdutl.args(["snapshot", "restore", "snapshot"]).args(&etcd.identity);
    succeed(etcdutl.args(flags.split_whitespace()).current_dir(&etcd.dir));
    etcd.restart();
}

async fn put_many(url: &str, count: usize) -> i64 {
    let mut writer = client(url).await;
    for _ in 1..count {
        put(&mut writer, "many", "v").await;
    }
    put(&mut writer, "many", "v").await
}

/// Its revisions look like those of a source that has compacted.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd 3.7"]
async fn an_etcd_that_was_restored_with_a_raised_revision_stops_it() {
    for (refill, expected) in [(1, "its Raft index is"), (60, "raised to revision 1002")] {
        let mut etcd = start_etcd();
        put(&mut client(&etcd.url).await, "saved", "v").await;
        save(&etcd.url, etcd.dir.path()).await;
        put_many(&etcd.url, 20).await;
        let mut standby = Cluster::standby(1, &etcd.url).await;
        let kept = dump(standby.url(0)).await;
        standby.stop().await;
        restore(&mut etcd);
        put_many(&etcd.url, refill).await;
        standby.start().await;
        let reason = standby.reaches(State::Stopped).await;
        assert!(reason.contains(expected), "{reason}");
        assert_eq!(dump(standby.url(0)).await, kept);
        standby.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd 3.7"]
async fn an_etcd_that_was_restored_twice_before_is_followed() {
    let mut etcd = start_etcd();
    for _ in 0..2 {
        put_many(&etcd.url, 2).await;
        save(&etcd.url, etcd.dir.path()).await;
        restore(&mut etcd);
    }
    let mut standby = Cluster::standby(1, &etcd.url).await;
    standby.stop().await;
    let revision = put_many(&etcd.url, 5).await;
    client(&etcd.url).await.compact(revision - 1, None).await.unwrap();
    standby.start().await;
    becomes_equal(standby.url(0), &etcd.url).await;
    standby.reaches(State::Following).await;
    standby.stop().await;
}

/// Without a compaction, its snapshot has an empty row.
#[tokio::test(flavor = "multi_thread")]
async fn a_restored_kijabi_is_followed_only_by_a_later_standby() {
    for mark_compacted in [true, false] {
        let mut source = Cluster::primary(1).await;
        put(&mut client(source.url(0)).await, "saved", "v").await;
        save(source.url(0), source.dir.path()).await;
        put_many(source.url(0), 2).await;
        let mut standby = Cluster::standby(1, source.url(0)).await;
        let kept = dump(standby.url(0)).await;
        tokio::join!(standby.stop(), source.stop());
        source.configs[0].data_dir = source.dir.path().join("restored");
        let config = &source.configs[0];
        let member = NewMember {
            name: config.name.clone(),
            initial_cluster: config.initial_cluster.clone(),
            initial_cluster_token: config.initial_cluster_token.clone(),
            initial_advertise_peer_urls: config.initial_advertise_peer_urls.join(","),
            data_dir: config.data_dir.clone(),
            wal_dir: None,
            bump_revision: 1000,
            mark_compacted,
        };
        let path = source.dir.path().join("snapshot");
        let import = Import { path, wal_dir: None, check: HashCheck::Required };
        member.make(&import.open().unwrap()).unwrap();
        source.start().await;
        let mut later = Cluster::standby(1, source.url(0)).await;
        put_many(source.url(0), 60).await;
        standby.start().await;
        let reason = standby.reaches(State::Stopped).await;
        assert!(reason.contains("the source was emptied or restored"), "{reason}");
        assert_eq!(dump(standby.url(0)).await, kept);
        tokio::join!(later.stop(), standby.stop(), source.stop());
    }
}

/// The source loses a change of `lost`, overtakes the copy, and compacts the revisions that differ.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd 3.7"]
async fn an_etcd_that_was_restored_without_a_trace_stops_it() {
    for (lost, expected) in [
        ("saved", "it lacks the change of \"saved\" after revision 2"),
        ("many", "its revision 3 is not the copy's"),
    ] {
        let mut etcd = start_etcd();
        let mut writer = client(&etcd.url).await;
        put(&mut writer, "saved", "old").await;
        if lost != "many" {
            put(&mut writer, "many", "v").await;
        }
        save(&etcd.url, etcd.dir.path()).await;
        put(&mut writer, "other", "v").await;
        let revision = put(&mut writer, lost, "new").await;
        writer.compact(revision, None).await.unwrap();
        let mut standby = Cluster::standby(1, &etcd.url).await;
        let kept = dump(standby.url(0)).await;
        standby.stop().await;
        restore_with(&mut etcd, "");
        let (revision, physical) = (put_many(&etcd.url, 60).await, CompactionOptions::new());
        client(&etcd.url).await.compact(revision, Some(physical.with_physical())).await.unwrap();
        standby.start().await;
        let reason = standby.reaches(State::Stopped).await;
        assert!(reason.ends_with(expected), "{reason}");
        assert_eq!(dump(standby.url(0)).await, kept);
        standby.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd 3.7"]
async fn the_users_of_a_restored_etcd_are_not_copied() {
    let mut etcd = start_etcd();
    save(&etcd.url, etcd.dir.path()).await;
    let mut writer = client(&etcd.url).await;
    put(&mut writer, "secret", "v").await;
    enable_auth(&mut writer).await;
    let mut standby = standby_as_root(&etcd.url).await;
    standby.stop().await;
    restore(&mut etcd);
    put_many(&etcd.url, 60).await;
    standby.start().await;
    let reason = standby.reaches(State::Stopped).await;
    assert!(reason.contains("raised to revision"), "{reason}");
    assert_eq!(dump(standby.url(0)).await, None, "it still needs a login");
    standby.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_was_forced_is_followed_only_by_a_later_one() {
    let mut source = Cluster::primary(1).await;
    let mut forced = Cluster::standby(1, source.url(0)).await;
    forced.stop().await;
    put(&mut client(source.url(0)).await, "unseen", "v").await;
    let mut other = Cluster::standby(1, source.url(0)).await;
    let kept = dump(other.url(0)).await;
    tokio::join!(other.stop(), source.stop());
    forced.start().await;
    forced.step(Step::Force).await.unwrap();
    put_many(forced.url(0), 60).await;
    other.options.standby.endpoints = vec![forced.url(0).to_owned()];
    other.start().await;
    let reason = other.reaches(State::Stopped).await;
    assert!(reason.contains("was promoted by force"), "{reason}");
    assert_eq!(dump(other.url(0)).await, kept);
    let mut later = Cluster::standby(1, forced.url(0)).await;
    tokio::join!(later.stop(), other.stop(), forced.stop());
}
