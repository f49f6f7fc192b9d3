//! Tests that streamed responses equal buffered ones, and that their memory is bounded.

use std::time::Duration;

use bytes::{Buf as _, Bytes};
use http_body_util::BodyExt as _;
use kijabi_common::tasks;
use kijabi_machine::Settings;
use kijabi_machine::state::MemoryState;
use kijabi_proto::command::command::Request as Command;
use kijabi_proto::command::{Batch, Command as Entry};
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kijabi_proto::etcdserverpb::request_op::Request as Op;
use prost::Message as _;

use super::*;
use crate::base::framing::framed;

struct Fixture {
    state: Arc<MemoryState>,
    reader: RangeReader,
    index: u64,
}

impl Fixture {
    fn new() -> Self {
        let state = Arc::new(MemoryState::default());
        let machine = Machine::open(state.clone(), Settings::default()).unwrap();
        let machine = Arc::new(MachineLock::new(machine));
        let header =
            |revision| ResponseHeader { cluster_id: 1, member_id: 2, revision, raft_term: 3 };
        let reader = RangeReader::new(machine, Arc::new(header));
        Self { state, reader, index: 0 }
    }

    fn apply(&mut self, request: Command) -> kijabi_machine::Outcome {
        self.index += 1;
        let entry = Entry { request: Some(request), by_member: true, ..Default::default() };
        let batch = Batch { commands: vec![entry], ..Default::default() };
        let mut machine = self.reader.machine.write();
        let mut applied = machine.apply(0, self.index, 1, &batch).unwrap();
        self.state.write(&applied.state);
        applied.outcomes.remove(0).unwrap()
    }

    /// Puts `count` keys with values of about `bytes` bytes.
    fn fill(&mut self, count: usize, bytes: usize) {
        for number in 0..count {
            let value = vec![b'v'; bytes + number % 7].into();
            let key = format!("k{:04}", number * 37 % count).into();
            self.apply(Command::Put(pb::PutRequest { key, value, ..Default::default() }));
        }
    }

    /// The state machine's direct response, with its header filled in.
    fn expected(&self, request: &RangeRequest) -> RangeResponse {
        let response = self.reader.machine.read().range(request).unwrap().fetch(&*self.state);
        self.reader.finish(response.unwrap())
    }

    /// What a client gets on the wire.
    async fn unary(&self, request: &RangeRequest) -> RangeResponse {
        let response = self.reader.range(&Caller::Member, request).await.unwrap();
        let (_, message, extensions) = response.into_parts();
        let mut http = http::Response::new(Body::new(http_body_util::Full::new(framed(&message))));
        if let Some(streamed) = extensions.get::<BodyOverride>() {
            http.extensions_mut().insert(streamed.clone());
        }
        let body = apply_body_override(http).into_body().collect().await.unwrap();
        if extensions.get::<BodyOverride>().is_some() {
            assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
        }
        let bytes = body.to_bytes();
        assert_eq!(u32::from_be_bytes(bytes[1..5].try_into().unwrap()) as usize, bytes.len() - 5);
        RangeResponse::decode(&bytes[5..]).unwrap()
    }

    async fn stream(&self, request: &RangeRequest, chunk_bytes: usize) -> Body {
        let mut response = self.reader.stream(&Caller::Member, request, chunk_bytes).await.unwrap();
        take_body_override(response.extensions_mut()).unwrap()
    }

    /// The response to a range inside a transaction.
    async fn in_txn(&self, request: RangeRequest) -> RangeResponse {
        let response = self.reader.txn(&Caller::Member, &txn([Op::RequestRange(request)])).await;
        match collect_message(response.unwrap()).await.unwrap().responses.remove(0).response {
            Some(pb::response_op::Response::ResponseRange(range)) => self.reader.finish(range),
            other => panic!("{other:?}"),
        }
    }

    /// The merged chunks, and how many there were.
    async fn streamed(&self, request: RangeRequest) -> (RangeResponse, usize) {
        let body = self.stream(&request, 2000).await;
        let body = body.collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
        let (mut bytes, mut merged, mut count) = (body.to_bytes(), RangeResponse::default(), 0);
        while !bytes.is_empty() {
            let length = bytes.get_uint(5) as usize;
            let chunk = pb::RangeStreamResponse::decode(bytes.split_to(length)).unwrap();
            // Clients merge the chunks of a response.
            merged.merge(&chunk.range_response.unwrap().encode_to_vec()[..]).unwrap();
            count += 1;
        }
        (merged, count)
    }
}

