//! TCP between the machines: ordered segments that are delayed, lost and sent again.

use std::collections::{BTreeMap, VecDeque};
use std::hash::Hash as _;
use std::io::Read as _;
use std::net::{Ipv4Addr, SocketAddrV4};

use kijabi_faults::schedule::Link;
use rand::RngExt as _;

use super::poll::Object;
use super::{Event, Kernel, MICROSECOND, MILLISECOND, Outcome, SECOND, names};

/// Bytes that may be sent and not read.
const WINDOW_BYTES: usize = 64 << 10;
/// Linux waits so long before it sends a segment again, and twice as long each further time.
const RETRANSMISSION: u64 = 200 * MILLISECOND;
const DOUBLINGS_MAX: u32 = 4;

#[derive(Default)]
pub(super) struct Network {
    sockets: Vec<Socket>,
    /// By machine and port.
    listeners: BTreeMap<(usize, u16), usize>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Opening,
    Open,
    /// With this `errno`.
    Broken(i32),
    Closed,
}

#[derive(Default)]
struct Socket {
    machine: usize,
    /// `None` until a listener has taken it.
    process: Option<usize>,
    port: u16,
    state: State,
    peer: Option<Peer>,
    /// The segments on their way to it, each with its earliest arrival.
    arriving: VecDeque<(u64, Segment)>,
    /// How often the first of them has met a cut link.
    losses: u32,
    received: VecDeque<u8>,
    /// Bytes that are arriving or received.
    unread: usize,
    at_end: bool,
    backlog: VecDeque<usize>,
}

#[derive(Clone, Copy)]
struct Peer {
    socket: usize,
    /// The address that was dialled, and whether by this end.
    address: Ipv4Addr,
    dials: bool,
}

#[derive(Hash)]
enum Segment {
    Syn,
    Accept,
    Data(Vec<u8>),
    Fin,
    Reset,
}

impl Kernel {
    fn socket(&mut self, socket: usize) -> &mut Socket {
        &mut self.network.sockets[socket]
    }

    pub fn add_socket(&mut self) -> Outcome<i32> {
        if self.processes[self.process()].has_ended {
            return Err(libc::ENETDOWN);
        }
        let (machine, process) = (self.here(), Some(self.process()));
        self.network.sockets.push(Socket { machine, process, ..Socket::default() });
        Ok(self.add_descriptor(Object::Socket(self.network.sockets.len() - 1)))
    }

    /// Binds and listens at once.
    pub fn bind(&mut self, socket: usize, port: u16) -> Outcome<()> {
        if self.listens(self.here(), port) {
            return Err(libc::EADDRINUSE);
        }
        self.socket(socket).port = port;
        self.network.listeners.insert((self.here(), port), socket);
        Ok(())
    }

    pub fn listens(&self, machine: usize, port: u16) -> bool {
        self.network.listeners.contains_key(&(machine, port))
    }

    pub fn connect(&mut self, socket: usize, to: SocketAddrV4) -> Outcome<()> {
        let (address, port) = (*to.ip(), to.port());
        let machine = self.machine_at(address).ok_or(libc::ENETUNREACH)?;
        let peer = Some(Peer { socket, address, dials: false });
        self.network.sockets.push(Socket { machine, port, peer, ..Socket::default() });
        let other = self.network.sockets.len() - 1;
        self.socket(socket).peer = Some(Peer { socket: other, address, dials: true });
        self.transmit(socket, Segment::Syn);
        Err(libc::EINPROGRESS)
    }

    pub fn accept(&mut self, listener: usize) -> Outcome<usize> {
        self.socket(listener).backlog.pop_front().ok_or(libc::EAGAIN)
    }

    pub fn address(&self, socket: usize) -> SocketAddrV4 {
        let Socket { machine, port, .. } = self.network.sockets[socket];
        SocketAddrV4::new(names::fixed_address(machine), port)
    }

    pub fn peer(&self, socket: usize) -> Outcome<usize> {
        self.network.sockets[socket].peer.map(|peer| peer.socket).ok_or(libc::ENOTCONN)
    }

