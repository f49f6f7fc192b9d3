//! Demanding clients: many leases, bursts of requests and large ranges.

use bytes::Bytes;
use etcd_client::{
    CompactionOptions, DeleteOptions, GetOptions, LeaseGrantOptions, SortOrder, SortTarget, Txn,
    TxnOp, TxnOpResponse,
};
use futures::TryStreamExt as _;
use kijabi_common::tasks;
use kijabi_harness::embedded::Cluster;
use kijabi_harness::poll::TIMEOUT;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::kv_client::KvClient;
use kijabi_proto::etcdserverpb::lease_client::LeaseClient;
use tokio::net::TcpStream;

#[tokio::test(flavor = "multi_thread")]
async fn renewals_of_one_stream_share_entries_and_are_answered_in_order() {
    let cluster = Cluster::start(3).await;
    let mut client = cluster.client(cluster.leader().await).await;
    for id in 1..10 {
        client.lease_grant(600 + id, Some(LeaseGrantOptions::new().with_id(id))).await.unwrap();
    }
    let ids = (0..5_000).map(|number| 1 + number * 7 % 10);
    let expected: Vec<_> = ids.clone().map(|id| (id, if id < 10 { 600 + id } else { 0 })).collect();
    for member in 0..3 {
        let before = client.status().await.unwrap().raft_index();
        let url = cluster.member(member).client_urls().remove(0);
        let requests =
            futures::stream::iter(ids.clone().map(|id| pb::LeaseKeepAliveRequest { id }));
        let mut leases = LeaseClient::connect(url).await.unwrap();
        let responses = leases.lease_keep_alive(requests).await.unwrap().into_inner();
        let responses: Vec<_> = responses.map_ok(|it| (it.id, it.ttl)).try_collect().await.unwrap();
        assert!(responses == expected, "member {member}");
        let entries = client.status().await.unwrap().raft_index() - before;
        assert!(entries < 1_000, "{entries} entries through member {member}");
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_fills_its_window_with_tiny_requests_keeps_its_connection() {
    let cluster = Cluster::start(1).await;
    let socket = TcpStream::connect(cluster.member(0).client_addrs()[0]).await.unwrap();
    let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
    let connection = tasks::spawn("test client", connection);
    let head = http::Request::post("http://member/etcdserverpb.Lease/LeaseKeepAlive");
    let head = head.header("content-type", "application/grpc").body(()).unwrap();
    let (response, mut requests) = client.send_request(head, false).unwrap();
    // One frame for each request, and more than fit in the window.
    const REQUESTS: usize = 110_000;
    for number in 1..=REQUESTS {
        requests.send_data(Bytes::from_static(&[0; 5]), number == REQUESTS).unwrap();
    }
    let (mut body, mut responses) = (response.await.unwrap().into_body(), Vec::new());
    while let Some(data) = tokio::time::timeout(TIMEOUT, body.data()).await.unwrap() {
        let data = data.unwrap();
        body.flow_control().release_capacity(data.len()).unwrap();
        responses.extend_from_slice(&data);
    }
    assert_eq!(body.trailers().await.unwrap().unwrap()["grpc-status"], "0");
    assert_eq!(responses.len(), REQUESTS * (5 + usize::from(responses[4])));
    connection.abort();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_list_outlives_a_compaction() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0).await;
    for number in 0..40 {
        client.put(format!("k{number}"), vec![7; 200_000], None).await.unwrap();
    }
    let kv = KvClient::connect(cluster.member(0).client_urls().remove(0)).await.unwrap();
    let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let paused = kv.clone().range_stream(all).await.unwrap().into_inner();
    let deleted = client.delete("k", Some(DeleteOptions::new().with_prefix())).await.unwrap();
    let physical = Some(CompactionOptions::new().with_physical());
    client.compact(deleted.header().unwrap().revision(), physical).await.unwrap();
    let keys = paused.map_ok(|chunk| chunk.range_response.unwrap().kvs).try_concat();
    assert_eq!(keys.await.unwrap().len(), 40);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_election_sees_a_leader_with_a_large_value() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0).await;
    let lease = client.lease_grant(600, None).await.unwrap().id();
    client.campaign("office", vec![7; 1_200_000], lease).await.unwrap();
    assert_eq!(client.leader("office").await.unwrap().kv().unwrap().lease(), lease);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn write_responses_may_exceed_the_command_limit() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0).await.kv_client().max_decoding_message_size(usize::MAX);
    for number in (0..50).rev() {
        client.put(format!("k{number}"), vec![7; 1_400_000], None).await.unwrap();
    }
    let oldest = GetOptions::new()
        .with_prefix()
        .with_limit(1)
        .with_sort(SortTarget::Create, SortOrder::Ascend);
    let txn = Txn::new().and_then([TxnOp::put("k", "", None), TxnOp::get("k", Some(oldest))]);
    let response = client.txn(txn.or_else([TxnOp::put("k", "", None)])).await.unwrap();
    let TxnOpResponse::Get(oldest) = &response.op_responses()[1] else { panic!("not a range") };
    assert_eq!((oldest.kvs()[0].key(), oldest.count(), oldest.more()), (&b"k49"[..], 51, true));
    let all = DeleteOptions::new().with_prefix().with_prev_key();
    let deleted = client.delete("k", Some(all)).await.unwrap();
    let bytes: usize = deleted.prev_kvs().iter().map(|kv| kv.value().len()).sum();
    assert_eq!(
        (deleted.header().unwrap().revision(), deleted.deleted(), bytes),
        (53, 51, 70_000_000)
    );
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_snapshots_are_queued() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client(0).await;
    let saving = (0..12).map(async |_| {
        let (mut blobs, mut last) = (client.clone().snapshot().await.unwrap(), 0);
        while let Some(response) = blobs.message().await.unwrap() {
            last = response.blob().len();
        }
        assert_eq!(last, 32, "the checksum");
    });
    futures::future::join_all(saving).await;
    cluster.shutdown().await;
}
