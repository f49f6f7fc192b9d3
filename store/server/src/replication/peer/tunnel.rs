//! Connections to a member inside one that it has made.
//!
//! A firewall or a name server may let only one of two members connect to the other. So each keeps
//! offers open at the others, which one takes when its own connections fail.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use kijabi_base::clock::{self, Instant};
use kijabi_proto::peer::Chunk;
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::sync::oneshot;
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::Streaming;

use super::connect::Stream;

/// One for each of the connections to a member.
pub(crate) const OFFERS: usize = 3;
const CHUNK_BYTES: usize = 64 << 10;

pub(crate) type Chunks = BoxStream<'static, Chunk>;

pub(crate) fn is_offer<B>(request: &http::Request<B>) -> bool {
    request.uri().path() == "/kijabi.peer.v1.Tunnel/Offer"
}

/// The sending half of a tunnel: where to write, and the chunks of what is written.
pub(super) fn sending() -> (DuplexStream, Chunks) {
    let (writer, reader) = tokio::io::duplex(CHUNK_BYTES);
    let chunk = |read: io::Result<_>| std::future::ready(read.ok().map(|data| Chunk { data }));
    (writer, ReaderStream::with_capacity(reader, CHUNK_BYTES).filter_map(chunk).boxed())
}

pub(super) fn join(received: Streaming<Chunk>, writer: DuplexStream) -> Box<dyn Stream> {
    let bytes = received.map_ok(|chunk| chunk.data).map_err(io::Error::other);
    Box::new(tokio::io::join(StreamReader::new(bytes), writer))
}

/// The other members' offers. Cloning shares.
#[derive(Clone, Default)]
pub(crate) struct Tunnels(Arc<Mutex<BTreeMap<u64, Member>>>);

#[derive(Default)]
struct Member {
    /// The oldest first.
    offers: VecDeque<Offer>,
    /// When the last connection was begun that turned out useless.
    failed: Option<Instant>,
    /// Each open tunnel holds a reference.
    open: Arc<()>,
}

struct Offer {
    since: Instant,
    received: Streaming<Chunk>,
    answer: oneshot::Sender<Chunks>,
}

impl Tunnels {
    /// Keeps an offer until it is taken, and returns what to send then. `None` if it was dropped.
    pub(crate) async fn keep(&self, member: u64, received: Streaming<Chunk>) -> Option<Chunks> {
        let (answer, taken) = oneshot::channel();
        {
            let mut all = self.0.lock();
            all.values_mut().for_each(|it| it.offers.retain(|offer| !offer.answer.is_closed()));
            let offers = &mut all.entry(member).or_default().offers;
            offers.push_back(Offer { since: clock::now(), received, answer });
            offers.drain(..offers.len().saturating_sub(OFFERS));
        }
        taken.await.ok()
    }

    /// A connection that was begun at `began` has not reached the member. A TLS error opens no tunnel.
    pub(super) fn failed(&self, member: u64, began: Instant, error: Option<io::ErrorKind>) {
        let is_tls = error == Some(io::ErrorKind::InvalidData);
        self.0.lock().entry(member).or_default().failed = (!is_tls).then_some(began);
    }

    /// Whether some connection to a member goes through a tunnel.
    pub(crate) fn is_open(&self, member: u64) -> bool {
        self.0.lock().get(&member).is_some_and(|it| Arc::strong_count(&it.open) > 1)
    }

    /// A tunnel to a member, if a connection to it has failed while its own was there. The member
    /// has `limit` to confirm. The tunnel is closed when `reachable` ends.
    pub(super) async fn open(
        &self,
        member: u64,
        limit: Duration,
        reachable: BoxFuture<'static, ()>,
    ) -> Option<Box<dyn Stream>> {
        let (Offer { mut received, answer, .. }, open) = self.take(member)?;
        let (is_first, all) = (Arc::strong_count(&open) == 2, Arc::downgrade(&self.0));
        let (writer, chunks) = sending();
        let needless = async move {
            reachable.await;
            drop(open);
            all.upgrade()?.lock().get_mut(&member)?.failed.take()
        };
        answer.send(chunks.take_until(needless).boxed()).ok()?;
        if !matches!(tokio::time::timeout(limit, received.message()).await, Ok(Ok(Some(_)))) {
            // The others came over the same connection.
            self.0.lock().get_mut(&member)?.offers.clear();
            return None;
        }
        if is_first {
            tracing::warn!(
                member_id = format!("{member:x}"),
                "cannot connect to a member that can connect to this one; using its connection. \
                 Check its peer URL, name resolution and firewalls"
            );
        }
        Some(join(received, writer))
    }

    fn take(&self, member: u64) -> Option<(Offer, Arc<()>)> {
        let mut all = self.0.lock();
        let Member { offers, failed, open } = all.get_mut(&member)?;
        offers.retain(|offer| !offer.answer.is_closed());
        if offers.front()?.since >= (*failed)? {
            return None;
        }
        Some((offers.pop_front()?, Arc::clone(open)))
    }
}