    pub fn check_socket(&self, socket: usize) -> Outcome<()> {
        match self.network.sockets[socket].state {
            State::Opening | State::Open => Ok(()),
            State::Broken(error) => Err(error),
            State::Closed => Err(libc::ECONNABORTED),
        }
    }

    pub fn send<'a>(
        &mut self,
        socket: usize,
        parts: impl Iterator<Item = &'a [u8]>,
    ) -> Outcome<usize> {
        self.check_socket(socket)?;
        let peer = self.socket(self.peer(socket)?);
        if peer.unread == WINDOW_BYTES {
            return Err(libc::EAGAIN);
        }
        let mut bytes = Vec::new();
        parts.for_each(|part| bytes.extend_from_slice(part));
        bytes.truncate(WINDOW_BYTES - peer.unread);
        let count = bytes.len();
        peer.unread += count;
        // A slow link delivers a little every 50 ms.
        let piece = self.rate_from(socket).map_or(WINDOW_BYTES, |rate| rate.div_ceil(20) as usize);
        bytes.chunks(piece).for_each(|it| self.transmit(socket, Segment::Data(it.into())));
        Ok(count)
    }

    pub fn receive(&mut self, socket: usize, buffer: &mut [u8]) -> Outcome<usize> {
        let (checked, own) = (self.check_socket(socket), self.socket(socket));
        if own.received.is_empty() {
            return if own.at_end { Ok(0) } else { checked.and(Err(libc::EAGAIN)) };
        }
        own.received.make_contiguous();
        let count = own.received.read(buffer).expect("it reads memory");
        own.unread -= count;
        if own.unread + count == WINDOW_BYTES {
            self.notify(Object::Socket(self.peer(socket)?));
        }
        Ok(count)
    }

    pub fn shut_down(&mut self, socket: usize) {
        if self.socket(socket).state == State::Open {
            self.transmit(socket, Segment::Fin);
        }
    }

    pub fn close(&mut self, socket: usize) {
        let own = self.socket(socket);
        let has_read_all = std::mem::take(&mut own.received).is_empty();
        let (backlog, machine) = (std::mem::take(&mut own.backlog), own.machine);
        let state = std::mem::replace(&mut own.state, State::Closed);
        if state == State::Open && self.machines[machine].has_power {
            self.transmit(socket, if has_read_all { Segment::Fin } else { Segment::Reset });
        }
        self.network.listeners.retain(|_, listener| *listener != socket);
        backlog.into_iter().for_each(|waiting| self.close(waiting));
    }

    pub fn open_sockets(&self, process: usize) -> Vec<usize> {
        let all = self.network.sockets.iter().enumerate();
        let open = all.filter(|(_, it)| it.process == Some(process) && it.state != State::Closed);
        open.map(|(socket, _)| socket).collect()
    }

    pub(super) fn close_sockets(&mut self, process: usize) {
        self.open_sockets(process).into_iter().for_each(|socket| self.close(socket));
    }

    /// Ends the connections that could not be made now.
    pub(super) fn reset_refused(&mut self) {
        for socket in 0..self.network.sockets.len() {
            if let Socket { state: State::Open, peer: Some(peer), .. } = *self.socket(socket)
                && peer.dials
                && self.link_from(socket) == Link::Refused
            {
                self.transmit(socket, Segment::Reset);
                self.transmit(peer.socket, Segment::Reset);
            }
        }
    }

    /// As flags of epoll.
    pub(super) fn readiness(&self, socket: usize) -> i32 {
        let own = &self.network.sockets[socket];
        let has_room = |peer: Peer| self.network.sockets[peer.socket].unread < WINDOW_BYTES;
        let flags = [
            (libc::EPOLLIN, !own.received.is_empty() || !own.backlog.is_empty()),
            (libc::EPOLLIN | libc::EPOLLRDHUP, own.at_end),
            (libc::EPOLLOUT, own.state == State::Open && own.peer.is_some_and(has_room)),
            (
                libc::EPOLLIN | libc::EPOLLOUT | libc::EPOLLHUP | libc::EPOLLERR,
                matches!(own.state, State::Broken(_)),
            ),
        ];
        flags.into_iter().filter(|it| it.1).fold(0, |all, it| all | it.0)
    }

    /// What a segment from this socket meets.
    fn link_from(&self, socket: usize) -> Link {
        let own = &self.network.sockets[socket];
        let peer = own.peer.expect("it is connected");
        let to = self.network.sockets[peer.socket].machine;
        if !self.machines[to].has_power || !self.is_current(peer.address) {
            return Link::Cut;
        }
        self.machines[own.machine].faults.links.get(to).copied().unwrap_or_default()
    }

    /// The lower rate of the two machines, unless one is the clients'.
    fn rate_from(&self, socket: usize) -> Option<u64> {
        let ends = [socket, self.peer(socket).ok()?].map(|it| self.network.sockets[it].machine);
        let rate = ends.iter().filter_map(|it| self.machines[*it].link_rate).min();
        rate.filter(|_| !ends.contains(&(self.machines.len() - 1)))
    }

    fn transmit(&mut self, from: usize, segment: Segment) {
        (self.now, from, &segment).hash(&mut self.trace);
        let mut at = self.now + self.random.random_range(50..400) * MICROSECOND;
        if let Link::Slow { delay_ms, loss_percent } = self.link_from(from) {
            at += delay_ms * MILLISECOND;
            if self.random.random_ratio(loss_percent, 100) {
                at += RETRANSMISSION + 2 * delay_ms * MILLISECOND;
            }
        }
        let to = self.peer(from).expect("it is connected");
        if let (Some(rate), Segment::Data(bytes)) = (self.rate_from(from), &segment) {
            let free_at = self.socket(to).arriving.back().map_or(0, |it| it.0);
            at = at.max(free_at) + bytes.len() as u64 * SECOND / rate;
        }
        self.socket(to).arriving.push_back((at, segment));
        if self.socket(to).arriving.len() == 1 {
            self.schedule(at, Event::Arrive(to));
        }
    }

    pub(super) fn arrive(&mut self, to: usize) {
        let from = self.peer(to).expect("it is connected");
        let link = self.link_from(from);
        if link == Link::Cut {
            let losses = self.socket(to).losses;
            self.socket(to).losses = DOUBLINGS_MAX.min(losses + 1);
            return self.schedule(self.now + (RETRANSMISSION << losses), Event::Arrive(to));
        }
        let own = self.socket(to);
        let was_lost = std::mem::take(&mut own.losses) > 0;
        let (_, segment) = own.arriving.pop_front().expect("each event has its segment");
        if let Some(&(at, _)) = own.arriving.front() {
            self.schedule(at, Event::Arrive(to));
        }
        let is_given_up = was_lost && self.socket(from).state == State::Closed;
        let own = self.socket(to);
        match (own.state, segment) {
            (_, Segment::Syn) if is_given_up => {}
            (_, Segment::Syn) => self.answer_syn(to, link),
            (State::Closed | State::Broken(_), Segment::Reset | Segment::Fin) => {}
            (State::Closed | State::Broken(_), _) => self.transmit(to, Segment::Reset),
            (State::Opening, Segment::Reset) => own.state = State::Broken(libc::ECONNREFUSED),
            (_, Segment::Reset) => own.state = State::Broken(libc::ECONNRESET),
            (_, Segment::Accept) => own.state = State::Open,
            (_, Segment::Data(bytes)) => own.received.extend(bytes),
            (_, Segment::Fin) => own.at_end = true,
        }
        self.notify(Object::Socket(to));
    }

    fn answer_syn(&mut self, socket: usize, link: Link) {
        let Socket { machine, port, .. } = *self.socket(socket);
        let listener = self.network.listeners.get(&(machine, port)).copied();
        let Some(listener) = listener.filter(|_| link != Link::Refused) else {
            self.socket(socket).state = State::Closed;
            return self.transmit(socket, Segment::Reset);
        };
        self.socket(socket).process = self.socket(listener).process;
        self.socket(socket).state = State::Open;
        self.socket(listener).backlog.push_back(socket);
        self.notify(Object::Socket(listener));
        self.transmit(socket, Segment::Accept);
    }
}