fn requests() -> Vec<RangeRequest> {
    let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let sorted = |target: SortTarget, order: SortOrder| RangeRequest {
        sort_target: target.into(),
        sort_order: order.into(),
        ..all.clone()
    };
    vec![
        all.clone(),
        RangeRequest { limit: 1, ..all.clone() },
        RangeRequest { limit: 700, ..all.clone() },
        RangeRequest { limit: 1000, ..all.clone() },
        RangeRequest { limit: 5000, ..all.clone() },
        RangeRequest { revision: 600, ..all.clone() },
        RangeRequest { keys_only: true, ..all.clone() },
        RangeRequest { count_only: true, ..all.clone() },
        RangeRequest { range_end: Bytes::new(), ..all.clone() },
        RangeRequest { min_mod_revision: 100, limit: 300, ..all.clone() },
        RangeRequest { max_create_revision: 400, limit: 399, ..all.clone() },
        RangeRequest { max_create_revision: 400, limit: 100, ..all.clone() },
        sorted(SortTarget::Key, SortOrder::Descend),
        RangeRequest { limit: 30, ..sorted(SortTarget::Key, SortOrder::Descend) },
        sorted(SortTarget::Mod, SortOrder::Descend),
        RangeRequest {
            limit: 30,
            keys_only: true,
            ..sorted(SortTarget::Create, SortOrder::Ascend)
        },
        RangeRequest { limit: 30, ..sorted(SortTarget::Key, SortOrder::Ascend) },
        RangeRequest {
            keys_only: true,
            min_create_revision: 5,
            ..sorted(SortTarget::Version, SortOrder::Descend)
        },
        RangeRequest { limit: 30, ..sorted(SortTarget::Mod, SortOrder::None) },
        sorted(SortTarget::Value, SortOrder::Descend),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn streamed_responses_equal_buffered_ones() {
    let mut fixture = Fixture::new();
    fixture.fill(1000, 1500);
    for request in requests() {
        let expected = fixture.expected(&request);
        assert_eq!(fixture.unary(&request).await, expected, "{request:?}");
        let decoded = fixture.in_txn(request.clone()).await;
        assert_eq!(decoded, expected, "{request:?}");
        let (streamed, chunks) = fixture.streamed(request.clone()).await;
        assert_eq!(streamed, expected, "{request:?}");
        assert!(chunks > 1 || expected.kvs.len() <= first_chunk_keys(), "{chunks} of {request:?}");
    }
    // Large responses are not buffered.
    for request in requests() {
        let plan = fixture.reader.machine.read().range(&request).unwrap();
        let large = plan.bytes() > RANGE_WHOLE_BYTES_MAX;
        let response = fixture.reader.range(&Caller::Member, &request).await.unwrap();
        let is_buffered = response.extensions().get::<MemoryGuard>().is_some();
        assert!(!large || !is_buffered, "{request:?}");
    }
}

/// Large records are read in short blocks, two at once, which end anywhere in a message.
#[tokio::test(flavor = "multi_thread")]
async fn blocks_that_are_read_together_arrive_in_order_and_return_their_memory() {
    let mut fixture = Fixture::new();
    fixture.fill(1000, 4_200);
    let free = fixture.reader.budget.readahead.free_bytes();
    for limit in [0, 270, 400, 520] {
        let request = RangeRequest { limit, ..requests()[0].clone() };
        let expected = fixture.expected(&request);
        assert!(fixture.unary(&request).await == expected, "{limit}");
        assert!(fixture.streamed(request).await.0 == expected, "{limit}");
    }
    assert_eq!(fixture.reader.budget.readahead.free_bytes(), free);
}

/// A stalled client has two blocks that are being sent, and two that were read meanwhile.
#[tokio::test(start_paused = true)]
async fn a_stalled_client_holds_four_short_blocks() {
    let mut fixture = Fixture::new();
    fixture.fill(1000, 4_200);
    let free = fixture.reader.budget.readahead.free_bytes();
    let mut body = fixture.stream(&requests()[0], 1 << 20).await;
    body.frame().await.unwrap().unwrap();
    // The paused clock advances only when all tasks and threads wait.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let held = free - fixture.reader.budget.readahead.free_bytes();
    assert!((3 << 19..=4 << 19).contains(&held), "{held}");
}

/// A transaction that reads the store many times over is refused.
#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_reads_too_much_is_refused() {
    let mut fixture = Fixture::new();
    fixture.fill(1000, 1500);
    let range = |request: RangeRequest| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestRange(request)),
    };
    let txn = |ops: Vec<pb::RequestOp>| pb::TxnRequest { success: ops, ..Default::default() };
    let all = requests()[0].clone();
    let response = fixture.reader.txn(&Caller::Member, &txn(vec![range(all.clone()); 2])).await;
    assert_eq!(response.unwrap().get_ref().responses.len(), 2);
    let rejected = fixture.reader.txn(&Caller::Member, &txn(vec![range(all.clone()); 100])).await;
    let rejected = rejected.err();
    assert!(matches!(rejected, Some(Error::Machine(MachineError::AnswerTooLarge))), "{rejected:?}");
    let counts = RangeRequest { count_only: true, ..all };
    let response = fixture.reader.txn(&Caller::Member, &txn(vec![range(counts); 100])).await;
    assert_eq!(response.unwrap().get_ref().responses.len(), 100);
}

