//! An async gRPC channel over [`Connection`], for the clients of one thread.
//!
//! As in clientv3, all calls of a channel share one connection. Unlike there, nothing is retried:
//! a lost connection fails the load.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use kijabi_proto::etcdserverpb as pb;
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Notify;

use crate::load::dial::{Dialer, Socket};
use crate::load::wire::{Connection, Event, Messages, Method, WireError};

const READ_BYTES: usize = 64 << 10;

/// A connection to one member. It is closed when the load's runtime ends.
#[derive(Clone)]
pub(super) struct Channel(Rc<Shared>);

struct Shared {
    state: RefCell<State>,
    has_output: Notify,
}

struct State {
    connection: Connection,
    inboxes: BTreeMap<usize, Inbox>,
    next_slot: usize,
    framed: Vec<u8>,
    failure: Option<WireError>,
}

#[derive(Default)]
struct Inbox {
    messages: VecDeque<Bytes>,
    status: Option<Result<(), WireError>>,
    reader: Option<Waker>,
}

/// An open call. Dropping it cancels it.
pub(super) struct Call {
    shared: Rc<Shared>,
    method: Method,
    slot: usize,
    stream: u32,
}

impl Channel {
    /// `bytes_per_second` limits reading, as a slow link does.
    pub(super) async fn connect(
        dialer: &Dialer,
        member: usize,
        bytes_per_second: Option<f64>,
    ) -> anyhow::Result<Self> {
        let endpoint = dialer.endpoint(member);
        let socket = dialer.connect(endpoint).await?;
        let state = RefCell::new(State {
            connection: dialer.connection(endpoint),
            inboxes: BTreeMap::new(),
            next_slot: 0,
            framed: Vec::new(),
            failure: None,
        });
        let shared = Rc::new(Shared { state, has_output: Notify::new() });
        tokio::task::spawn_local(shared.clone().drive(socket, bytes_per_second));
        Ok(Self(shared))
    }

    pub(super) fn open(&self, method: Method, first: &impl Message) -> Call {
        let state = &mut *self.0.state.borrow_mut();
        let slot = state.next_slot;
        state.next_slot += 1;
        Messages::new(&mut state.framed).push(first);
        let stream =
            state.connection.open(slot, method.path(), &state.framed, !method.stays_open());
        let status = state.failure.clone().map(Err);
        state.inboxes.insert(slot, Inbox { status, ..Inbox::default() });
        self.0.has_output.notify_one();
        Call { shared: self.0.clone(), method, slot, stream }
    }

    pub(super) async fn unary<R: Message + Default>(
        &self,
        method: Method,
        request: &impl Message,
    ) -> anyhow::Result<R> {
        let call = self.open(method, request);
        let response = call.receive().await?;
        anyhow::ensure!(call.next::<()>().await?.is_none(), "{method:?} has two responses");
        Ok(response)
    }

    pub(super) async fn range(
        &self,
        request: &pb::RangeRequest,
    ) -> anyhow::Result<pb::RangeResponse> {
        self.unary(Method::Range, request).await
    }

    /// Returns the put's revision.
    pub(super) async fn put(&self, request: &pb::PutRequest) -> anyhow::Result<i64> {
        let response: pb::PutResponse = self.unary(Method::Put, request).await?;
        Ok(response.header.context("no header")?.revision)
    }

    /// Returns when the member has removed the old revisions.
    pub(super) async fn compact(&self, revision: i64) -> anyhow::Result<()> {
        self.unary(Method::Compact, &pb::CompactionRequest { revision, physical: true }).await
    }

    /// The current revision, by a linearizable read.
    pub(super) async fn revision(&self) -> anyhow::Result<i64> {
        let request = pb::RangeRequest { key: "/".into(), ..Default::default() };
        Ok(self.range(&request).await?.header.context("no header")?.revision)
    }
}

impl Shared {
    async fn drive(self: Rc<Self>, socket: Box<dyn Socket>, bytes_per_second: Option<f64>) {
        let (mut reader, mut writer) = tokio::io::split(socket);
        let reading = async {
            let mut buffer = vec![0; READ_BYTES];
            loop {
                let read = reader.read(&mut buffer).await?;
                anyhow::ensure!(read > 0, "the server closed the connection");
                self.receive(&buffer[..read])?;
                if let Some(rate) = bytes_per_second {
                    tokio::time::sleep(Duration::from_secs_f64(read as f64 / rate)).await;
                }
            }
        };
        let writing = async {
            let mut output = Vec::new();
            loop {
                self.state.borrow_mut().connection.swap_pending(&mut output);
                writer.write_all(&output).await?;
                writer.flush().await?;
                self.has_output.notified().await;
            }
        };
        let ended: anyhow::Result<((), ())> = futures::future::try_join(reading, writing).await;
        let error = ended.err().map(|error| error.to_string()).unwrap_or_default();
        let State { connection, inboxes, failure, .. } = &mut *self.state.borrow_mut();
        connection.fail(&error, &mut |slot, event| deliver(inboxes, slot, event));
        *failure = Some(WireError::Disconnected(error));
    }

    fn receive(&self, bytes: &[u8]) -> Result<(), WireError> {
        let State { connection, inboxes, .. } = &mut *self.state.borrow_mut();
        connection.receive(bytes, &mut |slot, event| deliver(inboxes, slot, event))?;
        if !connection.pending().is_empty() {
            self.has_output.notify_one();
        }
        Ok(())
    }
}

fn deliver(inboxes: &mut BTreeMap<usize, Inbox>, slot: usize, event: Event<'_>) {
    let Some(inbox) = inboxes.get_mut(&slot) else { return };
    match event {
        Event::Message(bytes) => inbox.messages.push_back(Bytes::copy_from_slice(bytes)),
        Event::Ended(status) => inbox.status = Some(status),
    }
    if let Some(reader) = inbox.reader.take() {
        reader.wake();
    }
}

impl Call {
    /// Queues a request. If the call has ended, the next read says so.
    pub(super) fn send(&self, request: &impl Message) {
        let state = &mut *self.shared.state.borrow_mut();
        Messages::new(&mut state.framed).push(request);
        state.connection.send(self.stream, &state.framed, false);
        self.shared.has_output.notify_one();
    }

    /// The next response, or `None` after status OK. Cancel safe; for one reader at a time.
    pub(super) async fn next<R: Message + Default>(&self) -> anyhow::Result<Option<R>> {
        let next = std::future::poll_fn(|context| {
            let mut state = self.shared.state.borrow_mut();
            let inbox = state.inboxes.entry(self.slot).or_default();
            match (inbox.messages.pop_front(), &inbox.status) {
                (Some(message), _) => Poll::Ready(Ok(Some(message))),
                (None, Some(status)) => Poll::Ready(status.clone().map(|()| None)),
                (None, None) => {
                    inbox.reader = Some(context.waker().clone());
                    Poll::Pending
                }
            }
        });
        let message = next.await.map_err(|error| anyhow!("{:?}: {error}", self.method))?;
        Ok(message.map(R::decode).transpose()?)
    }

    /// The next response, which must come.
    pub(super) async fn receive<R: Message + Default>(&self) -> anyhow::Result<R> {
        self.next().await?.with_context(|| format!("{:?} ended early", self.method))
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let mut state = self.shared.state.borrow_mut();
        state.inboxes.remove(&self.slot);
        if state.connection.cancel(self.stream) {
            self.shared.has_output.notify_one();
        }
    }
}
