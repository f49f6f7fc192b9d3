//! Transactions that write, sent in one call if they are ready together and the member knows that call.
//!
//! None waits for a timer or for another call's answer. One that finds no other under way goes alone at
//! once, and so do all to etcd.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use http::HeaderValue;
use hyper::rt::Executor as _;
use hyper_util::rt::TokioExecutor;
use kijabi_proto::command::{TxnAnswer, TxnsRequest, TxnsResponse};
use kijabi_proto::etcdserverpb::{TxnRequest, TxnResponse};
use kijabi_proto::{TXN_PATH, TXNS_MAX, TXNS_PATH};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::oneshot;
use tonic::{Code, Status};

use crate::Link;

/// A larger transaction goes alone.
const SHARED_BYTES_MAX: usize = 32 << 10;
/// Of one call: less than a member takes, whatever its limit for a request is.
const CALL_BYTES_MAX: usize = 256 << 10;

/// The transactions of one link. Cloning shares them.
#[derive(Clone, Debug)]
pub struct Txns(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    link: Link,
    limit: Duration,
    timeout: HeaderValue,
    answer_bytes_max: usize,
    under_way: AtomicUsize,
    waiting: Mutex<Vec<Waiting>>,
    /// Whether the member knows the call, once it has been asked.
    is_known: Mutex<Option<bool>>,
}

#[derive(Debug)]
struct Waiting {
    request: Bytes,
    answer: oneshot::Sender<Answer>,
}

/// `None` if it was not sent, and is to go alone.
type Answer = Option<Result<Bytes, Status>>;

struct UnderWay<'a>(&'a AtomicUsize);

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Txns {
    /// A shared call is given up after `limit`. `answer_bytes_max` is for each transaction.
    pub fn new(link: Link, limit: Duration, answer_bytes_max: usize) -> Self {
        let (under_way, waiting, is_known) = Default::default();
        let timeout = crate::link::timeout_value(limit);
        Self(Arc::new(Shared {
            link,
            limit,
            timeout,
            answer_bytes_max,
            under_way,
            waiting,
            is_known,
        }))
    }

    /// Sends a transaction that writes, once.
    pub async fn send(&self, request: &TxnRequest) -> Result<TxnResponse, Status> {
        let shared = &self.0;
        let has_company = shared.under_way.fetch_add(1, Ordering::Relaxed) > 0;
        let _under_way = UnderWay(&shared.under_way);
        if has_company
            && *shared.is_known.lock() != Some(false)
            && request.encoded_len() <= SHARED_BYTES_MAX
        {
            let answer = self.enqueue(request.encode_to_vec().into()).await;
            let given_up = |_| Status::deadline_exceeded("context deadline exceeded");
            if let Some(answer) = answer.map_err(given_up)? {
                return TxnResponse::decode(answer?)
                    .map_err(|error| Status::internal(error.to_string()));
            }
        }
        shared.link.unary(TXN_PATH, request, shared.timeout.clone(), shared.answer_bytes_max).await
    }

    fn enqueue(&self, request: Bytes) -> oneshot::Receiver<Answer> {
        let (answer, answered) = oneshot::channel();
        let mut waiting = self.0.waiting.lock();
        waiting.push(Waiting { request, answer });
        if waiting.len() == 1 {
            let shared = self.0.clone();
            TokioExecutor::new().execute(async move {
                // Lets the tasks that are ready add theirs.
                tokio::task::yield_now().await;
                let waiting = std::mem::take(&mut *shared.waiting.lock());
                let calls = in_calls(waiting).into_iter().map(|call| shared.serve(call));
                let _ = tokio::time::timeout(shared.limit, join_all(calls)).await;
            });
        }
        answered
    }
}

impl Shared {
    async fn serve(&self, call: Vec<Waiting>) {
        let (requests, askers): (Vec<_>, Vec<_>) =
            call.into_iter().map(|one| (one.request, one.answer)).unzip();
        let mut answers = self.run(requests).await.map(Vec::into_iter);
        for asker in askers {
            let answer = match &mut answers {
                Ok(answers) => answers.next().map(outcome),
                Err(status) => Some(Err(status.clone())),
            };
            // Who has stopped waiting needs no answer.
            let _ = asker.send(answer);
        }
    }

    /// An answer for each request, or none if the member does not know the call.
    async fn run(&self, requests: Vec<Bytes>) -> Result<Vec<TxnAnswer>, Status> {
        if !self.is_known().await? {
            return Ok(Vec::new());
        }
        let count = requests.len();
        match self.call(requests).await {
            Ok(answers) if answers.len() == count => Ok(answers),
            Ok(_) => Err(Status::internal("the answers do not fit the transactions")),
            // The member has been replaced by an older one, or by etcd.
            Err(status) if status.code() == Code::Unimplemented => {
                *self.is_known.lock() = Some(false);
                Ok(Vec::new())
            }
            Err(status) => Err(status),
        }
    }

    /// Asked by an empty call: what a proxy in between answers to an unknown one cannot be foreseen.
    async fn is_known(&self) -> Result<bool, Status> {
        if let Some(is_known) = *self.is_known.lock() {
            return Ok(is_known);
        }
        let is_known = match self.call(Vec::new()).await {
            Err(status) if std::error::Error::source(&status).is_some() => return Err(status),
            Err(status) if status.code() == Code::Unavailable => return Err(status),
            answer => answer.is_ok(),
        };
        *self.is_known.lock() = Some(is_known);
        Ok(is_known)
    }

    async fn call(&self, requests: Vec<Bytes>) -> Result<Vec<TxnAnswer>, Status> {
        let bytes_max = self.answer_bytes_max.saturating_mul(requests.len().max(1));
        let question = TxnsRequest { requests };
        let answer = self.link.unary(TXNS_PATH, &question, self.timeout.clone(), bytes_max).await;
        answer.map(|TxnsResponse { answers }| answers)
    }
}

fn outcome(TxnAnswer { code, message, response }: TxnAnswer) -> Result<Bytes, Status> {
    match Code::from(code) {
        Code::Ok => Ok(response),
        code => Err(Status::new(code, message)),
    }
}

/// Those who still wait, in calls that a member takes.
fn in_calls(waiting: Vec<Waiting>) -> Vec<Vec<Waiting>> {
    let (mut calls, mut bytes) = (Vec::<Vec<Waiting>>::new(), 0);
    for one in waiting.into_iter().filter(|one| !one.answer.is_closed()) {
        bytes += one.request.len();
        match calls.last_mut() {
            Some(call) if call.len() < TXNS_MAX && bytes <= CALL_BYTES_MAX => call.push(one),
            _ => {
                bytes = one.request.len();
                calls.push(vec![one]);
            }
        }
    }
    calls
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_bounded_and_leave_out_who_has_stopped_waiting() {
        let sizes = |bytes: usize, count: usize, waits: usize| {
            let one = |_| {
                let (answer, answered) = oneshot::channel();
                (Waiting { request: vec![0; bytes].into(), answer }, answered)
            };
            let (waiting, mut answered): (Vec<_>, Vec<_>) = (0..count).map(one).unzip();
            answered.truncate(waits);
            in_calls(waiting).iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(sizes(10, TXNS_MAX + 1, usize::MAX), [TXNS_MAX, 1]);
        assert_eq!(sizes(SHARED_BYTES_MAX, 17, usize::MAX), [8, 8, 1]);
        assert_eq!(sizes(10, 5, 2), [2]);
    }
}
