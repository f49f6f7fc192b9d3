//! Batched transactions have the same results as individual ones, on our member and on etcd.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use http::HeaderValue;
use kijabi_harness::clients::enable_auth;
use kijabi_harness::member::{Kind, Member};
use kijabi_proto::command::{TxnAnswer, TxnsRequest, TxnsResponse};
use kijabi_proto::etcdserverpb::{self as pb, request_op};
use kijabi_proto::{TXNS_MAX, TXNS_PATH};
use kijabi_store_client::{Link, TlsFiles, Txns};
use prost::Message as _;
use tonic::{Code, Status};

const LIMIT: Duration = Duration::from_secs(60);

fn link(member: &Member) -> Link {
    Link::new(&member.url, &TlsFiles::default(), LIMIT, "test").unwrap()
}

/// Creates `key` unless it is there.
fn create(key: &str, lease: i64) -> pb::TxnRequest {
    let key = Bytes::from(key.to_owned());
    let is_new = pb::Compare {
        target: pb::compare::CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(pb::compare::TargetUnion::ModRevision(0)),
        ..Default::default()
    };
    let put = request_op::Request::RequestPut(pb::PutRequest { key, lease, ..Default::default() });
    let success = vec![pb::RequestOp { request: Some(put) }];
    pb::TxnRequest { compare: vec![is_new], success, failure: Vec::new() }
}

async fn together(link: &Link, requests: &[pb::TxnRequest]) -> Result<Vec<TxnAnswer>, Status> {
    let requests = requests.iter().map(|request| request.encode_to_vec().into()).collect();
    let (question, timeout) = (TxnsRequest { requests }, HeaderValue::from_static("60S"));
    let answer: TxnsResponse = link.unary(TXNS_PATH, &question, timeout, 1 << 20).await?;
    Ok(answer.answers)
}

#[tokio::test]
#[ignore = "needs etcd 3.4"]
async fn each_of_many_transactions_has_its_own_revision_or_its_own_error() {
    const COUNT: usize = 600;
    for kind in [Kind::Ours, Kind::Debians] {
        let member = Member::start(kind);
        let client = member.grpc().await;
        let txns = Txns::new(link(&member), LIMIT, 1 << 20);
        let lease = |n: usize| i64::from(n % 100 == 7);
        let requests: Vec<_> = (0..COUNT).map(|n| create(&format!("k{n}"), lease(n))).collect();
        let answers = join_all(requests.iter().map(|request| txns.send(request))).await;
        for (n, answer) in answers.into_iter().enumerate() {
            let range = pb::RangeRequest { key: format!("k{n}").into(), ..Default::default() };
            let stored = client.kv().range(range).await.unwrap().into_inner().kvs.pop();
            let told = answer
                .map(|answer| answer.header.unwrap().revision)
                .map_err(|status| (status.code(), status.message().to_owned()));
            let no_lease = (Code::NotFound, "etcdserver: requested lease not found".to_owned());
            assert_eq!(told, stored.map(|kv| kv.mod_revision).ok_or(no_lease), "k{n}");
            assert_eq!(told.is_err(), lease(n) != 0);
        }
    }
}

#[tokio::test]
async fn a_shared_call_is_bounded_and_needs_the_rights_of_each_transaction() {
    let member = Member::start(Kind::Ours);
    let (client, link) = (member.grpc().await, link(&member));
    let codes = |answers: Vec<TxnAnswer>| -> Vec<Code> {
        answers.iter().map(|answer| answer.code.into()).collect()
    };
    let answers = together(&link, &[create("a", 0), pb::TxnRequest::default()]).await;
    assert_eq!(codes(answers.unwrap()), [Code::Ok, Code::InvalidArgument]);
    let refused = together(&link, &vec![create("b", 0); TXNS_MAX + 1]).await;
    assert_eq!(refused.unwrap_err().code(), Code::InvalidArgument);

    enable_auth(&mut member.client().await).await;
    let alone = client.kv().txn(create("c", 0)).await.unwrap_err();
    let shared = together(&link, &[create("c", 0)]).await.unwrap().remove(0);
    assert_eq!((shared.code.into(), shared.message.as_str()), (alone.code(), alone.message()));
}
