//! Allocates ports for test servers that cannot use port 0, or that restart on the same port.
//!
//! Such a port is unbound for a while and must not be reused then, so each process reserves a block
//! below the ephemeral range. An abstract socket locks the block: like a port it belongs to the
//! network namespace, and it is released on exit. `tests/cluster/harness/ports.py` does the same.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering};

use socket2::{Domain, Socket, Type};

/// Below the node ports and the ephemeral ports.
const PORTS: Range<u16> = 22_000..30_000;
const BLOCK: u16 = 500;

/// Ports that no other process is given.
struct Block {
    first: u16,
    given: AtomicU16,
    _mark: UnixDatagram,
}

impl Block {
    fn take() -> Option<Self> {
        PORTS.step_by(BLOCK.into()).find_map(|first| {
            let name = SocketAddr::from_abstract_name(format!("kijabi-test-ports-{first}")).ok()?;
            let mark = UnixDatagram::bind_addr(&name).ok()?;
            Some(Self { first, given: AtomicU16::new(0), _mark: mark })
        })
    }

    fn next(&self) -> Option<u16> {
        (0..BLOCK)
            .map(|_| self.first + self.given.fetch_add(1, Ordering::Relaxed) % BLOCK)
            .find(|port| probe(*port).is_ok())
    }
}

/// Fails if somebody listens on `port`. It does not listen itself: a child that another thread starts
/// meanwhile has the socket until its `exec`, and a listening one would keep the server out.
fn probe(port: u16) -> std::io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port).into())?;
    Ok(socket)
}

/// A TCP port that nobody listens on and that no other test is given.
pub fn free_port() -> u16 {
    static OWN: LazyLock<Block> = LazyLock::new(|| Block::take().expect("a free block of ports"));
    OWN.next().expect("a free port")
}

/// `http://127.0.0.1:PORT` with a [`free_port`].
pub fn free_url() -> String {
    format!("http://127.0.0.1:{}", free_port())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn ports_that_are_not_bound_yet_are_not_given_again() {
        let blocks = [Block::take().unwrap(), Block::take().unwrap()];
        let turns = blocks.iter().cycle().take(400);
        let ports: BTreeSet<u16> = turns.map(|block| block.next().unwrap()).collect();
        assert_eq!(ports.len(), 400);
    }

    #[test]
    fn a_server_but_no_probe_takes_a_port() {
        let block = Block::take().unwrap();
        let used = block.next().unwrap();
        let _inherited = probe(used).unwrap();
        let _server = TcpListener::bind((Ipv4Addr::LOCALHOST, used)).unwrap();
        assert!((0..2 * BLOCK).all(|_| block.next().unwrap() != used));
    }
}
