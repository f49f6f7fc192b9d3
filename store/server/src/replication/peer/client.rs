//! The other members, as this one reaches them.
//!
//! Owns: the connections, one set to each member, and who is named in each request. Must not
//! know: what the messages decide. A newcomer's trap: three connections go to each member, so that
//! a heartbeat never waits behind a megabyte of entries, nor those behind a snapshot.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use kijabi_base::{clock, tasks};
use kijabi_proto::command::membership_client::MembershipClient;
use kijabi_proto::command::{MembersRequest, MembersResponse};
use kijabi_proto::etcdserverpb as etcd;
use kijabi_proto::peer as pb;
use kijabi_proto::peer::peer_client::PeerClient;
use kijabi_proto::peer::tunnel_client::TunnelClient;
use parking_lot::{Mutex, RwLock};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::activity::Activity;
use super::admit::{CLUSTER_ID, HISTORY, SENDER, TARGET, VERSION, VERSION_HEADER};
use super::connect::{self, Addresses, Dial, Patience, Stream};
use super::forward::Forwarder;
use super::renewals::Renewals;
use super::{tunnel, wire};
use crate::crew::Spawner;
use crate::identity::Identity;
use crate::limits::PEER_MESSAGE_BYTES_MAX;
use crate::replication::types::{LogId, Vote};
use crate::tls::words;

/// A ping may take this many times as long behind a snapshot, which fills every buffer on its way.
const BULK_SILENCE_FACTOR: u32 = 10;

/// A client for one connection.
pub(crate) type Client = PeerClient<InterceptedService<Channel, Named>>;

/// The connections to one member. Cloning shares.
#[derive(Clone)]
pub(crate) struct Link {
    /// For what is short and urgent: heartbeats, votes, forwarded requests.
    pub(crate) control: Client,
    /// On the same connection: who the members are.
    pub(crate) membership: MembershipClient<Channel>,
    /// On the same connection.
    tunnels: TunnelClient<InterceptedService<Channel, Named>>,
    /// For entries.
    pub(crate) log: Client,
    /// Makes the connection for one snapshot. It notices a lost peer late, so it is not used again.
    pub(crate) bulk: Arc<dyn Fn() -> Client + Send + Sync>,
    /// On the first connection: batches, if that member leads.
    pub(crate) batches: Forwarder,
    /// On the first connection: renewals of leases, if that member leads.
    pub(super) renewals: Renewals,
}

/// All other members. Cloning shares.
#[derive(Clone)]
pub(crate) struct Peers(Arc<Inner>);

struct Inner {
    identity: Identity,
    dial: Dial,
    patience: Patience,
    activity: Activity,
    /// Raft's, which the connections for its messages belong to.
    crew: Spawner,
    known: Mutex<BTreeMap<u64, Known>>,
}

/// One member.
#[derive(Default)]
struct Known {
    /// Where all connections to it go, also those that Raft holds after `link` was forgotten.
    urls: Weak<RwLock<Vec<String>>>,
    link: Option<Link>,
}

/// Writes the ids into each request.
#[derive(Clone)]
pub(crate) struct Named {
    cluster: MetadataValue<Ascii>,
    history: MetadataValue<Ascii>,
    sender: MetadataValue<Ascii>,
    target: MetadataValue<Ascii>,
}

impl tonic::service::Interceptor for Named {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata_mut();
        metadata.insert(CLUSTER_ID, self.cluster.clone());
        metadata.insert(HISTORY, self.history.clone());
        metadata.insert(SENDER, self.sender.clone());
        metadata.insert(TARGET, self.target.clone());
        Ok(versioned(request))
    }
}

fn client(channel: Channel, named: Named) -> Client {
    PeerClient::with_interceptor(channel, named)
        .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
}

/// Adds the version of the peer protocol.
pub(crate) fn versioned<T>(mut request: Request<T>) -> Request<T> {
    request.metadata_mut().insert(VERSION_HEADER, VERSION.into());
    request
}

// === impl Peers ===

impl Peers {
    pub(crate) fn new(
        identity: Identity,
        dial: Dial,
        patience: Patience,
        activity: Activity,
        crew: Spawner,
    ) -> Self {
        let known = Mutex::default();
        Self(Arc::new(Inner { identity, dial, patience, activity, crew, known }))
    }

    /// Which of them there are connections to.
    pub(crate) fn activity(&self) -> &Activity {
        &self.0.activity
    }

    /// The connections to a member. If its URLs have changed, whoever has them already is led to
    /// the new ones, too: Raft keeps its own for as long as the member is one.
    pub(crate) fn link(&self, target: u64, urls: &[String]) -> Link {
        let mut all = self.0.known.lock();
        let known = all.entry(target).or_default();
        let addresses = known.urls.upgrade().unwrap_or_default();
        if *addresses.read() != urls {
            *addresses.write() = urls.to_vec();
        }
        known.urls = Arc::downgrade(&addresses);
        known.link.get_or_insert_with(|| self.connect(target, &addresses)).clone()
    }

