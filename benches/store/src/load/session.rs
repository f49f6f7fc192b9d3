//! Unmeasured requests: single calls, and clients with a fixed amount of work.
//!
//! Each call opens its own connection, so that it does not delay measured requests.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use kijabi_common::clock;
use kijabi_store_client::StoreFlags;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::args::Common;
use super::budget::Budget;
use super::dial::Dialer;
use super::driver::WorkerPool;
use super::wire::{Event, Messages, Method, WireError};
use super::worker::{Counters, Phase, Role, Schedule};
use super::workload::Client;

/// How long a single call may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);
/// Connections of clients with a fixed amount to do.
const CONNECTIONS: usize = 8;

/// A client for unmeasured requests. Cheap to clone.
#[derive(Clone)]
pub(super) struct Session {
    pub(super) dialer: Dialer,
    pub(super) budget: Arc<Budget>,
    threads: usize,
    seed: u64,
    call_timeout: Duration,
}

impl Session {
    pub(super) fn new(common: &Common, store: &StoreFlags) -> anyhow::Result<Self> {
        let (dialer, call_timeout) =
            (Dialer::new(common, store)?, store.command_timeout.unwrap_or(CALL_TIMEOUT));
        let budget = Arc::new(Budget::unlimited());
        Ok(Self { dialer, budget, threads: common.threads(), seed: common.seed, call_timeout })
    }

    /// The same as the user of `store`, if it names one. All connections share the token.
    pub(super) async fn logged_in(common: &Common, store: &StoreFlags) -> anyhow::Result<Self> {
        let mut session = Self::new(common, store)?;
        if store.has_login()? {
            let first = &common.endpoints[0];
            let client = kijabi_store_client::Client::new(store.clone());
            let member = client.connect(first).await.context("logging in")?;
            let token = member.token().await;
            session.dialer.token = token.as_ref().map(|it| it.to_str()).transpose()?.map(Arc::from);
        }
        Ok(session)
    }

    /// One call on the endpoint of this number; the last message of its response.
    pub(super) async fn call<A: prost::Message + Default>(
        &self,
        endpoint: usize,
        method: Method,
        request: &impl prost::Message,
    ) -> anyhow::Result<A> {
        let mut last = Vec::new();
        let calling = self.stream(endpoint, method, request, |message| last = message.to_vec());
        let called =
            tokio::time::timeout(self.call_timeout, calling).await.context("no answer in time");
        called.and_then(|called| called).with_context(|| method.path())?;
        A::decode(&last[..]).context("an answer that cannot be read")
    }

    /// One call, with a callback for each response message.
    pub(super) async fn stream(
        &self,
        endpoint: usize,
        method: Method,
        request: &impl prost::Message,
        mut each: impl FnMut(&[u8]) + Send,
    ) -> anyhow::Result<()> {
        let endpoint = self.dialer.endpoint(endpoint).clone();
        let mut socket = self.dialer.connect(&endpoint).await?;
        let mut connection = self.dialer.connection(&endpoint);
        let mut message = Vec::new();
        Messages::new(&mut message).push(request);
        connection.open(0, method.path(), &message, true);
        let mut ended: Option<Result<(), WireError>> = None;
        let mut buffer = vec![0; 64 << 10];
        loop {
            socket.write_all(connection.pending()).await?;
            connection.wrote(connection.pending().len());
            if let Some(result) = ended {
                return Ok(result?);
            }
            let read = socket.read(&mut buffer).await?;
            anyhow::ensure!(read > 0, "the server closed the connection");
            let mut sink = |_: usize, event: Event<'_>| match event {
                Event::Message(message) => each(message),
                Event::Ended(result) => ended = Some(result),
            };
            connection.receive(&buffer[..read], &mut sink)?;
        }
    }

    /// Runs clients until none has anything more to do.
    pub(super) async fn finish(&self, clients: Vec<Box<dyn Client>>) -> anyhow::Result<()> {
        let counters = Arc::new(Counters::new(self.budget.clone()));
        let clients = clients.into_iter().map(|client| (Role::Measured, client)).collect();
        let pool =
            WorkerPool::start(self, clients, CONNECTIONS, self.threads, self.seed, &counters);
        let failure = || {
            let first = counters.first_error.lock().clone();
            first.map_or_else(|| self.budget.check(), |first| Err(anyhow!(first)))
        };
        let now = clock::now();
        let schedule = Schedule { started: now, measure_from: now, until: None, interval: None };
        pool.enter(Phase::Running(schedule));
        let workers = pool.workers();
        let finished = || counters.drained.load(Ordering::Relaxed) == workers;
        while !finished() && failure().is_ok() {
            // The notification may come between the check and the wait.
            let _ =
                tokio::time::timeout(Duration::from_millis(100), counters.changed.notified()).await;
        }
        pool.end().await;
        failure()
    }
}