fn first_chunk_keys() -> usize {
    10
}

/// A streamed response reads from a snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn large_response_is_isolated_from_later_writes() {
    let mut fixture = Fixture::new();
    fixture.fill(1000, 1500);
    let request = requests()[0].clone();
    let expected = fixture.expected(&request);
    let response = fixture.reader.range(&Caller::Member, &request).await.unwrap();
    let streamed = response.extensions().get::<BodyOverride>().unwrap().clone();
    // Nothing has been read yet, and writes are not blocked.
    fixture.fill(1000, 10);
    let mut http = http::Response::new(Body::empty());
    http.extensions_mut().insert(streamed);
    let bytes = apply_body_override(http).into_body().collect().await.unwrap().to_bytes();
    let actual = RangeResponse::decode(&bytes[5..]).unwrap();
    assert_eq!(actual, expected);
}

/// Each of a thousand concurrent reads succeeds or is rejected, and only a few run at once.
#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_large_reads_at_once_are_bounded() {
    let mut fixture = Fixture::new();
    fixture.fill(1000, 1500);
    let (plain, sorted) = (requests()[0].clone(), requests().pop().unwrap());
    let mut reads = Vec::new();
    for number in 0..1000 {
        let reader = fixture.reader.clone();
        let request = if number % 2 == 0 { plain.clone() } else { sorted.clone() };
        reads.push(tasks::spawn("read", async move {
            let response = reader.range(&Caller::Member, &request).await;
            let response = match response {
                Ok(response) => response,
                Err(error) => return matches!(error, Error::TooManyRequests),
            };
            match response.extensions().get::<BodyOverride>() {
                Some(streamed) => {
                    let mut http = http::Response::new(Body::empty());
                    http.extensions_mut().insert(streamed.clone());
                    apply_body_override(http).into_body().collect().await.is_ok()
                }
                None => response.get_ref().kvs.len() == 1000,
            }
        }));
    }
    for read in reads {
        assert!(read.await.unwrap(), "neither an answer nor etcd's refusal");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_precede_the_first_block() {
    let mut fixture = Fixture::new();
    fixture.fill(1000, 1500);
    let future = RangeRequest { revision: 10_000, ..requests()[0].clone() };
    let is_future = |error: Error| matches!(error, Error::Machine(MachineError::FutureRevision));
    assert!(is_future(fixture.reader.range(&Caller::Member, &future).await.unwrap_err()));
    assert!(is_future(fixture.reader.stream(&Caller::Member, &future, 9).await.err().unwrap()));
}

async fn status_of(body: Body) -> tonic::Code {
    let body = body.collect().await.unwrap();
    tonic::Status::from_header_map(body.trailers().unwrap()).unwrap().code()
}

#[tokio::test(start_paused = true)]
async fn stalled_clients_block_no_reads_and_lose_no_data() {
    let mut fixture = Fixture::new();
    fixture.fill(1000, 1500);
    let (request, mut paused) = (requests()[0].clone(), Vec::new());
    for _ in 0..30 {
        paused.push(fixture.stream(&request, 1 << 20).await);
    }
    let started = kijabi_common::clock::now();
    assert_eq!(fixture.unary(&request).await, fixture.expected(&request));
    assert_eq!(started.elapsed(), Duration::ZERO);
    tokio::time::sleep(Duration::from_secs(600)).await;
    for body in paused {
        let body = body.collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
        assert!(body.to_bytes().len() > 1000 * 1500);
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_client_fails_if_others_need_its_memory() {
    let mut fixture = Fixture::new();
    fixture.fill(1000, 1500);
    let paused = fixture.stream(&requests()[0], 2000).await;
    let all = fixture.reader.budget.size_class(1).0.acquire(u64::MAX);
    assert!(tokio::time::timeout(Duration::from_secs(60), all).await.unwrap().is_ok());
    assert_eq!(status_of(paused).await, tonic::Code::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn small_reads_do_not_wait_for_large_ones() {
    let mut fixture = Fixture::new();
    fixture.fill(1000, 1500);
    let budget = &fixture.reader.budget;
    let _reserved = [&budget.buffered, budget.size_class(u64::MAX).0]
        .map(|pool| pool.try_acquire(u64::MAX).unwrap());
    let few = RangeRequest { limit: 2, ..requests()[0].clone() };
    assert_eq!(fixture.in_txn(few.clone()).await.kvs.len(), 2);
    assert_eq!(fixture.unary(&RangeRequest { limit: 500, ..few }).await.kvs.len(), 500);
}

#[tokio::test]
async fn a_read_that_needs_more_than_it_reserved_waits_and_is_planned_again() {
    let mut fixture = Fixture::new();
    fixture.fill(3, 1 << 20);
    let (request, pool) = (requests()[0].clone(), fixture.reader.budget.size_class(u64::MAX).0);
    let reserved = pool.try_acquire(u64::MAX);
    let release = async {
        while !pool.has_waiters() {
            tokio::task::yield_now().await;
        }
        drop(reserved);
    };
    assert!(tokio::join!(fixture.unary(&request), release).0 == fixture.expected(&request));
}

fn txn(ops: impl IntoIterator<Item = Op>) -> pb::TxnRequest {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

#[tokio::test]
async fn deferred_reads_give_the_same_transaction_response() {
    let all = requests()[0].clone();
    let put = |key: &'static str| {
        Op::RequestPut(pb::PutRequest { key: key.into(), ..Default::default() })
    };
    let delete = |key: &'static str, end: &'static str| {
        Op::RequestDeleteRange(pb::DeleteRangeRequest {
            key: key.into(),
            range_end: end.into(),
            prev_kv: true,
        })
    };
    let ops = [
        put("k0001"),
        put("z"),
        delete("a", "k0003"),
        delete("x", "y"),
        Op::RequestRange(all.clone()),
        Op::RequestRange(RangeRequest { revision: 3, limit: 1, keys_only: true, ..all.clone() }),
        Op::RequestTxn(pb::TxnRequest {
            compare: vec![pb::Compare { key: "k0000".into(), ..Default::default() }],
            failure: txn([Op::RequestRange(all), put("k9")]).success,
            ..txn([put("k8")])
        }),
    ];
    let run = |request| {
        let mut fixture = Fixture::new();
        fixture.fill(6, 1);
        let kijabi_machine::Outcome::Txn(response) = fixture.apply(Command::Txn(request)) else {
            panic!("not a transaction")
        };
        (fixture, response)
    };
    for number in 0..ops.len().pow(3) {
        let mut request =
            txn([0, 1, 2].map(|digit| ops[number / ops.len().pow(digit) % ops.len()].clone()));
        let expected = run(request.clone()).1;
        let deferred = DeferredReads::extract(&mut request);
        let (mut fixture, response) = run(request);
        fixture.fill(7, 2);
        let actual =
            fixture.reader.read_authorized(deferred.read(response), pb::TxnResponse::default());
        assert_eq!(collect_message(actual.await.unwrap()).await.unwrap(), expected, "{number}");
    }
}

#[tokio::test(start_paused = true)]
async fn buffered_responses_do_not_queue_behind_slow_clients() {
    let mut fixture = Fixture::new();
    fixture.fill(3, 70_000);
    fixture.fill(1, 1_100_000);
    let _reserved = [1, u64::MAX]
        .map(|bytes| fixture.reader.budget.size_class(bytes).0.try_acquire(u64::MAX).unwrap());
    for key in ["k0000", "k0001"] {
        let request = RangeRequest { key: key.into(), ..Default::default() };
        let response = tokio::time::timeout(Duration::from_secs(1), fixture.unary(&request)).await;
        assert_eq!(response.unwrap().kvs.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn steady_client_is_not_aborted_for_waiters() {
    let mut fixture = Fixture::new();
    fixture.fill(200, 10_000);
    let mut body = fixture.stream(&requests()[0], 1 << 20).await;
    let reading = async {
        loop {
            match body.frame().await.unwrap().unwrap().into_data() {
                Ok(data) => tokio::time::sleep(Duration::from_millis(data.len() as u64 / 10)).await,
                Err(end) => return end.into_trailers().unwrap(),
            }
        }
    };
    let (end, _all) =
        tokio::join!(reading, fixture.reader.budget.size_class(1).0.acquire(u64::MAX));
    assert_eq!(end["grpc-status"], "0");
}

#[tokio::test(start_paused = true)]
async fn each_connection_gets_one_read_from_the_reserve() {
    let mut fixture = Fixture::new();
    fixture.fill(200, 10_000);
    let (_reserved, request) =
        (fixture.reader.budget.size_class(1).0.try_acquire(u64::MAX), &requests()[0]);
    let list = async |connection| {
        let reader = fixture.reader.for_request(Arc::clone(&fixture.reader.machine), connection);
        tokio::time::timeout(Duration::from_secs(9), reader.range(&Caller::Member, request)).await
    };
    let unread = list(1).await.unwrap().unwrap();
    assert!(list(1).await.is_err(), "its share is taken");
    assert_eq!(collect_message(list(2).await.unwrap().unwrap()).await.unwrap().kvs.len(), 200);
    let (second, first) = tokio::join!(list(1), collect_message(unread));
    assert!(collect_message(second.unwrap().unwrap()).await.unwrap() == first.unwrap());
}