    /// Forgets the connections to members that are none any more. The caller may not have heard yet
    /// of a new member to which Raft has a link already.
    pub(crate) fn keep(&self, is_member: impl Fn(u64) -> bool) {
        self.0.known.lock().retain(|id, known| {
            known.link.take_if(|_| !is_member(*id));
            known.urls.strong_count() > 0
        });
    }

    /// Makes counted connections to a member, through a tunnel if they fail otherwise.
    fn dial(&self, target: u64, urls: &Addresses, named: Named) -> Dial {
        let (plain, activity) = (Arc::clone(&self.0.dial), self.0.activity.clone());
        let (urls, patience) = (Arc::clone(urls), self.0.patience);
        Arc::new(move |url| {
            let reachable =
                reachable(Arc::clone(&urls), Arc::clone(&plain), named.clone(), patience);
            let (connecting, counter, activity) = (plain(url), activity.clone(), activity.clone());
            // In a task of its own: the channel polls it only while a request waits.
            let attempt = tasks::detach("dial", async move {
                let tunnel = activity.tunnels.open(target, patience.silence / 2, reachable.boxed());
                if let Some(tunnel) = tunnel.await {
                    return Ok(tunnel);
                }
                let began = clock::now();
                // Just before the channel's own limit, which would drop the attempt uncounted.
                let connected = tokio::time::timeout(patience.connect * 9 / 10, connecting).await;
                let connected = connected.unwrap_or_else(|elapsed| Err(elapsed.into()));
                if let Err(error) = &connected {
                    activity.failed(target, began, &words(error));
                    activity.tunnels.failed(target, began, Some(error.kind()));
                }
                connected
            });
            Box::pin(async move { Ok(counter.counted(target, attempt.await??)) })
        })
    }

    fn connect(&self, target: u64, urls: &Addresses) -> Link {
        let named = Named {
            cluster: hexadecimal(self.0.identity.cluster_id),
            history: self.0.identity.history.to_string().parse().expect("the id is ASCII"),
            sender: hexadecimal(self.0.identity.member_id),
            target: hexadecimal(target),
        };
        let counting = self.dial(target, urls, named.clone());
        let raft = || Some(self.0.crew.clone());
        let dial =
            |crew| connect::channel(Arc::clone(urls), Arc::clone(&counting), self.0.patience, crew);
        let channel = dial(raft());
        let membership = MembershipClient::new(channel.clone());
        let tunnels = TunnelClient::with_interceptor(channel.clone(), named.clone());
        let renewals = Renewals::new(channel.clone(), named.clone());
        let control = client(channel, named.clone());
        let log = client(dial(raft()), named.clone());
        let silence = self.0.patience.silence * BULK_SILENCE_FACTOR;
        let (urls, patience) = (Arc::clone(urls), Patience { silence, ..self.0.patience });
        let bulk =
            move || connect::channel(Arc::clone(&urls), Arc::clone(&counting), patience, None);
        Link {
            renewals,
            batches: Forwarder::new(control.clone(), self.0.crew.clone()),
            control,
            membership,
            tunnels,
            log,
            bulk: Arc::new(move || client(bulk(), named.clone())),
        }
    }
}

/// Ends once the member answers on a connection that this one has made.
async fn reachable(urls: Addresses, dial: Dial, named: Named, patience: Patience) {
    loop {
        tokio::time::sleep(2 * patience.silence).await;
        let channel = connect::channel(Arc::clone(&urls), Arc::clone(&dial), patience, None);
        let mut client = PeerClient::with_interceptor(channel, named.clone());
        // Each attempt goes to the next URL.
        let attempts = urls.read().len();
        for _ in 0..attempts {
            if call(2 * patience.silence, client.greet(pb::GreetRequest {})).await.is_ok() {
                return;
            }
        }
    }
}

fn hexadecimal(id: u64) -> MetadataValue<Ascii> {
    format!("{id:x}").parse().expect("hexadecimal digits are ASCII")
}

/// A request with a deadline that the receiver knows, too.
fn within<T>(message: T, limit: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(limit);
    request
}

/// Ends a call that takes longer than `limit`: the transport's own deadline needs an answer of
/// the other side.
pub(crate) async fn call<T>(
    limit: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(limit, call).await {
        Ok(answer) => answer.map(tonic::Response::into_inner),
        Err(_elapsed) => Err(Status::deadline_exceeded("the member did not answer in time")),
    }
}

// === impl Link ===

impl Link {
    /// Who the members are, as that member knows them.
    pub(crate) async fn members(&self, limit: Duration) -> Result<MembersResponse, Status> {
        let mut client = self.membership.clone();
        call(limit, client.members(versioned(within(MembersRequest::default(), limit)))).await
    }

    pub(crate) async fn read_index(&self, limit: Duration) -> Result<u64, Status> {
        let mut client = self.control.clone();
        let request = within(pb::ReadIndexRequest {}, limit);
        Ok(call(limit, client.read_index(request)).await?.index)
    }

