//! Reverse tunnels: connections to a peer, carried inside a connection that the peer dialed.
//!
//! A firewall or DNS may allow dialing in only one direction. So each member keeps tunnel offers
//! open at its peers, which accept one when their own dials fail.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use kijabi_common::clock::{self, Instant};
use kijabi_proto::peer::Chunk;
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::sync::oneshot;
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::Streaming;

use super::connect::Stream;
use crate::base::ids::MemberId;

/// One for each of the connections to a member.
pub(crate) const OFFERS: usize = 3;
const CHUNK_BYTES: usize = 64 << 10;

pub(crate) type Chunks = BoxStream<'static, Chunk>;

pub(crate) fn is_offer<B>(request: &http::Request<B>) -> bool {
    request.uri().path() == "/kijabi.peer.v1.Tunnel/Offer"
}

/// The sending half of a tunnel: where to write, and the chunks of what is written.
pub(super) fn send_half() -> (DuplexStream, Chunks) {
    let (writer, reader) = tokio::io::duplex(CHUNK_BYTES);
    let chunk = |read: io::Result<_>| std::future::ready(read.ok().map(|data| Chunk { data }));
    (writer, ReaderStream::with_capacity(reader, CHUNK_BYTES).filter_map(chunk).boxed())
}

pub(super) fn join(received: Streaming<Chunk>, writer: DuplexStream) -> Box<dyn Stream> {
    let bytes = received.map_ok(|chunk| chunk.data).map_err(io::Error::other);
    Box::new(tokio::io::join(StreamReader::new(bytes), writer))
}

/// The other members' offers. Clones share state.
#[derive(Clone, Default)]
pub(crate) struct Tunnels(Arc<Mutex<BTreeMap<MemberId, PeerTunnels>>>);

#[derive(Default)]
struct PeerTunnels {
    /// The oldest first.
    offers: VecDeque<Offer>,
    /// When the last failed dial started.
    failed_dial: Option<Instant>,
    /// Each open tunnel holds a reference.
    open: Arc<()>,
}

struct Offer {
    since: Instant,
    received: Streaming<Chunk>,
    accept: oneshot::Sender<Chunks>,
}

impl Tunnels {
    /// Holds an offer until it is accepted, and returns the outgoing chunks. `None` if it was
    /// dropped.
    pub(crate) async fn register_offer(
        &self,
        member: MemberId,
        received: Streaming<Chunk>,
    ) -> Option<Chunks> {
        let (accept, accepted) = oneshot::channel();
        {
            let mut peers = self.0.lock();
            peers.values_mut().for_each(|it| it.offers.retain(|offer| !offer.accept.is_closed()));
            let offers = &mut peers.entry(member).or_default().offers;
            offers.push_back(Offer { since: clock::now(), received, accept });
            offers.drain(..offers.len().saturating_sub(OFFERS));
        }
        accepted.await.ok()
    }

    /// Records a failed dial begun at `started`. A TLS error does not enable tunnels.
    pub(super) fn dial_failed(
        &self,
        member: MemberId,
        started: Instant,
        error: Option<io::ErrorKind>,
    ) {
        let is_tls = error == Some(io::ErrorKind::InvalidData);
        self.0.lock().entry(member).or_default().failed_dial = (!is_tls).then_some(started);
    }

    /// Whether some connection to a member goes through a tunnel.
    pub(crate) fn is_open(&self, member: MemberId) -> bool {
        self.0.lock().get(&member).is_some_and(|it| Arc::strong_count(&it.open) > 1)
    }

    /// Opens a tunnel if a dial has failed since the peer made its offer. The peer must confirm
    /// within `timeout`. The tunnel closes when `reachable` resolves.
    pub(super) async fn open(
        &self,
        member: MemberId,
        timeout: Duration,
        reachable: BoxFuture<'static, ()>,
    ) -> Option<Box<dyn Stream>> {
        let (Offer { mut received, accept, .. }, open) = self.take_offer(member)?;
        let (is_first, peers) = (Arc::strong_count(&open) == 2, Arc::downgrade(&self.0));
        let (writer, chunks) = send_half();
        let obsolete = async move {
            reachable.await;
            drop(open);
            peers.upgrade()?.lock().get_mut(&member)?.failed_dial.take()
        };
        accept.send(chunks.take_until(obsolete).boxed()).ok()?;
        if !matches!(tokio::time::timeout(timeout, received.message()).await, Ok(Ok(Some(_)))) {
            // The other offers use the same dead connection.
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

    fn take_offer(&self, member: MemberId) -> Option<(Offer, Arc<()>)> {
        let mut peers = self.0.lock();
        let PeerTunnels { offers, failed_dial, open } = peers.get_mut(&member)?;
        offers.retain(|offer| !offer.accept.is_closed());
        if offers.front()?.since >= (*failed_dial)? {
            return None;
        }
        Some((offers.pop_front()?, Arc::clone(open)))
    }
}
