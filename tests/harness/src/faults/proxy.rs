//! TCP proxies in front of the members' peer URLs, which cut, refuse and delay each link by itself.
//!
//! A cut link loses nothing: bytes wait, as with TCP when packets are dropped, until the link is
//! whole. A lost packet is the wait for its retransmission. In front of a process that has ended
//! nobody listens, so connections are refused, as without the proxy.
//!
//! Members with names get an address for each dialer, which tells who has dialed. Without names the
//! dialer is looked up among the machine's sockets, which is slow, and only cuts are supported.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kijabi_common::tasks::{self, Shutdown};
use kijabi_common::{clock, rng};
use kijabi_faults::oracle::{Conditions, Member};
use kijabi_faults::schedule::{Link, Names};
use procfs::process::{FDTarget, Process};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};

/// Bytes that are read at once.
const CHUNK_BYTES: usize = 64 << 10;
/// Chunks under way in one direction of a connection.
const CHUNKS_MAX: usize = 256;
/// How often to try to have the port again.
const BIND_INTERVAL: Duration = Duration::from_millis(5);
/// What Linux adds to the round trip before it sends a packet again.
const RETRANSMISSION_MS: u64 = 200;
/// The addresses between which a member moves.
const SITES: usize = 2;

/// The network between the members.
#[derive(Debug)]
pub(super) struct Links {
    state: watch::Sender<State>,
    /// How many connections to each member were accepted.
    accepted: Vec<watch::Sender<u64>>,
    /// The process ids, to tell who has dialed.
    pids: Vec<AtomicU32>,
    closed: Shutdown,
}

#[derive(Debug)]
struct State {
    members: Vec<Member>,
    /// Whose process has ended.
    ended: Vec<bool>,
}

/// One address of a member.
#[derive(Clone, Copy)]
struct Route {
    member: usize,
    /// The one member that is given this address; `None` if all are.
    dialer: Option<usize>,
    site: usize,
}

/// Which way bytes go.
#[derive(Clone, Copy)]
enum Way {
    ToMember,
    FromMember,
}

impl Route {
    fn address(self) -> Ipv4Addr {
        self.dialer.map_or(Ipv4Addr::LOCALHOST, |dialer| {
            Ipv4Addr::new(127, 1 + dialer as u8, self.member as u8, 1 + self.site as u8)
        })
    }

    fn link(self, state: &State, way: Way) -> Link {
        let Some(dialer) = self.dialer else { return Link::Sound };
        if state.members[self.member].moves % SITES != self.site {
            return Link::Cut;
        }
        match way {
            Way::ToMember => state.members[dialer].links[self.member],
            Way::FromMember => state.members[self.member].links[dialer],
        }
    }

    /// A refusal, too, must get through.
    fn refuses(self, state: &State) -> bool {
        let links = [Way::ToMember, Way::FromMember].map(|way| self.link(state, way));
        links[0] == Link::Refused || (state.ended[self.member] && !links.contains(&Link::Cut))
    }
}

impl Links {
    pub(super) fn new(members: usize) -> Arc<Self> {
        let state =
            State { members: Conditions::new(members).members, ended: vec![false; members] };
        Arc::new(Self {
            state: watch::Sender::new(state),
            accepted: (0..members).map(|_| watch::Sender::new(0)).collect(),
            pids: (0..members).map(|_| AtomicU32::new(0)).collect(),
            closed: Shutdown::new(),
        })
    }

    pub(super) fn size(&self) -> usize {
        self.pids.len()
    }

    /// Runs `work` until the network is closed.
    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        tasks::spawn_until("network", self.closed.clone(), work);
    }

    pub(super) fn close(&self) {
        self.closed.trigger();
    }

    pub(super) fn set_pid(&self, member: usize, pid: u32) {
        self.pids[member].store(pid, Ordering::SeqCst);
    }

    /// Whether the process of `member` has ended, so that nobody is to listen for it.
    pub(super) fn set_ended(&self, member: usize, ended: bool) {
        self.state.send_modify(|state| state.ended[member] = ended);
    }

    /// How many connections to `member` were accepted, now and later.
    pub(super) fn accepted(&self, member: usize) -> watch::Receiver<u64> {
        self.accepted[member].subscribe()
    }

    /// Cuts or mends what `from` sends to `to`.
    pub(super) fn set(&self, from: usize, to: usize, cut: bool) {
        let link = if cut { Link::Cut } else { Link::Sound };
        self.state.send_modify(|state| state.members[from].links[to] = link);
    }

    /// Sets all links, names and addresses.
    pub(super) fn impose(&self, conditions: &Conditions) {
        self.state.send_modify(|state| state.members.clone_from(&conditions.members));
    }

    pub(super) fn names(&self, member: usize) -> Names {
        self.state.borrow().members[member].names
    }

    /// Where `dialer` finds `member` now.
    pub(super) fn address(&self, dialer: usize, member: usize) -> Ipv4Addr {
        let site = self.state.borrow().members[member].moves % SITES;
        Route { member, dialer: Some(dialer), site }.address()
    }

    async fn until(&self, holds: impl FnMut(&State) -> bool) {
        // The sender is in `self`.
        let _ = self.state.subscribe().wait_for(holds).await;
    }

    /// The member whose process has the other end of a connection that came from `port`.
    fn dialer(&self, port: u16, own_port: u16) -> Option<usize> {
        let at = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let mut sockets = procfs::net::tcp().ok()?.into_iter();
        let socket =
            sockets.find(|it| it.local_address == at(port) && it.remote_address == at(own_port))?;
        (0..self.size()).find(|member| {
            let process = Process::new(self.pids[*member].load(Ordering::SeqCst) as i32);
            let Ok(files) = process.and_then(|it| it.fd()) else { return false };
            files.flatten().any(|file| file.target == FDTarget::Socket(socket.inode))
        })
    }
}

