//! The copy is the source's, through restarts, cuts and compactions.

use etcd_client::{
    Client, CompactionOptions, DeleteOptions, GetOptions, Permission, PutOptions, Txn, TxnOp,
    WatchOptions,
};
use kijabi_harness::relay::Relay;
use kijabi_harness::web;
use kijabi_standby::State;

use crate::support::*;

async fn write_all_kinds(source: &mut Client, round: &str) -> i64 {
    let lease = source.lease_grant(300, None).await.unwrap().id();
    let revoked = source.lease_grant(300, None).await.unwrap().id();
    for (key, lease) in [("leased", lease), ("revoked/1", revoked), ("revoked/2", revoked)] {
        source
            .put(format!("{round}/{key}"), "v", Some(PutOptions::new().with_lease(lease)))
            .await
            .unwrap();
    }
    for key in ["a", "a", "b", "c/1", "c/2"] {
        put(source, key, round).await;
    }
    put(source, "large", &round.repeat(10_000)).await;
    let ops = [TxnOp::put("z", round, None), TxnOp::delete("b", None), TxnOp::put("d", "", None)];
    source.txn(Txn::new().and_then(ops)).await.unwrap();
    source.lease_revoke(revoked).await.unwrap();
    let deleted = source.delete("c/", Some(DeleteOptions::new().with_prefix())).await.unwrap();
    deleted.header().unwrap().revision()
}

async fn is_compacted(url: &str, revision: i64) -> Option<()> {
    let old = GetOptions::new().with_revision(revision).with_serializable();
    let error = client(url).await.get("a", Some(old)).await.err()?;
    error.to_string().contains("has been compacted").then_some(())
}

async fn same_hash(copy: &str, source: &str) {
    let hash = async |url| {
        let hashed = client(url).await.hash_kv(0).await.unwrap();
        (hashed.hash(), hashed.compact_version())
    };
    assert_eq!(hash(copy).await, hash(source).await);
}

