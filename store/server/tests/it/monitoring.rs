//! The sizes, hashes and counters that scripts and dashboards read.

use etcd_client::{Client, CompactionOptions, DeleteOptions, Txn, TxnOp, WatchOptions};
use kijabi_harness::embedded::Cluster;
use kijabi_harness::poll::eventually;
use kijabi_harness::web::{self, metric};
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn counters_and_sizes_match_etcd() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0).await;
    let value_of = async |name: &str| metric(cluster.member(0), name).await;
    // JSON omits zero values, and scripts divide by these.
    let (_, status) = web::post_json(cluster.member(0), "/v3/maintenance/status", &json!({})).await;
    let bytes = |field: &str| status[field].as_str().map(|bytes| bytes.parse::<u64>().unwrap());
    assert!(bytes("dbSizeInUse") > Some(0), "{status}");
    assert!(bytes("dbSize") >= bytes("dbSizeInUse"), "{status}");
    for key in ["a", "b", "c"] {
        client.put(key, "v", None).await.unwrap();
    }
    // Scripts defragment when much of the size is not in use.
    eventually("the database is measured", async || {
        let size = value_of("etcd_mvcc_db_total_size_in_bytes").await;
        (1..100_000).contains(&size)
    })
    .await;
    assert_eq!(value_of("etcd_debugging_mvcc_events_total").await, 0, "nobody watches");
    let mut watch = client.watch("", Some(WatchOptions::new().with_all_keys())).await.unwrap();
    assert!(watch.message().await.unwrap().unwrap().created());
    client.put("a", "w", None).await.unwrap();
    client.delete("b", None).await.unwrap();
    let mut events = 0;
    while events < 2 {
        events += watch.message().await.unwrap().unwrap().events().len();
    }
    assert_eq!(value_of("etcd_debugging_mvcc_events_total").await, 2);
    // A deleted key does not count, although its history remains.
    assert_eq!(value_of("etcd_debugging_mvcc_keys_total").await, 2);
    cluster.shutdown().await;
}

async fn hash(client: &mut Client, revision: i64) -> (u32, i64) {
    let response = client.hash_kv(revision).await.unwrap();
    (response.hash(), response.compact_version())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revision_has_the_same_hash_before_and_after_it_is_compacted() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0).await;
    let mut hashed = Vec::new();
    for round in 0..3 {
        for number in 0..30 {
            client
                .put(format!("k{}", number % 7), format!("{round} {number}"), None)
                .await
                .unwrap();
        }
        // Some keys end with a tombstone.
        let both = [TxnOp::delete("k1", None), TxnOp::put("k2", "with it", None)];
        client.txn(Txn::new().and_then(both)).await.unwrap();
        let range = DeleteOptions::new().with_range("k5");
        let deleted = client.delete("k3", Some(range)).await.unwrap();
        let revision = deleted.header().unwrap().revision();
        let before = hash(&mut client, revision).await;
        // With and without waiting for the physical compaction.
        let options = (round == 1).then(|| CompactionOptions::new().with_physical());
        client.compact(revision, options).await.unwrap();
        assert_eq!(hash(&mut client, revision).await, before, "round {round}");
        client.defragment().await.unwrap();
        hashed.push((revision, before));
    }
    for (revision, before) in hashed {
        assert_eq!(hash(&mut client, revision).await, before);
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_traffic_is_counted_in_both_directions() {
    let cluster = Cluster::start(2).await;
    let traffic = async |number: usize| {
        let sent = metric(cluster.member(number), "etcd_network_peer_sent_bytes_total").await;
        let received =
            metric(cluster.member(number), "etcd_network_peer_received_bytes_total").await;
        (sent, received)
    };
    // Heartbeats flow even without writes.
    for number in 0..2 {
        let before = traffic(number).await;
        eventually("bytes go both ways", async || {
            let now = traffic(number).await;
            now.0 > before.0 && now.1 > before.1
        })
        .await;
    }
    cluster.shutdown().await;
}