/// A connection to a member.
struct Proxied {
    links: Arc<Links>,
    route: Route,
    /// Where it comes from, and where it was accepted.
    port: u16,
    own_port: u16,
    /// Who has dialed; `None` if that process has gone. Only asked when a link is cut: looking
    /// through the sockets of the machine takes longer than an election.
    dialer: OnceLock<Option<usize>>,
}

impl Proxied {
    /// Waits until bytes may go this way; whether they ever may.
    async fn open(&self, way: Way) -> bool {
        let mut route = self.route;
        let is_cut = |member: &Member| member.links.contains(&Link::Cut);
        if route.dialer.is_none() && self.links.state.borrow().members.iter().any(is_cut) {
            route.dialer = *self.dialer.get_or_init(|| self.links.dialer(self.port, self.own_port));
            if route.dialer.is_none() {
                return false;
            }
        }
        self.links.until(|state| route.link(state, way) != Link::Cut).await;
        true
    }

    /// When a packet that is sent now arrives; `None` is at once.
    fn arrival(&self, way: Way) -> Option<clock::Instant> {
        let link = self.route.link(&self.links.state.borrow(), way);
        let Link::Slow { delay_ms, loss_percent } = link else { return None };
        let losses = (0..6).take_while(|_| rng::below(100) < u64::from(loss_percent));
        let waits: u64 = losses.map(|loss: u32| (2 * delay_ms + RETRANSMISSION_MS) << loss).sum();
        Some(clock::now() + Duration::from_millis(delay_ms + waits))
    }

    /// Waits for a packet; whether it comes. One that is under way at a cut is cut, too.
    async fn arrives(&self, way: Way, arrival: Option<clock::Instant>) -> bool {
        if let Some(arrival) = arrival {
            tokio::time::sleep_until(arrival).await;
        }
        self.open(way).await
    }

    async fn carry(&self, near: TcpStream, target: u16) {
        // The handshake.
        for way in [Way::ToMember, Way::FromMember] {
            if !self.arrives(way, self.arrival(way)).await {
                return;
            }
        }
        let Ok(far) = TcpStream::connect(("127.0.0.1", target)).await else { return };
        let _ = (near.set_nodelay(true), far.set_nodelay(true));
        let ((near_in, near_out), (far_in, far_out)) = (near.into_split(), far.into_split());
        // The end of either direction ends both: that is how a killed process looks.
        tokio::select! {
            () = self.forward(Way::ToMember, near_in, far_out) => {}
            () = self.forward(Way::FromMember, far_in, near_out) => {}
            () = self.links.until(|it| self.route.link(it, Way::ToMember) == Link::Refused) => {}
        }
    }

    async fn forward(&self, way: Way, mut source: OwnedReadHalf, mut target: OwnedWriteHalf) {
        let (sent, mut under_way) = mpsc::channel::<(_, Vec<u8>)>(CHUNKS_MAX);
        // The end travels as an empty chunk.
        let send = async {
            let mut buffer = vec![0; CHUNK_BYTES];
            loop {
                let count = source.read(&mut buffer).await.unwrap_or(0);
                let chunk = (self.arrival(way), buffer[..count].to_vec());
                if sent.send(chunk).await.is_err() || count == 0 {
                    return std::future::pending::<()>().await;
                }
            }
        };
        let deliver = async {
            while let Some((arrival, chunk)) = under_way.recv().await {
                if !self.arrives(way, arrival).await || chunk.is_empty() {
                    return;
                }
                // If the receiver has gone, the other direction brings the news.
                let _ = target.write_all(&chunk).await;
            }
        };
        tokio::select! {
            () = send => {}
            () = deliver => {}
        }
    }
}

/// Listens at the first of `ports` in front of `member`, whose own port is the second.
pub(super) fn listen(member: usize, ports: (u16, u16), named: bool, links: &Arc<Links>) {
    let on = |dialer, site| {
        links.spawn(serve(Route { member, dialer, site }, ports, Arc::clone(links)));
    };
    if !named {
        return on(None, 0);
    }
    for dialer in 0..links.size() {
        for site in 0..SITES {
            on(Some(dialer), site);
        }
    }
}

async fn serve(route: Route, ports: (u16, u16), links: Arc<Links>) {
    loop {
        links.until(|state| !route.refuses(state)).await;
        let Ok(listener) = TcpListener::bind((route.address(), ports.0)).await else {
            tokio::time::sleep(BIND_INTERVAL).await;
            continue;
        };
        tokio::select! {
            () = accept(&listener, route, ports, &links) => {}
            () = links.until(|state| route.refuses(state)) => {}
        }
    }
}

async fn accept(
    listener: &TcpListener,
    route: Route,
    (own_port, target): (u16, u16),
    links: &Arc<Links>,
) {
    while let Ok((stream, from)) = listener.accept().await {
        links.accepted[route.member].send_modify(|count| *count += 1);
        let (port, dialer) = (from.port(), OnceLock::new());
        let proxied = Proxied { links: Arc::clone(links), route, port, own_port, dialer };
        links.spawn(async move { proxied.carry(stream, target).await });
    }
}
