//! Runs a standby's tasks whenever this member leads, and answers the operator's calls.

use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use kijabi_server::Config;
use kijabi_server::standby::{Call, Follower, Replica};
use kijabi_store_client::Client;
use tokio::sync::mpsc;
use tonic::Status;

use crate::leader::Leader;
use crate::metrics::Metrics;
use crate::promote::Promoter;
use crate::{check, follow, lookout, notes};

/// Calls that are answered at once, so that a long step does not hold up the status.
const CALLS_MAX: usize = 16;

pub(crate) struct Standby(pub(crate) Client);

impl Follower for Standby {
    fn check<'a>(&'a self, config: &'a Config) -> BoxFuture<'a, Result<(), String>> {
        let checking = check::before_start(&self.0, config);
        checking.map(|result| result.map_err(|reason| format!("--standby-of: {reason}"))).boxed()
    }

    fn before_serving<'a>(&'a self, replica: &'a Replica) -> BoxFuture<'a, ()> {
        lookout::before_serving(replica, &self.0).boxed()
    }

    fn run(
        self: Arc<Self>,
        replica: Replica,
        calls: mpsc::Receiver<Call>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::join!(take_turns(&replica, &self.0, calls), lookout::run(&replica, &self.0));
        })
    }
}

/// Leads whenever this member is elected. Never returns.
async fn take_turns(replica: &Replica, source: &Client, mut calls: mpsc::Receiver<Call>) {
    let metrics = Metrics::new(replica.registry());
    loop {
        let term = tokio::select! {
            biased;
            term = replica.leads() => term,
            // Dropping a call tells its client that the leader has changed.
            Some(_) = calls.recv() => continue,
            never = metrics.update(replica, None) => never,
        };
        let leader = Leader::new(replica.clone(), source.clone(), term);
        tokio::select! {
            () = replica.deposed(term) => {}
            () = lead(&leader, &mut calls) => {}
            never = metrics.update(replica, Some(&leader)) => never,
        }
    }
}

async fn lead(leader: &Leader, calls: &mut mpsc::Receiver<Call>) {
    let promoter = &Promoter::new(leader);
    let answering = async {
        let mut answers = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(call) = calls.recv(), if answers.len() < CALLS_MAX => {
                    answers.push(answer(leader, promoter, call));
                }
                Some(()) = answers.next() => {}
                else => return,
            }
        }
    };
    tokio::join!(answering, follow::run(leader), promoter.tend(), notes::tend(leader));
}

/// A step runs to its end even if its client has gone, but begins no promotion then.
async fn answer(leader: &Leader, promoter: &Promoter<'_>, call: Call) {
    let Call { request, authorize, reply } = call;
    let result = match request {
        Some(request) => promoter.step(request, authorize, || !reply.is_closed()).await,
        None => Ok(leader.progress()),
    };
    let _ = reply.send(result.map_err(|error| Status::failed_precondition(error.to_string())));
}