async fn copies_and_only_reads(url: &str) {
    let mut source = client(url).await;
    let first = write_all_kinds(&mut source, "seeded").await;
    let mut standby = Cluster::standby(1, url).await;
    let mut copy = client(standby.url(0)).await;
    let mut watch =
        copy.watch("a", Some(WatchOptions::new().with_start_revision(first))).await.unwrap();
    let last = write_all_kinds(&mut source, "watched").await;
    becomes_equal(standby.url(0), url).await;
    assert!(watch.message().await.unwrap().unwrap().created());
    assert_eq!(watch.message().await.unwrap().unwrap().events()[0].kv().unwrap().version(), 3);
    drop(watch);
    // At a deletion, which versions of etcd treat differently.
    source.compact(last, Some(CompactionOptions::new().with_physical())).await.unwrap();
    eventually("the compaction is copied", async || is_compacted(standby.url(0), last - 1).await)
        .await;
    standby.restart().await;
    eventually("hashes agree at the compacted revision", async || {
        standby.leader().await.1.record?.verified.filter(|it| it.revision == last)
    })
    .await;
    assert_eq!(put(&mut source, "a", "last").await, last + 1, "the standby has written nothing");
    becomes_equal(standby.url(0), url).await;
    same_hash(standby.url(0), url).await;

    let mut copy = client(standby.url(0)).await;
    let refusals = [
        copy.put("a", "v", None).await.err(),
        copy.get("a", None).await.err(),
        copy.delete("a", None).await.err(),
        copy.txn(Txn::new()).await.err(),
        copy.compact(last + 1, None).await.err(),
        copy.lease_grant(5, None).await.err(),
        copy.lease_keep_alive(1).await.err(),
        copy.member_list().await.err(),
        copy.role_add("r").await.err(),
        copy.lock("l", None).await.err(),
    ];
    for (number, refusal) in refusals.into_iter().enumerate() {
        assert!(refusal.is_some_and(|it| it.to_string().contains(LEARNER)), "call {number}");
    }
    let (ours, theirs) = (copy.status().await.unwrap(), source.status().await.unwrap());
    assert!(ours.is_learner());
    assert_eq!(ours.header().unwrap().cluster_id(), theirs.header().unwrap().cluster_id());
    assert!(ours.raft_term() <= theirs.raft_term());
    for (path, code) in
        [("/health", 503), ("/readyz", 503), ("/livez", 200), ("/health?serializable=true", 200)]
    {
        let (status, body) = web::get(standby.url(0), path).await;
        assert_eq!(status, code, "{path}: {body}");
    }
    eventually("the metrics say so", async || {
        web::metric(standby.url(0), "kijabi_standby_following").await == 1
    })
    .await;
    standby.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_of_kijabi_has_its_data_and_only_reads() {
    let mut source = Cluster::primary(1).await;
    copies_and_only_reads(source.url(0)).await;
    source.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn a_standby_of_etcd_has_its_data_and_only_reads() {
    copies_and_only_reads(&start_etcd().url).await;
}

async fn survives_cuts_and_restarts(url: &str) {
    let (mut source, relay) = (client(url).await, Relay::start(url).await);
    let mut standby = Cluster::standby(3, &relay.url).await;
    write_all_kinds(&mut source, "first").await;
    let (leader, _) = standby.leader().await;
    standby.stop_member(leader).await;
    write_all_kinds(&mut source, "without the leader").await;
    let other = (leader + 1) % 3;
    becomes_equal(standby.url(other), url).await;

    let old = dump(url).await;
    relay.cut();
    standby.reaches(State::Interrupted).await;
    let last = write_all_kinds(&mut source, "cut").await;
    source.compact(last, None).await.unwrap();
    assert_eq!(dump(standby.url(other)).await, old);
    relay.heal();
    becomes_equal(standby.url(other), url).await;
    standby.reaches(State::Following).await;

    // The member that was down installs the snapshot from the log.
    standby.start().await;
    write_all_kinds(&mut source, "seeded again").await;
    standby.restart().await;
    write_all_kinds(&mut source, "restarted").await;
    for member in 0..3 {
        becomes_equal(standby.url(member), url).await;
        same_hash(standby.url(member), url).await;
    }
    standby.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_resume_and_seed_again_from_kijabi() {
    let mut source = Cluster::primary(1).await;
    survives_cuts_and_restarts(source.url(0)).await;
    source.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn three_members_resume_and_seed_again_from_etcd() {
    survives_cuts_and_restarts(&start_etcd().url).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_expires_only_at_the_source() {
    let mut source = Cluster::primary(1).await;
    let (mut writer, relay) = (client(source.url(0)).await, Relay::start(source.url(0)).await);
    let mut standby = Cluster::standby(1, &relay.url).await;
    let short = writer.lease_grant(4, None).await.unwrap().id();
    writer.put("short", "v", Some(PutOptions::new().with_lease(short))).await.unwrap();
    let (mut keeper, _renewals) = writer.lease_keep_alive(short).await.unwrap();
    eventually("the lease and its TTL are copied", async || {
        keeper.keep_alive().await.unwrap();
        let status = standby.leader().await.1;
        (status.revision == 2 && status.progress?.unknown_leases == 0).then_some(())
    })
    .await;
    relay.cut();
    // The end of a longer lease at the source shows that the short one's time has long passed.
    let long = writer.lease_grant(7, None).await.unwrap().id();
    writer.put("long", "v", Some(PutOptions::new().with_lease(long))).await.unwrap();
    eventually("both expire", async || dump(source.url(0)).await.filter(|it| it.1.is_empty()))
        .await;
    assert_eq!(dump(standby.url(0)).await.unwrap().1.len(), 1);
    relay.heal();
    becomes_equal(standby.url(0), source.url(0)).await;
    standby.stop().await;
    source.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revision_of_many_entries_appears_at_once() {
    const KEYS: i64 = 2_000;
    let mut source = Cluster::primary(1).await;
    let mut writer = client(source.url(0)).await;
    for first in (0..KEYS).step_by(100) {
        let puts: Vec<_> =
            (first..first + 100).map(|key| TxnOp::put(format!("k{key:02000}"), "", None)).collect();
        writer.txn(Txn::new().and_then(puts)).await.unwrap();
    }
    let mut standby = Cluster::standby(1, source.url(0)).await;
    let mut copy = client(standby.url(0)).await;
    let entries = copy.status().await.unwrap().raft_applied_index();
    writer.delete("k", Some(DeleteOptions::new().with_prefix())).await.unwrap();
    let count = GetOptions::new().with_prefix().with_count_only().with_serializable();
    let left = eventually("keys are deleted", async || {
        Some(copy.get("k", Some(count.clone())).await.unwrap().count()).filter(|left| *left < KEYS)
    });
    assert_eq!(left.await, 0);
    assert!(copy.status().await.unwrap().raft_applied_index() >= entries + 4);
    same_hash(standby.url(0), source.url(0)).await;
    standby.stop().await;
    source.stop().await;
}

async fn copies_users(url: &str) {
    enable_auth(&mut client(url).await).await;
    let mut source = log_in(url, "root", PASSWORD).await.unwrap();
    source.user_add("gone", "old", None).await.unwrap();
    put(&mut source, "open", "v").await;
    let mut standby = standby_as_root(url).await;
    assert!(dump(standby.url(0)).await.is_none(), "a read needs a login");
    assert!(log_in(standby.url(0), "gone", "old").await.is_some());

    source.user_delete("gone").await.unwrap();
    source.role_add("reader").await.unwrap();
    source.role_grant_permission("reader", Permission::read("open")).await.unwrap();
    source.user_add("new", "fresh", None).await.unwrap();
    source.user_grant_role("new", "reader").await.unwrap();
    let local = Some(GetOptions::new().with_serializable());
    let mut reader = eventually("the new user may read", async || {
        let mut reader = log_in(standby.url(0), "new", "fresh").await?;
        reader.get("open", local.clone()).await.ok().map(|_| reader)
    })
    .await;
    assert!(
        reader.get("other", local).await.unwrap_err().to_string().contains("permission denied")
    );
    standby.restart().await;
    assert!(log_in(standby.url(0), "new", "fresh").await.is_some());
    assert!(log_in(standby.url(0), "gone", "old").await.is_none());
    standby.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn users_of_kijabi_are_copied() {
    let mut source = Cluster::primary(1).await;
    copies_users(source.url(0)).await;
    source.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn users_of_etcd_are_copied() {
    copies_users(&start_etcd().url).await;
}

pub(crate) async fn standby_as_root(source: &str) -> Cluster {
    let mut standby = Cluster::prepare(1, &[source]);
    standby.options.standby.user = Some("root".into());
    standby.options.standby.password = Some(PASSWORD.into());
    standby.start().await;
    standby.reaches(State::Following).await;
    standby
}

/// A member that installs a snapshot of Raft replaces its state by the same function.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_seed_ends_the_logins_of_replaced_users_only() {
    let mut source = Cluster::primary(1).await;
    enable_auth(&mut client(source.url(0)).await).await;
    let mut root = log_in(source.url(0), "root", PASSWORD).await.unwrap();
    root.user_add("again", "old", None).await.unwrap();
    let relay = Relay::start(source.url(0)).await;
    let mut standby = standby_as_root(&relay.url).await;
    let mut kept = log_in(standby.url(0), "root", PASSWORD).await.unwrap();
    let mut replaced = log_in(standby.url(0), "again", "old").await.unwrap();
    relay.cut();
    root.user_delete("again").await.unwrap();
    root.user_add("again", "new", None).await.unwrap();
    root.user_grant_role("again", "root").await.unwrap();
    put(&mut root, "k", "1").await;
    let revision = put(&mut root, "k", "2").await;
    root.compact(revision, None).await.unwrap();
    relay.heal();
    let local = || Some(GetOptions::new().with_serializable());
    eventually("it is seeded", async || kept.get("k", local()).await.unwrap().take_kvs().pop())
        .await;
    let refusal = replaced.get("k", local()).await.unwrap_err().to_string();
    assert!(refusal.contains("invalid auth token"), "{refusal}");
    tokio::join!(standby.stop(), source.stop());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn a_watcher_misses_no_deletion_at_the_compacted_revision_of_a_new_seed() {
    let etcd = start_etcd();
    let (mut writer, relay) = (client(&etcd.url).await, Relay::start(&etcd.url).await);
    put(&mut writer, "a", "v").await;
    let mut standby = Cluster::standby(1, &relay.url).await;
    let all = Some(WatchOptions::new().with_all_keys());
    let mut watch = client(standby.url(0)).await.watch("", all).await.unwrap();
    assert!(watch.message().await.unwrap().unwrap().created());
    relay.cut();
    writer.delete("a", None).await.unwrap();
    writer.compact(3, Some(CompactionOptions::new().with_physical())).await.unwrap();
    put(&mut writer, "b", "v").await;
    relay.heal();
    let response = watch.message().await.unwrap().unwrap();
    let first = response.events().first().map(|it| it.kv().unwrap().mod_revision());
    let expected = if is_before_3_6(&etcd).await { (4, None) } else { (0, Some(3)) };
    assert_eq!((response.compact_revision(), first), expected);
    standby.stop().await;
}

async fn hides_what_follows_auth_enable(url: &str) {
    let mut standby = standby_as_root(url).await;
    enable_auth(&mut client(url).await).await;
    let revision = put(&mut log_in(url, "root", PASSWORD).await.unwrap(), "secret", "v").await;
    eventually("it is copied", async || {
        (standby.leader().await.1.revision == revision).then_some(())
    })
    .await;
    assert_eq!(dump(standby.url(0)).await, None);
    standby.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_kijabi_writes_after_auth_enable_needs_a_login() {
    let mut source = Cluster::primary(1).await;
    hides_what_follows_auth_enable(source.url(0)).await;
    source.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn what_etcd_writes_after_auth_enable_needs_a_login() {
    hides_what_follows_auth_enable(&start_etcd().url).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn it_leaves_no_watch_open_at_the_source() {
    let etcd = start_etcd();
    let (mut writer, mut standby) = (client(&etcd.url).await, Cluster::standby(1, &etcd.url).await);
    let has_streams = async |count: usize| {
        let line = format!("\netcd_debugging_mvcc_watch_stream_total {count}\n");
        eventually(&line, async || web::get(&*etcd.url, "/metrics").await.1.find(&line)).await
    };
    // A watch tells the compacted revision.
    let revision = put(&mut writer, "k", "v").await;
    writer.compact(revision, None).await.unwrap();
    let old = GetOptions::new().with_serializable().with_revision(revision - 1);
    let mut reader = client(standby.url(0)).await;
    eventually("it compacts", async || reader.get("k", Some(old.clone())).await.err()).await;
    has_streams(1).await;
    standby.stop().await;
    has_streams(0).await;
}
