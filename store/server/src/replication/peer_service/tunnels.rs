//! Offers reverse tunnels to the peers, and receives their offers (`peer/tunnel.rs`).

use std::collections::BTreeSet;
use std::convert::Infallible;

use futures::future::try_join_all;
use futures::stream::{BoxStream, FuturesUnordered, StreamExt as _};
use kijabi_common::clock;
use kijabi_proto::peer::Chunk;
use kijabi_proto::peer::tunnel_server::Tunnel;
use tonic::{Request, Response, Status, Streaming};

use super::{PeerService, sender};
use crate::base::ids::MemberId;
use crate::replication::consensus::MembershipView;
use crate::replication::peer::Link;
use crate::replication::peer::connect::Stream;
use crate::replication::peer::tunnel::OFFERS;

type Serve<'a> = &'a (dyn Fn(Box<dyn Stream>) + Sync);

impl PeerService {
    /// Keeps offers open at all peers, and passes each accepted tunnel to `serve`.
    pub(crate) async fn offer_tunnels(&self, serve: Serve<'_>) {
        let node = &self.0.parts.node;
        let mut ticker = clock::every(node.election_timeout);
        let (mut members, mut offers) = (BTreeSet::from([node.id()]), FuturesUnordered::new());
        loop {
            tokio::select! {
                _ = ticker.tick() => {
                    let all = MembershipView::current(&self.0.raft).peers.into_keys();
                    let new = all.filter(|id| members.insert(*id));
                    offers.extend(new.map(|id| self.offer_to(id, serve)));
                }
                Some(ended) = offers.next() => {
                    members.remove(&ended);
                }
            }
        }
    }

    /// Returns `member` at the first failure.
    async fn offer_to(&self, member: MemberId, serve: Serve<'_>) -> MemberId {
        let node = &self.0.parts.node;
        let Some(link) = node.router.link(member) else { return member };
        if let Err(status) = link.ping(2 * node.election_timeout).await {
            node.router.activity().request_failed(member, &status);
            return member;
        }
        let _ = try_join_all((0..OFFERS).map(|_| keep_offering(&link, serve))).await;
        member
    }
}

async fn keep_offering(link: &Link, serve: Serve<'_>) -> Result<Infallible, Status> {
    loop {
        serve(link.offer_tunnel().await?);
    }
}

#[tonic::async_trait]
impl Tunnel for PeerService {
    type OfferStream = BoxStream<'static, Result<Chunk, Status>>;

    async fn offer(
        &self,
        request: Request<Streaming<Chunk>>,
    ) -> Result<Response<Self::OfferStream>, Status> {
        let (member, stop) = (sender(&request)?, self.0.parts.stop.clone());
        let tunnels = &self.0.parts.node.router.activity().tunnels;
        let accepted = tokio::select! {
            accepted = tunnels.register_offer(member, request.into_inner()) => accepted,
            () = stop.wait() => None,
        };
        let chunks = accepted.ok_or_else(|| Status::aborted("the offer was dropped"))?;
        Ok(Response::new(chunks.take_until(async move { stop.wait().await }).map(Ok).boxed()))
    }
}