    pub(crate) async fn lease_renew(&self, id: i64, limit: Duration) -> Result<i64, Status> {
        let mut client = self.control.clone();
        let request = within(pb::LeaseRenewRequest { id }, limit);
        Ok(call(limit, client.lease_renew(request)).await?.ttl)
    }

    pub(crate) async fn lease_time_to_live(
        &self,
        request: etcd::LeaseTimeToLiveRequest,
        limit: Duration,
    ) -> Result<etcd::LeaseTimeToLiveResponse, Status> {
        let mut client = self.control.clone();
        call(limit, client.lease_time_to_live(within(request, limit))).await
    }

    /// Makes the connection for entries while there is nothing to send over it yet.
    pub(crate) fn greet(&self, limit: Duration) {
        let mut client = self.log.clone();
        tasks::spawn("greet", async move {
            // Whoever needs the connection next meets the same error, and says so.
            let _ = call(limit, client.greet(pb::GreetRequest {})).await;
        });
    }

    /// Waits until the member needs a tunnel to this one, and returns this end of it.
    pub(crate) async fn offer_tunnel(&self) -> Result<Box<dyn Stream>, Status> {
        let ((writer, chunks), (confirm, taken)) =
            (tunnel::sending(), tokio::sync::oneshot::channel());
        let confirmation = taken.into_stream().filter_map(|sent| std::future::ready(sent.ok()));
        let received = self.tunnels.clone().offer(confirmation.chain(chunks)).boxed().await?;
        let _ = confirm.send(pb::Chunk::default());
        Ok(tunnel::join(received.into_inner(), writer))
    }

    /// Whether the member answers and accepts this one.
    pub(crate) async fn ping(&self, limit: Duration) -> Result<(), Status> {
        let mut client = self.control.clone();
        call(limit, client.greet(pb::GreetRequest {})).await.map(drop)
    }

    /// Whether the leader of this vote is gone, as that member sees it.
    pub(crate) async fn gone(
        &self,
        leader: &Vote,
        limit: Duration,
    ) -> Result<pb::GoneResponse, Status> {
        let mut client = self.control.clone();
        let request = pb::GoneRequest { leader: Some(wire::from_vote(leader)) };
        call(limit, client.gone(within(request, limit))).await
    }

    pub(crate) async fn digest(
        &self,
        index: u64,
        limit: Duration,
    ) -> Result<pb::DigestResponse, Status> {
        let mut client = self.control.clone();
        call(limit, client.digest(within(pb::DigestRequest { index }, limit))).await
    }

    /// The member's vote and the end of its log. It asks for a pre-vote in term 0, which changes
    /// nothing and which every version answers.
    pub(crate) async fn position(&self, own: u64, limit: Duration) -> Result<Position, Status> {
        let mut client = self.control.clone();
        let request = pb::VoteRequest {
            vote: Some(wire::from_vote(&Vote::new(0, own))),
            last: Some(pb::LogId { term: u64::MAX, index: 0 }),
            leadership_transfer: false,
        };
        let mut is_damaged = false;
        let asking = async {
            client
                .pre_vote(request)
                .await
                .inspect(|it| is_damaged = it.metadata().contains_key(DAMAGED))
        };
        let answer = wire::to_vote_response(call(limit, asking).await?)?;
        Ok(Position { vote: answer.vote, last: answer.last_log_id, is_damaged })
    }
}

/// A header of a pre-vote's response: the member cannot read all its files, though it can vote.
pub(crate) const DAMAGED: &str = "x-kijabi-damaged";

/// The answer of [`Link::position`].
pub(crate) struct Position {
    pub(crate) vote: Vote,
    pub(crate) last: Option<LogId>,
    pub(crate) is_damaged: bool,
}

/// Whether a call failed before anything was sent: what it asked for has not been done.
pub(crate) fn never_sent(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::crew::RunningCrew;
    use crate::metrics::Metrics;

    #[tokio::test]
    async fn a_link_that_was_forgotten_still_follows_its_member() {
        let dialed = Arc::new(Mutex::new(Vec::new()));
        let noted = Arc::clone(&dialed);
        let dial: Dial = Arc::new(move |url| {
            noted.lock().push(url);
            Box::pin(async { Err(std::io::ErrorKind::ConnectionRefused.into()) })
        });
        let limit = Duration::from_secs(30);
        let activity = Activity::new(Arc::new(Metrics::of(1, "", &Config::default(), &[])));
        let identity = Identity { cluster_id: 1, member_id: 1, ..Identity::default() };
        let (patience, crew) =
            (Patience { connect: limit, silence: limit }, RunningCrew::start("raft"));
        let peers = Peers::new(identity, dial, patience, activity, crew.spawner().clone());
        let of_raft = peers.link(2, &["http://old:1".into()]);
        peers.keep(|_| false);
        peers.link(2, &["http://new:1".into()]);
        of_raft.ping(limit).await.unwrap_err();
        assert_eq!(*dialed.lock(), ["http://new:1"]);
    }
}
